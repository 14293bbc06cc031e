//! The verbs that modules add: each calls one method, and has its arguments, flags and help from that.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use palisade_api::envelope::{FieldKind, Route};
use palisade_contract::{
    CliVerb, Code, Error, Handler, MethodKind, Result, Verb, fields, registry::binding_of,
};
use serde_json::{Map, Value};

use super::{
    Global, Session,
    approval::is_held,
    kinds::owned,
    session::Narrow,
    watch::{WatchFlag, watch_as},
};
use crate::{
    Builder,
    client::{BASE, Call, segment},
    output::{self, Failure, Format, Layout, Outcome},
};

/// All verbs of a binary's own modules.
pub(crate) struct Added(Vec<Bound>);

/// A verb with its method.
pub(super) struct Bound {
    module: &'static str,
    verb: CliVerb,
    route: Route,
}

impl Added {
    /// Of modules that the registry has accepted, so that each verb has its method.
    pub(crate) fn of(builder: &Builder) -> Self {
        let mut all = vec![];
        for module in builder.added() {
            for verb in module.cli() {
                let method =
                    module.methods().into_iter().find(|one| one.full_name() == verb.method);
                all.extend(method.map(|method| {
                    let binding = binding_of(&**module, &method);
                    let route = Route::new(method.full_name(), method, binding);
                    Bound { module: module.name(), verb, route }
                }));
            }
        }
        Self(all)
    }

    /// The rules that only the command line knows: its own nouns and flags are taken.
    pub(crate) fn check(&self) -> Result<()> {
        for bound in &self.0 {
            let Bound { module, verb: CliVerb { noun, verb, .. }, .. } = bound;
            let refuse =
                |rule| Err(Error::new(Code::InvalidConfig, format!("module {module}: {rule}")));
            if super::command().find_subcommand(noun).is_some() {
                return refuse(format!("noun {noun} is one of palisade's own"));
            }
            let command = Global::augment_args(bound.command());
            let mut taken = BTreeSet::from(["help"]);
            let mut flags = command.get_arguments().filter_map(Arg::get_long);
            if let Some(flag) = flags.find(|flag| !taken.insert(flag)) {
                return refuse(format!(
                    "verb \"{noun} {verb}\": --{flag} is taken: give the field another name"
                ));
            }
        }
        Ok(())
    }

    /// The command line with these.
    pub(super) fn extend(&self, command: Command) -> Command {
        let mut nouns = BTreeMap::new();
        for bound in &self.0 {
            let noun = nouns.remove(bound.verb.noun).unwrap_or_else(|| {
                let about =
                    format!("The {} of module {}", output::many(bound.verb.noun), bound.module);
                Command::new(bound.verb.noun)
                    .about(about)
                    .subcommand_required(true)
                    .arg_required_else_help(true)
            });
            nouns.insert(bound.verb.noun, noun.subcommand(bound.command()));
        }
        command.subcommands(nouns.into_values())
    }

    /// The one that a line names, with what was given to it.
    pub(super) fn find<'a>(&self, line: &'a ArgMatches) -> Option<(&Bound, &'a ArgMatches)> {
        let (noun, rest) = line.subcommand()?;
        let (verb, given) = rest.subcommand()?;
        let bound = self.0.iter().find(|one| (one.verb.noun, one.verb.verb) == (noun, verb))?;
        Some((bound, given))
    }
}

/// `ttlSeconds` as `ttl-seconds`.
fn flag_of(field: &str) -> String {
    let mut flag = String::new();
    for letter in field.chars() {
        if letter.is_ascii_uppercase() && !flag.is_empty() {
            flag.push('-');
        }
        flag.push(if letter == '_' { '-' } else { letter.to_ascii_lowercase() });
    }
    flag
}

/// What a field's argument is known by; no other argument's id is like it.
fn id_of(field: &str) -> String {
    format!("/{field}")
}

/// The value of a flag that only some verbs have.
fn value<T: Clone + Send + Sync + 'static>(given: &ArgMatches, id: &str) -> Option<T> {
    given.try_get_one::<T>(id).ok().flatten().cloned()
}

impl Bound {
    /// The fields that are flags. `SEC-10`: no secret is one.
    fn flags(&self) -> impl Iterator<Item = (&str, FieldKind)> {
        let all = self.route.fields.iter().map(|(name, kind)| (name.as_str(), *kind));
        all.filter(|(name, _)| {
            !self.route.method.secret.contains(name)
                && !self.route.parameters().any(|one| one == *name)
        })
    }

    fn command(&self) -> Command {
        let method = &self.route.method;
        let mut helps = BTreeMap::new();
        fields::visit(method, &mut |name, schema, _| {
            let help = output::text(schema, "/description").unwrap_or_default();
            helps.insert(name.to_owned(), help.trim_end_matches('.').to_owned());
        });
        let arg =
            |name: &str| Arg::new(id_of(name)).help(helps.get(name).cloned().unwrap_or_default());
        let named = |name| arg(name).required(true).value_name(flag_of(name).to_uppercase());
        let flags = self.flags().map(|(name, kind)| {
            let flag = arg(name).long(flag_of(name));
            match kind {
                FieldKind::Text => flag.value_name("TEXT"),
                FieldKind::Integer | FieldKind::Number => {
                    flag.value_name("NUMBER").allow_negative_numbers(true)
                }
                FieldKind::List => flag.value_name("TEXT").action(ArgAction::Append),
                FieldKind::Boolean => flag
                    .value_name("BOOL")
                    .num_args(0..=1)
                    .require_equals(true)
                    .default_missing_value("true"),
            }
        });
        let command =
            Command::new(self.verb.verb).args(self.route.parameters().map(named)).args(flags);
        self.with_shared(command).about(method.summary.trim_end_matches('.').to_owned())
    }

    /// With the flags that all methods of its sort have.
    fn with_shared(&self, mut command: Command) -> Command {
        let method = &self.route.method;
        let flag = |name: &'static str, help: &'static str| Arg::new(name).long(name).help(help);
        if self.route.binding.verb != Verb::Get {
            let help = "More fields, as YAML or JSON: those that are nested or secret; - is standard input";
            command = command.arg(
                flag("input", help).value_name("FILE").value_parser(clap::value_parser!(PathBuf)),
            );
        }
        if matches!(method.handler, Handler::Mutation(_)) {
            let only = flag("if-match", "Only if the record is at this revision");
            command =
                command.arg(only.value_name("REVISION").value_parser(clap::value_parser!(u64)));
        }
        if method.list {
            command = Narrow::augment_args(command);
        }
        if method.watched.is_some() {
            command = WatchFlag::augment_args(command);
        }
        let switch = match method.kind {
            MethodKind::Query => {
                flag("local", "As the replica that answers knows it, also without a quorum")
            }
            _ => flag("dry-run", "Only say what would be done"),
        };
        command.arg(switch.action(ArgAction::SetTrue))
    }

    /// What was given for each field. The last parameter may be what `-o name` prints: `noun/name`, `noun/tenant/name`.
    fn texts<'a>(&'a self, given: &'a ArgMatches) -> Outcome<BTreeMap<&'a str, Vec<&'a str>>> {
        let of = |field: &'a String| {
            let texts = given.try_get_many::<String>(&id_of(field)).ok()??;
            Some((field.as_str(), texts.map(String::as_str).collect()))
        };
        let mut all: BTreeMap<_, Vec<_>> = self.route.fields.keys().filter_map(of).collect();
        let first = |field| all.get(field)?.first().copied();
        let Some(last) = self.route.parameters().last() else { return Ok(all) };
        let printed =
            first(last).and_then(|text| text.strip_prefix(self.verb.noun)?.strip_prefix('/'));
        let Some(mut name) = printed else { return Ok(all) };
        if last != "tenant" && self.route.fields.contains_key("tenant") {
            let tenant;
            (tenant, name) = owned(name.trim_start_matches('/'), first("tenant"))?;
            all.insert("tenant", tenant.into_iter().collect());
        }
        all.insert(last, vec![name]);
        Ok(all)
    }

    /// What is right is for the server to say, which says all of it at once.
    fn call(&self, given: &ArgMatches) -> Outcome<Call> {
        let all = self.texts(given)?;
        let texts = |field| all.get(field).into_iter().flatten().copied();
        let mut path = format!("{BASE}{}", self.route.binding.path);
        for name in self.route.parameters() {
            let text: String = texts(name).map(segment).collect();
            path = path.replace(&format!("{{{name}}}"), &text);
        }
        let call = match self.route.binding.verb {
            Verb::Get => {
                let all =
                    self.flags().flat_map(|(name, _)| texts(name).map(move |text| (name, text)));
                return Ok(all.fold(Call::get(path), |call, (name, text)| call.query(name, text)));
            }
            Verb::Post => Call::post(path),
            Verb::Put => Call::put(path),
            Verb::Patch => Call::patch(path),
            Verb::Delete => Call::delete(path),
        };
        let mut body =
            value::<PathBuf>(given, "input").map_or_else(|| Ok(Map::new()), |file| read(&file))?;
        for (name, kind) in self.flags() {
            let Some(text) = texts(name).next() else { continue };
            let is_list = kind == FieldKind::List;
            body.insert(
                name.to_owned(),
                if is_list { texts(name).collect() } else { kind.read(text) },
            );
        }
        Ok(call.json(Value::Object(body)))
    }

    pub(super) async fn run(&self, session: &Session, given: &ArgMatches) -> Outcome {
        let is = |flag| value(given, flag).unwrap_or(false);
        let mut call = self.call(given)?.dry_run(is("dry-run"));
        if is("local") {
            call = call.local();
        }
        if let Some(revision) = value(given, "if-match") {
            call = call.if_match(revision);
        }
        let (format, layout) =
            (session.format(), Layout::columns(self.verb.noun, self.verb.columns));
        if self.route.method.list {
            let narrow = Narrow::from_arg_matches(given)
                .map_err(|error| Failure::usage(error.to_string()))?;
            if is("watch") {
                return watch_as(session, narrow.say(call), layout).await;
            }
            let records = session.client()?.list(narrow.say(call)).await?;
            return layout.print_list(format, &narrow.ordered(records));
        }
        let answer = session.client()?.call(call).await?;
        if is_held(session, &answer)? {
            return Ok(());
        }
        if is("dry-run") {
            output::say("dry run: nothing was changed");
        }
        if format == Format::Table && !self.verb.columns.is_empty() {
            return layout.print_list(format, &[answer.body]);
        }
        output::data(layout.one(format, &answer.body)?.as_bytes())
    }
}

/// The fields in a file. What is wrong with it is told by its place alone: it may hold a secret.
fn read(file: &Path) -> Outcome<Map<String, Value>> {
    let text = if file == Path::new("-") {
        std::io::read_to_string(std::io::stdin())
    } else {
        std::fs::read_to_string(file)
    };
    let text =
        text.map_err(|error| Failure::caused(format!("cannot read {}", file.display()), &error))?;
    serde_yaml_ng::from_str(&text).map_err(|error| {
        let line = error.location().map_or(1, |at| at.line());
        Failure::usage(format!("{}, line {line}: this is no YAML or JSON object", file.display()))
            .hint("write the fields of the method's input, as in `colour: red`")
    })
}

#[cfg(test)]
mod tests;
