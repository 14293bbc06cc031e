//! `palisade app run`.

use std::{
    io::{self, IsTerminal},
    path::PathBuf,
};

use palisade_client::{Call, Client};
use serde_json::{Value, json};

use super::{
    data,
    files::Files,
    instances_of, items,
    project::{Project, ProjectFlags, names},
    secrets,
    target::AppFlags,
};
use crate::{
    Session,
    commands::{
        job,
        tunnel::{Overrides, attach::Input},
        uploads::{DirectoryFlags, Mode, each_object},
    },
    output::{Failure, Outcome},
};

/// Flags of `app run`.
#[derive(Debug, clap::Args)]
pub(super) struct Run {
    /// Service or one-off step of the app, and then the command [default: its own]
    #[arg(required = true, trailing_var_arg = true, value_names = ["SERVICE", "COMMAND"], num_args = 1..)]
    words: Vec<String>,
    /// Replace the entrypoint; if it is empty, the command names the program
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    #[command(flatten)]
    overrides: Overrides,
    /// Do not use a terminal, even if standard input and output are terminals
    #[arg(short = 'T', long)]
    no_tty: bool,
    /// Accepted for those who are used to Compose; these are the defaults
    #[arg(short = 'i', short_alias = 't', long = "rm", alias = "no-deps", hide = true, action = clap::ArgAction::Count)]
    _defaults: u8,
    /// File or folder that names the app, as for `up`
    #[arg(short, long = "file", value_name = "FILE|DIR")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    app: AppFlags,
}

impl Run {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let (service, command) = match self.words.as_slice() {
            [service, dashes, command @ ..] if dashes == "--" => (service, command),
            [service, command @ ..] => (service, command),
            [] => return Err(Failure::usage("name a service")),
        };
        let split = |text| {
            shlex::split(text).ok_or_else(|| Failure::usage("--entrypoint has an unclosed quote"))
        };
        let entrypoint = self.entrypoint.as_deref().map(split).transpose()?;
        let (target, client) = (self.app.require(&self.files)?, session.client()?);
        let is_container = |one: &Value| one["service"] == *service && one["image"].is_string();
        let app = target.read(&client).await?;
        let local = self.undeployed(&client, &app, service).await?;
        let terminal = (local.is_some() || items(&app, "members").iter().any(is_container))
            && !self.no_tty
            && io::stdin().is_terminal()
            && io::stdout().is_terminal();
        let mut body = json!({
            "service": service,
            "command": command,
            "entrypoint": entrypoint,
            "env": self.overrides.environment()?.env,
            "user": self.overrides.user,
            "workingDir": self.overrides.workdir,
            "terminal": terminal,
        });
        if let Some((spec, volumes)) = local {
            (body["spec"], body["volumes"]) = (spec, volumes);
        }
        let call = Call::post(format!("{}/run", target.path())).json(body);
        let job = client.call(target.whose.say(call)).await?.body;
        let input = if terminal { Input::Terminal } else { Input::Pipe };
        job::run::in_foreground(session, &job, input).await
    }

    /// The spec and the volumes of a Compose service that the app lacks, as it does one with a profile. It builds and sends
    /// what only that service needs.
    async fn undeployed(
        &self,
        client: &Client,
        app: &Value,
        service: &str,
    ) -> Outcome<Option<(Value, Value)>> {
        if app["state"] == "down"
            || items(app, "members").iter().any(|one| one["service"] == service)
            || Files::find(&self.files, &[], &palisade_compose::Options::default())?
                .compose
                .is_empty()
        {
            return Ok(None);
        }
        let (files, one_off) = (self.files.clone(), Some(service.to_owned()));
        let flags =
            ProjectFlags { files, app: self.app.clone(), one_off, ..ProjectFlags::default() };
        let mut project = flags.read(client).await?;
        let found = names(&project.document)
            .find(|(at, name)| *name == service && at.starts_with("/steps/"));
        // With `--app`, this directory may be another project.
        let Some((at, _)) = found.filter(|_| project.check_keeps_a_service().is_ok()) else {
            return Ok(None);
        };
        data::check_directories(app, &project.deployed, &project.document).map_err(|failure| {
            failure.hint(format!("{service} would not see the app's data; mount the same directories as the deployed services"))
        })?;
        keep_needs_of(&mut project, &at);
        let missing = secrets::choose(client, &mut project).await?;
        let flags = DirectoryFlags { keep_written: false, send_ignored: false };
        project.prepare(client, Mode::Send, flags).await?;
        secrets::store(client, missing).await?;
        let mut spec = project.document.pointer(&at).cloned().unwrap_or_default();
        let together = items(&project.document, "together");
        let peers = items(app, "members").iter().filter(|one| together.contains(&one["service"]));
        let node =
            peers.flat_map(|one| instances_of(app, one)).find_map(|one| one["nodeName"].as_str());
        if let Some(node) = node.filter(|_| together.contains(&json!(service))) {
            spec["placement"]["includes"] = json!([node]);
        }
        Ok(Some((spec, json!(items(&project.document, "volumes")))))
    }
}

/// The values of a field, at any depth.
fn values_of(mut document: Value, field: &str) -> Vec<Value> {
    let mut found = Vec::new();
    each_object(&mut document, &mut |fields| found.extend(fields.get(field).cloned()));
    found
}

/// Drops the builds, secrets and files that the member at a pointer does not need. Only `up` changes a deployed directory.
fn keep_needs_of(project: &mut Project, at: &str) {
    let Some(app) = &mut project.compose else { return };
    let is_needed = |pointers: &[String]| pointers.iter().any(|one| one.starts_with(at));
    let secrets = values_of(project.document.pointer(at).cloned().unwrap_or_default(), "secret");
    let deployed = values_of(project.deployed.clone(), "volume");
    app.builds.retain(|build| is_needed(&build.pointers));
    app.secrets.retain(|secret| secrets.contains(&json!(secret.name)));
    app.seeds.retain(|seed| is_needed(&seed.pointers) && !deployed.contains(&json!(seed.volume)));
}
