//! `palisade start`, `stop` and `restart`.

use std::collections::{BTreeMap, BTreeSet};

use palisade_client::{Answer, BASE, Call, Client, segment};
use serde_json::{Value, json};

use super::{
    Wait, is_for_people, items,
    target::{AppFlags, Target},
};
use crate::{
    Session,
    commands::{
        approval::is_held,
        wait::{Goal, Watch, instances, wait},
    },
    output::{self, Exit, Failure, Outcome, cell, text},
    session::Whose,
};

/// Flags of `start`, `stop` and `restart`.
#[derive(Debug, clap::Args)]
pub struct Power {
    /// Services of the app [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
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
    /// Its method of `workloads`, and its past participle.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Start => ("start", "started"),
            Self::Stop => ("stop", "stopped"),
            Self::Restart => ("restart", "restarted"),
        }
    }

    async fn send(
        self,
        client: &Client,
        workload: &str,
        whose: &Whose,
        dry_run: bool,
    ) -> Outcome<Answer> {
        let call = |operation: Self| {
            let path = format!("{BASE}/workloads/{}/{}", segment(workload), operation.words().0);
            whose.say(Call::post(path)).dry_run(dry_run)
        };
        if self != Self::Stop {
            let answer = client.call(call(self).json(json!({ "revive": true }))).await;
            match answer.map_err(Failure::from) {
                Err(failure) if failure.problems.iter().any(|(at, _)| at == "/revive") => {}
                answer => return answer,
            }
            output::say(format!(
                "warning: the replica is older than 0.4.0, so instances of {workload} that have exited or were stopped one by one may stay down"
            ));
        }
        let answer = client.call(call(self)).await?;
        if self == Self::Restart && !answer.held && Goal::of(&answer.body) == Goal::Stopped {
            return Ok(client.call(call(Self::Start)).await?);
        }
        Ok(answer)
    }
}

/// A workload of the app.
struct Service {
    name: String,
    workload: String,
    /// What it waits for, directly or not, and whether that must be healthy.
    needs: BTreeMap<String, bool>,
}

/// A change that the cluster has accepted.
struct Accepted<'a> {
    service: &'a Service,
    watch: Watch,
    has_health_check: bool,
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
        let (target, client) = (self.app.require(&[])?, session.client()?);
        let app = target.read(&client).await?;
        let services = self.select(&client, (&target, &app), operation).await?;
        let (whose, (method, done)) = (Whose::of(&app), operation.words());
        let waits = !self.wait.no_wait && !self.wait.dry_run;
        let mut open: Vec<Accepted> = Vec::new();
        for service in &services {
            let due = open.extract_if(.., |one| one.precedes(service, operation));
            wait(&client, due.map(|one| one.watch).collect(), session).await?;
            let watch = watch(&client, &service.workload, &whose, operation).await?;
            let answer =
                operation.send(&client, &service.workload, &whose, self.wait.dry_run).await?;
            if is_held(session, &answer)? {
                return Ok(());
            }
            if is_for_people(session) {
                output::data(format!("{method}  workload/{}\n", service.workload).as_bytes())?;
            }
            if waits {
                let has_health_check = answer.body["spec"]["health"].is_object();
                open.push(Accepted { service, watch: watch.of(&answer.body), has_health_check });
            }
        }
        wait(&client, open.into_iter().map(|one| one.watch).collect(), session).await?;
        let has_schedule = items(&app, "members").iter().any(|one| one["kind"] == "schedule");
        if has_schedule && operation == Operation::Stop && self.services.is_empty() {
            output::say("the app's schedules keep running; `palisade down` removes them");
        }
        let names = Vec::from_iter(services.iter().map(|one| one.name.as_str())).join(", ");
        let done = match (self.wait.dry_run, waits) {
            (true, _) => format!("would {method} {names}"),
            (_, true) => format!("{done} {names}"),
            _ => format!("will {method} {names}"),
        };
        super::print_result(session, &target.read(&client).await?, &done)
    }

    /// The services to act on, in order. A start includes those that the named ones depend on.
    async fn select(
        &self,
        client: &Client,
        (target, app): (&Target, &Value),
        operation: Operation,
    ) -> Outcome<Vec<Service>> {
        let call = Call::get(format!("{}/document", target.path()));
        let document = client.call(target.whose.say(call)).await?.body;
        let service = |member: &Value| {
            let name = cell(member, "/service");
            Service {
                needs: needs(&document["after"], &name),
                name,
                workload: cell(member, "/name"),
            }
        };
        let workloads = || items(app, "members").iter().filter(|one| one["kind"] == "workload");
        let mut all: Vec<Service> = workloads().map(service).collect();
        let absent =
            |what: &str| Failure::new(Exit::NotFound, format!("app {} {what}", target.name));
        if all.is_empty() {
            return Err(absent("has no services").hint("`palisade up` deploys them"));
        }
        let mut chosen = BTreeSet::new();
        for name in &self.services {
            let Some(one) = all.iter().find(|one| one.name == *name) else {
                let names = Vec::from_iter(all.iter().map(|one| one.name.as_str())).join(", ");
                return Err(absent(&format!("has no long-running service {name:?}"))
                    .hint(format!("choose from: {names}")));
            };
            chosen.insert(name.clone());
            chosen.extend(one.needs.keys().filter(|_| operation == Operation::Start).cloned());
        }
        all.retain(|one| chosen.is_empty() || chosen.contains(&one.name));
        // A service needs more than any service that it needs.
        all.sort_by_key(|one| one.needs.len());
        let is_missing = |service: &Service| {
            workloads().any(|one| one["name"] == *service.workload && one["state"] == "missing")
        };
        if operation == Operation::Stop {
            all.retain(|one| !is_missing(one));
            all.reverse();
        }
        match all.iter().find(|one| is_missing(one)) {
            Some(one) => Err(absent(&format!("has not deployed its service {}", one.name))
                .hint("`palisade up` deploys it")),
            None => Ok(all),
        }
    }
}

/// See [`Service::needs`]. `after` is that of the app's document.
fn needs(after: &Value, service: &str) -> BTreeMap<String, bool> {
    let (mut found, mut next) = (BTreeMap::new(), vec![service]);
    while let Some(member) = next.pop() {
        for (other, condition) in after[member].as_object().into_iter().flatten() {
            if !found.contains_key(other) {
                next.push(other);
            }
            *found.entry(other.clone()).or_default() |= condition != "started";
        }
    }
    found
}

/// What to wait for. It remembers the runs that the operation replaces, so that their state is not taken for the result.
async fn watch(client: &Client, name: &str, whose: &Whose, operation: Operation) -> Outcome<Watch> {
    if operation == Operation::Stop {
        return Ok(Watch::new(name, Goal::Stopped));
    }
    let mut replaced = instances(client, name, whose).await?;
    replaced.retain(|one| {
        operation == Operation::Restart
            || matches!(
                text(one, "/status/phase"),
                Some("failed" | "crashLoop" | "exited" | "stopped")
            )
    });
    Ok(Watch::restarted(name, &replaced))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use palisade_client::stub::{Stub, client};

    use super::*;

    #[test]
    fn a_replica_that_cannot_revive_still_restarts() {
        let errors = json!([{"pointer": "/revive", "message": "unknown field"}]);
        let refusal = json!({"code": "INVALID_INPUT", "detail": "unknown field", "errors": errors});
        let stub = Stub::new(vec![(400, refusal), (200, json!({"wanted": "up", "count": 1}))]);
        let (client, whose) =
            (client(vec![stub.address()], Duration::from_secs(30)), Whose::default());
        let sent = Operation::Restart.send(&client, "web", &whose, false);
        crate::small_runtime().unwrap().block_on(sent).unwrap();
        let revives = stub.seen().into_iter().map(|one| one.body.contains("revive"));
        assert_eq!(Vec::from_iter(revives), [true, false]);
    }
}
