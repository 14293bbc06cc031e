//! `palisade start`, `stop` and `restart`.

mod signals;
mod started;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use palisade_client::{Answer, BASE, Call, Client, segment};
use palisade_contract::node::InstancePhase;
use serde_json::json;

pub(super) use self::signals::{send_signal, set_grace, with_process};
use super::{
    is_for_people,
    mounts::{say_if_outdated, warn_of_unsent_data},
    project::ProjectFlags,
    responses::{AppRecord, Instance},
    target::{AppFlags, Target},
    wait::{Wait, print_result},
};
use crate::{
    Session,
    commands::{
        approval::is_held,
        responses::{
            document::{Condition, Document},
            instances, workload_change,
        },
        wait::{Goal, Watch, wait},
    },
    output::{self, Exit, Failure, Outcome},
    session::Whose,
};

/// Flags of `start`, `stop` and `restart`.
#[derive(Debug, clap::Args)]
pub struct Power {
    /// Services of the app [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// For a stop or a restart: kill what has not stopped after this many seconds [default: each service's grace period]
    #[arg(short = 't', long, value_name = "SECONDS")]
    stop_timeout: Option<u64>,
    /// File or folder that names the app, as for `up`
    #[arg(short, long = "file", value_name = "FILE|DIR")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    app: AppFlags,
    #[command(flatten)]
    wait: Wait,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Start,
    Stop,
    Restart,
}

impl Operation {
    /// Its method of `workloads`.
    pub fn verb(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Stop => "stop",
            Self::Restart => "restart",
        }
    }

    pub(crate) fn participle(self) -> &'static str {
        match self {
            Self::Start => "started",
            Self::Stop => "stopped",
            Self::Restart => "restarted",
        }
    }

    async fn send(
        self,
        client: &Client,
        workload: &str,
        whose: &Whose,
        dry_run: bool,
    ) -> Outcome<Answer> {
        let mut call =
            Call::post(format!("{BASE}/workloads/{}/{}", segment(workload), self.verb()));
        if self != Self::Stop {
            call = call.json(json!({ "revive": true }));
        }
        Ok(client.call(whose.say(call).dry_run(dry_run)).await?)
    }
}

/// A workload of the app.
struct Service {
    name: String,
    workload: String,
    is_missing: bool,
    /// What it waits for, directly or not, and whether that must be healthy.
    needs: BTreeMap<String, bool>,
}

/// A change that the cluster has accepted.
struct Accepted<'a> {
    service: &'a Service,
    watch: Watch,
    has_health_check: bool,
    starts: started::Starts,
}

impl Accepted<'_> {
    /// Whether it must be complete before the next service's begins.
    fn precedes(&self, next: &Service, operation: Operation) -> bool {
        if operation == Operation::Stop {
            return self.service.needs.contains_key(&next.name);
        }
        // A health check may need the service that only waits for the start.
        let needs_health = next.needs.get(&self.service.name);
        needs_health.is_some_and(|needs_health| *needs_health || !self.has_health_check)
    }
}

impl Power {
    pub(super) async fn run(self, session: &Session, operation: Operation) -> Outcome {
        if operation == Operation::Start && self.stop_timeout.is_some() {
            return Err(Failure::usage("-t is only for `stop` and `restart`")
                .hint("limit the wait with --timeout"));
        }
        let (target, client) = (self.app.require(&self.files)?, session.client()?);
        let app = target.read(&client).await?;

        let waits = !self.wait.no_wait && !self.wait.dry_run;
        let change = Change {
            grace: self.stop_timeout.map(Duration::from_secs),
            until: if waits { Until::Settled } else { Until::Accepted },
            dry_run: self.wait.dry_run,
            lists_workloads: is_for_people(session),
            ..Change::new(operation, self.services.clone())
        };
        let names = change.apply(session, &target, &app).await?;

        if operation == Operation::Stop && self.services.is_empty() {
            mention_schedules(&app);
        } else if operation != Operation::Stop {
            let project =
                ProjectFlags { files: self.files, app: self.app, ..ProjectFlags::default() };
            say_if_outdated(&client, &project, &names).await;
            if operation == Operation::Start {
                Box::pin(warn_of_unsent_data(&client, &project, (&target, &app), &names)).await;
            }
        }
        let names = names.join(", ");
        let done = if self.wait.dry_run {
            format!("would {} {names}", operation.verb())
        } else if waits {
            format!("{} {names}", operation.participle())
        } else {
            format!("will {} {names}", operation.verb())
        };
        print_result(session, &target.read(&client).await?.json, &done)
    }
}

/// Says what a stop of the whole app leaves running.
pub(super) fn mention_schedules(app: &AppRecord) {
    if app.members.iter().any(|member| member.is_schedule()) {
        output::say("the app's schedules keep running; `palisade down` removes them");
    }
}

/// Those of `services` that are deployed as workloads. Empty `services` stand for all.
pub(super) fn deployed(app: &AppRecord, services: &[String]) -> Vec<String> {
    app.workloads()
        .filter(|member| !member.is_missing())
        .map(|member| member.service.clone())
        .filter(|name| services.is_empty() || services.contains(name))
        .collect()
}

/// Stops those of `services` that are deployed, or all, and waits. It writes only to stderr.
pub(super) async fn stop_services(
    session: &Session,
    target: &Target,
    services: &[String],
    grace: Option<Duration>,
) -> Outcome {
    let Some(app) = target.find(&session.client()?).await? else { return Ok(()) };
    target.check_source(&app)?;
    let services = deployed(&app, services);
    if services.is_empty() {
        return Ok(());
    }

    let change = Change { grace, ..Change::new(Operation::Stop, services) };
    Box::pin(change.apply(session, target, &app)).await.map(drop)
}

/// How long a change waits for its services.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Until {
    Accepted,
    /// Their processes have started, whatever becomes of them. What another service needs healthy is still waited for.
    Started,
    /// They are healthy, or have stopped.
    Settled,
}

/// An operation on services of an app.
pub(super) struct Change {
    pub operation: Operation,
    /// Empty: all.
    pub services: Vec<String>,
    /// Replaces their grace periods.
    pub grace: Option<Duration>,
    pub until: Until,
    pub dry_run: bool,
    /// Whether it prints a line for each workload on stdout.
    pub lists_workloads: bool,
}

impl Change {
    pub fn new(operation: Operation, services: Vec<String>) -> Self {
        Self {
            operation,
            services,
            grace: None,
            until: Until::Settled,
            dry_run: false,
            lists_workloads: false,
        }
    }

    /// Returns the services that it has acted on.
    pub async fn apply(
        &self,
        session: &Session,
        target: &Target,
        app: &AppRecord,
    ) -> Outcome<Vec<String>> {
        let work = Box::pin(self.apply_in_order(session, target, app));
        if self.operation == Operation::Start || self.dry_run || self.until == Until::Accepted {
            return work.await;
        }
        super::stop_hooks::reporting(&session.client()?, target, None, work).await
    }

    async fn apply_in_order(
        &self,
        session: &Session,
        target: &Target,
        app: &AppRecord,
    ) -> Outcome<Vec<String>> {
        let (client, whose, operation) = (session.client()?, app.whose(), self.operation);
        let services = self.select(&client, target, app).await?;

        let mut open: Vec<Accepted> = Vec::new();
        for service in &services {
            let due =
                Vec::from_iter(open.extract_if(.., |earlier| earlier.precedes(service, operation)));
            self.await_all(session, &client, due, Some(service)).await?;

            if let Some(grace) = self.grace
                && !self.dry_run
            {
                let running = instances(&client, &service.workload, &whose).await?;
                signals::limit_stops(session, &client, &running, grace).await?;
            }
            let replaced = replaced(&client, &service.workload, &whose, operation).await?;
            let answer = operation.send(&client, &service.workload, &whose, self.dry_run).await?;
            if is_held(session, &answer, self.until == Until::Accepted).await? {
                continue;
            }
            if self.lists_workloads {
                output::data(
                    format!("{}  workload/{}\n", operation.verb(), service.workload).as_bytes(),
                )?;
            }

            if self.until != Until::Accepted && !self.dry_run {
                let change = workload_change(answer.body)?;
                let watch = match operation {
                    Operation::Stop => Watch::new(&service.workload, Goal::Stopped),
                    _ => Watch::new(&service.workload, Goal::Restarted),
                };
                open.push(Accepted {
                    service,
                    watch: watch.of(&change),
                    has_health_check: change.workload.spec.health.is_some(),
                    starts: started::Starts::new(&change.workload, &replaced),
                });
            }
        }

        self.await_all(session, &client, open, None).await?;
        Ok(services.iter().map(|service| service.name.clone()).collect())
    }

    /// `next` is the service that waits for these.
    async fn await_all(
        &self,
        session: &Session,
        client: &Client,
        accepted: Vec<Accepted<'_>>,
        next: Option<&Service>,
    ) -> Outcome {
        let mut watches = Vec::new();
        for Accepted { service, watch, starts, .. } in accepted {
            let needs_health =
                next.is_some_and(|next| next.needs.get(&service.name) == Some(&true));
            if self.until == Until::Started && !needs_health {
                Box::pin(starts.wait(session, client, watch)).await?;
            } else {
                watches.push(watch);
            }
        }
        Box::pin(wait(client, watches, session)).await
    }

    /// The names of the services that it acts on.
    pub async fn affected(
        &self,
        client: &Client,
        target: &Target,
        app: &AppRecord,
    ) -> Outcome<Vec<String>> {
        Ok(self
            .select(client, target, app)
            .await?
            .into_iter()
            .map(|service| service.name)
            .collect())
    }

    /// The services to act on, in order. A start includes those that the named ones depend on.
    async fn select(
        &self,
        client: &Client,
        target: &Target,
        app: &AppRecord,
    ) -> Outcome<Vec<Service>> {
        let operation = self.operation;
        let call = Call::get(format!("{}/document", target.path()));
        let document = Document::of(&client.call(target.whose.say(call)).await?.body);

        let mut all = Vec::new();
        for member in app.workloads() {
            all.push(Service {
                name: member.service.clone(),
                workload: member.name.clone(),
                is_missing: member.is_missing(),
                needs: needs(&document, &member.service),
            });
        }
        let absent =
            |what: &str| Failure::new(Exit::NotFound, format!("app {} {what}", target.name));
        if all.is_empty() {
            return Err(absent("has no services").hint("`palisade up` deploys them"));
        }

        let mut chosen = BTreeSet::new();
        for name in &self.services {
            let Some(service) = all.iter().find(|service| service.name == *name) else {
                let names =
                    Vec::from_iter(all.iter().map(|service| service.name.as_str())).join(", ");
                return Err(absent(&format!("has no long-running service {name:?}"))
                    .hint(format!("choose from: {names}")));
            };
            chosen.insert(name.clone());
            if operation == Operation::Start {
                chosen.extend(service.needs.keys().cloned());
            }
        }
        all.retain(|service| chosen.is_empty() || chosen.contains(&service.name));

        // A service needs more than any service that it needs.
        all.sort_by_key(|service| service.needs.len());
        if operation == Operation::Stop {
            all.retain(|service| !service.is_missing);
            all.reverse();
        }
        match all.iter().find(|service| service.is_missing) {
            Some(service) => Err(absent(&format!("has not deployed its service {}", service.name))
                .hint("`palisade up` deploys it")),
            None => Ok(all),
        }
    }
}

/// What a service waits for, directly or not, and whether that must be healthy. `after` is that of the app's document.
pub(super) fn needs(document: &Document, service: &str) -> BTreeMap<String, bool> {
    let (mut found, mut next) = (BTreeMap::new(), vec![service]);
    while let Some(member) = next.pop() {
        for (other, condition) in document.after.get(member).into_iter().flatten() {
            if !found.contains_key(other) {
                next.push(other);
            }
            *found.entry(other.clone()).or_default() |= *condition != Condition::Started;
        }
    }
    found
}

/// The instances whose runs the operation replaces, so that their state is not taken for its result.
async fn replaced(
    client: &Client,
    name: &str,
    whose: &Whose,
    operation: Operation,
) -> Outcome<Vec<Instance>> {
    if operation == Operation::Stop {
        return Ok(Vec::new());
    }

    use InstancePhase::{CrashLoop, Exited, Failed, Stopped};
    let mut replaced = instances(client, name, whose).await?;
    if operation != Operation::Restart {
        replaced.retain(|instance| {
            matches!(instance.status.phase.known(), Some(Failed | CrashLoop | Exited | Stopped))
        });
    }
    Ok(replaced)
}
