//! `palisade exec` and `palisade cp`, which take the name of a service, a workload or an instance.

use std::{
    io::{self, IsTerminal},
    path::PathBuf,
};

use palisade_client::Client;
use palisade_contract::InstanceId;
use palisade_workloads::api::InstanceResponse;
use serde_json::{Value, json};

use super::{
    mounts::say_if_outdated,
    names,
    project::ProjectFlags,
    responses::{AppRecord, Identity, Instance, Member, parse},
    target::AppFlags,
};
use crate::{
    Session,
    commands::{
        responses::{self, Workload, by_name, instances, workload},
        tunnel::{self, Overrides, copy},
    },
    output::{self, Exit, Failure, Outcome},
    session::Whose,
};

/// The flag that chooses one instance of a service.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct Index {
    /// Which of the service's instances, counted from 1 in the order of their numbers
    #[arg(long, value_name = "NUMBER", default_value_t = 0, hide_default_value = true)]
    index: u32,
}

/// What `--index` chooses among the sorted instances of `name`. It is a position, because an update gives instances other
/// numbers.
pub(super) fn at_position<'a, T>(name: &str, all: &'a [T], index: u32) -> Outcome<&'a T> {
    let found = index.checked_sub(1).and_then(|position| all.get(position as usize));
    found.ok_or_else(|| {
        let detail = format!("{name} has no instance at index {index}: it has {}", all.len());
        Failure::new(Exit::NotFound, detail)
    })
}

impl Index {
    /// Those of `name`'s instances that it chooses and that run, healthy ones first. There is at least one.
    pub fn running(self, name: &str, instances: Vec<Instance>) -> Outcome<Vec<Value>> {
        let mut all = by_name(instances);
        if self.index > 0 {
            all = vec![at_position(name, &all, self.index)?.clone()];
        }

        let mut running = Vec::new();
        for phase in InstanceResponse::RUNNING_PHASES {
            for instance in all.iter().filter(|instance| instance.status.phase == phase) {
                running.push(instance.body.clone());
            }
        }
        if running.is_empty() {
            let which =
                if self.index == 0 { String::new() } else { format!(" at index {}", self.index) };
            return Err(Failure::new(
                Exit::Conflict,
                format!("{name} has no running instance{which}"),
            )
            .hint(format!("`palisade logs {name}` may show why")));
        }
        Ok(running)
    }
}

/// Flags of `exec`.
#[derive(Debug, clap::Args)]
pub struct Exec {
    /// Service of the app, workload, instance, or running batch task such as PIPELINE.STEP
    #[arg(value_name = "NAME")]
    name: String,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    argv: Vec<String>,
    /// Run the command on a terminal [default: if standard input and output are terminals]
    #[arg(short, long, conflicts_with = "no_tty")]
    tty: bool,
    /// Do not use a terminal
    #[arg(short = 'T', long)]
    no_tty: bool,
    /// Accepted for those who type -it; standard input is always passed on
    #[arg(short = 'i', long = "interactive", hide = true)]
    _interactive: bool,
    /// Start the command in the background, and discard its output
    #[arg(short, long)]
    detach: bool,
    #[command(flatten)]
    index: Index,
    /// Run the command in this init task or sidecar
    #[arg(long, value_name = "NAME")]
    task: Option<String>,
    #[command(flatten)]
    overrides: Overrides,
    #[command(flatten)]
    scope: Scope,
}

/// Flags of `cp`.
#[derive(Debug, clap::Args)]
pub struct Cp {
    /// NAME:PATH in a service, workload or instance; a local path; or - for a tar archive. End it with /. for a directory's contents
    #[arg(value_name = "SOURCE")]
    from: String,
    /// A local path, NAME:PATH, or - for a tar archive
    #[arg(value_name = "DESTINATION")]
    to: String,
    #[command(flatten)]
    index: Index,
    /// Copy from or to this sidecar
    #[arg(long, value_name = "NAME")]
    task: Option<String>,
    #[command(flatten)]
    scope: Scope,
}

/// Where names are looked up first.
#[derive(Debug, clap::Args)]
pub(super) struct Scope {
    /// File or folder that names the app, as for `up`
    #[arg(long = "file", value_name = "FILE|DIR")]
    pub files: Vec<PathBuf>,
    #[command(flatten)]
    pub app: AppFlags,
}

/// What a name means.
pub(super) enum Found {
    /// Its record, and its instances.
    Workload(Box<Workload>, Vec<Instance>),
    Instance(Box<Instance>),
    /// A one-off step or a schedule, as the app lists it.
    Task(Member),
}

impl Scope {
    /// The app's record. It does not exist if there is no app here and none was named.
    pub async fn app(&self, client: &Client) -> Outcome<AppRecord> {
        match self.app.find(&self.files)? {
            Some(target) if self.is_named() => target.read(client).await,
            Some(target) => target.find_own(client).await,
            None => Ok(AppRecord::default()),
        }
    }

    pub fn is_named(&self) -> bool {
        self.app.app.is_some() || !self.files.is_empty()
    }

    /// The instances to open a tunnel to. If a bare name has led into a tenant, they get bare names in place of their
    /// ids, so that the replica applies its stricter rule for changes.
    async fn targets(&self, client: &Client, name: &str, index: Index) -> Outcome<Vec<Value>> {
        let (kind, plain) = names::stated(name);
        let app = if kind.is_none() || self.is_named() {
            self.app(client).await?
        } else {
            AppRecord::default()
        };
        let mut all = self.running(client, &app, name, index).await?;

        let is_bare = self.app.whose.tenant.is_none() && !plain.contains(['/', '_']);
        for instance in &mut all {
            let identity: Identity = parse(instance)?;
            if is_bare
                && identity.tenant != app.tenant
                && let Some(tenant) = identity.tenant.as_deref()
                && !tenant.is_empty()
                && crate::tenant::is_foreign(tenant)
            {
                instance["id"] = Value::from(identity.name.as_str());
                instance["tenant"] = Value::Null;
            }
        }
        Ok(all)
    }

    /// The running instances that a name means, healthy ones first. There is at least one.
    async fn running(
        &self,
        client: &Client,
        app: &AppRecord,
        name: &str,
        index: Index,
    ) -> Outcome<Vec<Value>> {
        match self.find(client, app, name).await? {
            Found::Instance(instance) if index.index == 0 => Ok(vec![instance.body]),
            Found::Instance(_) => {
                Err(Failure::usage(format!("{name} is one instance, so it takes no --index")))
            }
            Found::Workload(_, instances) => index.running(name, instances),
            Found::Task(member) => {
                let detail =
                    format!("{name} is a {}, and has no instance", output::word(&member.kind));
                Err(Failure::usage(detail).hint("name a service that keeps running"))
            }
        }
    }

    /// What `kind/name` means. An app that the flags name must contain it.
    async fn find_of_kind(
        &self,
        client: &Client,
        app: &AppRecord,
        kind: &str,
        name: &str,
    ) -> Outcome<Found> {
        let mut whose = self.app.whose.clone();
        if self.is_named() {
            let is_in_app = if kind == "instance" {
                app.instances.iter().any(|instance| instance.name == name)
            } else {
                let member = app.members.iter().find(|member| member.name == name);
                member.is_some_and(|member| output::word(&member.kind) == kind)
            };
            if !is_in_app {
                return Err(unknown(app, &format!("{kind}/{name}")));
            }
            whose = app.whose();
        }

        match kind {
            "workload" => of_workload(client, name, &whose).await,
            "instance" => of_instance(client, name, &whose).await,
            _ => Err(unknown(&AppRecord::default(), &format!("{kind}/{name}"))),
        }
    }

    pub async fn find(&self, client: &Client, app: &AppRecord, name: &str) -> Outcome<Found> {
        if let (Some(kind), name) = names::stated(name) {
            return self.find_of_kind(client, app, kind, name).await;
        }

        let is_member = |member: &&Member| member.service == name || member.name == name;
        if let Some(member) = app.members.iter().find(is_member) {
            if member.is_workload() {
                return of_workload(client, &member.name, &app.whose()).await;
            }
            return Ok(Found::Task(member.clone()));
        }
        let full = format!("{}-{}", app.name, palisade_compose::to_app_name(name));
        for instance in &app.instances {
            if instance.name == name || instance.name == full {
                return Ok(Found::Instance(Box::new(instance.clone())));
            }
        }

        // A command for one app must not reach into another.
        if self.is_named() {
            return Err(unknown(app, name));
        }

        match of_workload(client, name, &self.app.whose).await {
            Err(failure) if failure.exit == Exit::NotFound => {}
            found => return found,
        }
        match of_instance(client, name, &self.app.whose).await {
            Err(failure) if failure.exit == Exit::NotFound => Err(unknown(app, name)),
            found => found,
        }
    }
}

async fn of_instance(client: &Client, name: &str, whose: &Whose) -> Outcome<Found> {
    Ok(Found::Instance(Box::new(responses::instance(client, name, whose).await?)))
}

async fn of_workload(client: &Client, name: &str, whose: &Whose) -> Outcome<Found> {
    let record = workload(client, name, whose).await?;
    let own = instances(client, record.id.as_str(), &Whose::named(&record.tenant)).await?;
    Ok(Found::Workload(Box::new(record), own))
}

pub(super) fn unknown(app: &AppRecord, name: &str) -> Failure {
    if !app.exists() {
        return Failure::new(Exit::NotFound, format!("there is no workload or instance {name:?}"))
            .hint("`palisade workload ls` lists the workloads; for a service, pass --app NAME");
    }
    let services = Vec::from_iter(app.members.iter().map(|member| member.service.as_str()));
    Failure::new(Exit::NotFound, format!("app {} has no service {name:?}", app.name))
        .hint(format!("its services are: {}", services.join(", ")))
}

impl Exec {
    /// What stands for an instance's record, if the name can be a batch task's. The replica looks that up.
    fn batch_task(&self) -> Option<Value> {
        let (_, name) = names::stated(&self.name);
        let can_be_task = name.contains('.') || InstanceId::parse(name).is_some();
        (can_be_task && !self.scope.is_named() && self.index.index == 0)
            .then(|| json!({ "id": name, "tenant": self.scope.app.whose.tenant }))
    }

    pub(super) async fn run(self, session: &Session) -> Outcome {
        let client = session.client()?;
        let instance = &match self.scope.targets(&client, &self.name, self.index).await {
            Ok(mut instances) => instances.swap_remove(0),
            Err(failure) if failure.exit == Exit::NotFound => self.batch_task().ok_or(failure)?,
            Err(failure) => return Err(failure),
        };
        let Scope { files, app } = self.scope;
        let project = ProjectFlags { files, app, ..ProjectFlags::default() };
        say_if_outdated(&client, &project, &[self.name]).await;

        let is_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
        let tty = self.tty || (is_terminal && !self.no_tty);
        let exec = tunnel::Exec::with_input(instance, self.task, self.argv, tty, self.overrides);
        let exec = if self.detach { exec.detached() } else { exec };
        exec.run(&client).await
    }
}

impl Cp {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let (transfer, client) = (Transfer::parse(&self.from, &self.to)?, session.client()?);
        let instances = self.scope.targets(&client, transfer.name, self.index).await?;
        transfer.run(&client, &instances, self.task.as_ref()).await
    }
}

/// What the two arguments of `cp` ask for.
pub(super) struct Transfer<'a> {
    /// What comes before the colon.
    pub name: &'a str,
    path: &'a str,
    local: &'a str,
    is_download: bool,
}

impl<'a> Transfer<'a> {
    pub fn parse(from: &'a str, to: &'a str) -> Outcome<Self> {
        let ((name, path), is_download) = match (remote(from), remote(to)) {
            _ if from.is_empty() || to.is_empty() => {
                return Err(Failure::usage("a path is empty"));
            }
            (Some((name, "")), None) | (None, Some((name, ""))) => {
                return Err(Failure::usage(format!("`{name}:` needs a path after the colon")));
            }
            (Some(from), None) => (from, true),
            (None, Some(to)) => (to, false),
            _ => {
                return Err(Failure::usage("exactly one of the two arguments must be NAME:PATH")
                    .hint("write `palisade cp web:/etc/hosts .`; begin a local path that has a colon with ./"));
            }
        };
        Ok(Self { name, path, local: if is_download { to } else { from }, is_download })
    }

    /// Copies from the first of the instances, or to all of them. There must be one.
    pub async fn run(
        &self,
        client: &Client,
        instances: &[Value],
        task: Option<&String>,
    ) -> Outcome {
        let mut remotes = Vec::from_iter(
            instances.iter().map(|instance| copy::Remote::new(client, instance, task)),
        );
        if self.is_download {
            copy::download(&mut remotes[0], self.path, self.local).await
        } else {
            copy::upload(&mut remotes, self.local, self.path).await
        }
    }
}

/// The name and the path, unless the argument is a local path.
fn remote(argument: &str) -> Option<(&str, &str)> {
    let is_name = |name: &str| !name.is_empty() && !name.starts_with('.') && !name.contains('/');
    argument.split_once(':').filter(|(name, _)| is_name(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::cell;

    #[test]
    fn an_index_is_a_position_and_never_a_number() {
        let all = [("web-10", "healthy"), ("web-9", "starting"), ("web-3", "stopped")].map(
            |(name, phase)| {
                crate::samples::record(json!({"name": name, "status": {"phase": phase}}))
            },
        );
        let first = |index| {
            let running = Index { index }.running("web", all.to_vec());
            running.map(|running| cell(&running[0], "/name")).map_err(|failure| failure.exit)
        };

        assert_eq!(first(0), Ok("web-10".to_owned()));
        assert_eq!(first(1), Err(Exit::Conflict));
        assert_eq!(first(2), Ok("web-9".to_owned()));
        assert_eq!(first(3), Ok("web-10".to_owned()));
        assert_eq!(first(9), Err(Exit::NotFound));
        assert_eq!(first(4), Err(Exit::NotFound));
    }
}
