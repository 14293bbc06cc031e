//! `palisade env`: the variables that the cluster keeps for an app.

use std::{
    collections::BTreeMap,
    io::IsTerminal,
    path::{Path, PathBuf},
};

use clap::Subcommand;
use jiff::Timestamp;
use palisade_apps::api::{
    AppVariableValues, AppVariablesChange, GET_VARIABLE_VALUES, SET_VARIABLES,
};
use palisade_client::{Call, Client, Record, typed};
use serde_json::{Value, json};

use super::{
    is_for_people, items,
    responses::Plan,
    target::{AppFlags, Target},
    wait::{Deploy, Report, Wait},
};
use crate::{
    Session, document,
    output::{self, Exit, Failure, Format, Outcome, Table, View, cell, human, text},
    session::Whose,
};

/// Flags of `env`.
#[derive(Debug, clap::Args)]
pub struct Env {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List an app's variables, with those of its deployed files, without their values
    #[command(visible_alias = "list")]
    Ls(Which),
    /// Print the value of a variable; the audit log records the call
    Get {
        /// The variable
        name: String,
        #[command(flatten)]
        which: Which,
    },
    /// Print all variables with their values, in the format of .env; the audit log records the call
    Export(Which),
    /// Set variables, and deploy the services that use them with their running images
    Set {
        /// The variables; a single NAME takes its value from standard input
        #[arg(required = true, value_name = "NAME=VALUE")]
        variables: Vec<String>,
        #[command(flatten)]
        flags: ChangeFlags,
    },
    /// Remove variables, and deploy the services that used them
    #[command(visible_alias = "rm")]
    Unset {
        /// The variables
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        flags: ChangeFlags,
    },
    /// Set all variables of a file such as .env, and keep the references between them
    Import {
        /// The file, or - for standard input
        #[arg(default_value = "-", value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        flags: ChangeFlags,
    },
}

#[derive(Debug, clap::Args)]
struct Which {
    /// Name of the app [default: the one in this directory]
    #[arg(short = 'p', long, env = "PALISADE_APP", value_name = "NAME", hide_env_values = true)]
    app: Option<String>,
    #[command(flatten)]
    whose: Whose,
}

#[derive(Debug, clap::Args)]
struct ChangeFlags {
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    wait: Wait,
}

impl Env {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let (flags, input) = match self.verb {
            Verb::Ls(which) => return list(session, which).await,
            Verb::Get { name, which } => return print_values(session, which, Some(name)).await,
            Verb::Export(which) => return print_values(session, which, None).await,
            Verb::Set { variables, flags } => (flags, json!({ "set": assignments(&variables)? })),
            Verb::Unset { names, flags } => (flags, json!({ "unset": names })),
            Verb::Import { file, flags } => {
                (flags, json!({ "text": read(&file, "name a file, such as .env")? }))
            }
        };
        Box::pin(flags.change(session, input)).await
    }
}

/// A terminal would show the values as they are typed.
fn read(file: &Path, instead: &str) -> Outcome<String> {
    if file.as_os_str() == "-" && std::io::stdin().is_terminal() {
        return Err(Failure::usage("standard input is a terminal")
            .hint(format!("use a pipe, or {instead}")));
    }
    document::read(file)
}

fn assignments(words: &[String]) -> Outcome<BTreeMap<String, String>> {
    let mut values = BTreeMap::new();
    for (position, word) in (1..).zip(words) {
        // The message must not repeat the word, which can be a value.
        let invalid = || {
            Failure::usage(format!("argument {position} is not NAME=VALUE"))
                .hint("put a value with spaces in quotes; NAME= sets an empty value")
        };
        let (name, value) = match word.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            None if words.len() > 1 => return Err(invalid()),
            None => match read(Path::new("-"), "write NAME=VALUE")?.as_str() {
                "" => return Err(invalid()),
                piped => (word.as_str(), piped.strip_suffix('\n').unwrap_or(piped).to_owned()),
            },
        };
        values.insert(name.to_owned(), value);
    }
    Ok(values)
}

impl Which {
    /// The app, and its path.
    async fn find(self, client: &Client) -> Outcome<(Target, String)> {
        let target =
            AppFlags { app: self.app, whose: self.whose, ..AppFlags::default() }.require(&[])?;
        if target.defaults_with_key(client).await?.awaits_key {
            return Err(Failure::new(
                Exit::Conflict,
                "the cluster cannot keep an app's variables yet",
            )
            .hint("`palisade doctor` shows which replica lacks the encryption key"));
        }
        let path = target.own_path(client).await?;
        Ok((target, path))
    }
}

async fn list(session: &Session, which: Which) -> Outcome {
    let client = session.client()?;
    let (target, path) = which.find(&client).await?;
    let response =
        client.call(target.whose.say(Call::get(format!("{path}/variables")))).await?.body;
    output::print_list::<Variables>(session.format(), items(&response, "items"))
}

/// Prints one variable's value, or else a file of all.
async fn print_values(session: &Session, which: Which, name: Option<String>) -> Outcome {
    let client = session.client()?;
    let (target, path) = which.find(&client).await?;
    let call = Call::get(format!("{path}/variable-values")).query_some("name", name);
    let body = client.call(target.whose.say(call)).await?.body;

    let AppVariableValues { values, text } = typed::read(GET_VARIABLE_VALUES, body)?.value;
    let page = match (session.format(), text) {
        (format @ (Format::Json | Format::Yaml), _) => {
            output::render_value(format, &json!(values))?
        }
        (_, Some(text)) => text,
        (_, None) => values.into_values().map(|value| value + "\n").collect(),
    };
    // A file needs the exact bytes, but the user who set a value must not control the terminal.
    let is_terminal = std::io::stdout().is_terminal();
    output::data(if is_terminal { output::visible(&page) } else { page.as_str().into() }.as_bytes())
}

impl ChangeFlags {
    async fn change(self, session: &Session, input: Value) -> Outcome {
        let (client, wait) = (session.client()?, self.wait);
        let (target, path) = self.which.find(&client).await?;
        let call = Call::post(format!("{path}/variables")).json(input);
        let call = target.whose.say(call).dry_run(wait.dry_run);
        let Record { value: response, body } =
            typed::read(SET_VARIABLES, client.call(call).await?.body)?;

        for warning in response.warnings.iter() {
            output::warn(output::Harmless, warning);
        }
        let report = if is_for_people(session) { Report::Data } else { Report::Progress };
        report.lines(session, &summary(&response, wait.dry_run))?;

        match response.deploy.as_ref().map(|_| Plan::new(body["deploy"].clone())).transpose()? {
            Some(plan) if wait.dry_run => report.preview(session, &plan)?,
            Some(plan) => {
                let app = target.name.clone();
                let deploy = Deploy {
                    taken: Default::default(),
                    history: None,
                    target,
                    plan,
                    report,
                    healthy: Some(response.services),
                };
                let hint =
                    format!("`palisade env ls --app {app}` shows which variables are in force");
                deploy.follow(session, &client, wait.no_wait).await.map_err(|failure| {
                    failure.note(format!(
                        "a running app keeps a change only if its deploy succeeds; {hint}"
                    ))
                })?;
            }
            None => {}
        }
        match session.format() {
            format @ (Format::Json | Format::Yaml) => {
                output::data(output::render_value(format, &body)?.as_bytes())
            }
            _ => Ok(()),
        }
    }
}

fn summary(change: &AppVariablesChange, is_dry_run: bool) -> String {
    let verb = if is_dry_run { "would change" } else { "changed" };
    match (
        change.changed.join(", "),
        Vec::from_iter(change.services.iter().map(String::as_str)).join(", "),
    ) {
        (names, services) if names.is_empty() && !services.is_empty() => {
            format!("the app's values replace those that overrode them in {services}\n")
        }
        (names, _) if names.is_empty() => "the variables have these values already\n".to_owned(),
        (names, services) if services.is_empty() => format!("{names} {verb}\n"),
        (names, services) => format!("{names}: used by {services}\n"),
    }
}

struct Variables;

impl View for Variables {
    const KIND: &'static str = "variable";

    fn table(variables: &[Value], _: bool) -> Table {
        let mut table = Table::new(&["NAME", "AGE", "BY"]);
        for variable in variables {
            let age = human::age(text(variable, "/setAt"), Timestamp::now());
            let by = if text(variable, "/file").is_some() { "/file" } else { "/setBy" };
            table.row(vec![cell(variable, "/name"), age, cell(variable, by)]);
        }
        table
    }
}
