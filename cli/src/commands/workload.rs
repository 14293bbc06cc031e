//! `palisade workload`.

pub(super) mod apply;
mod deploy;
pub(super) mod diff;
mod dry_run;
mod versions;

use clap::Subcommand;
use jiff::Timestamp;
use palisade_client::{BASE, Call, Client, segment, typed};
use palisade_contract::node::InstancePhase;
use palisade_workloads::api::{self, WorkloadResponse};
use serde_json::{Value, json};

use self::{apply::Apply, deploy::Deploy, diff::Diff};
use super::{
    approval::is_held,
    instance::Instances,
    logs::{self, LogFlags, search},
    node::print_change,
    responses::{self, Instance, instances, workload, workload_change},
    wait::{Goal, Watch, wait},
};
use crate::{
    Session,
    output::{
        self, Cell, Column, Format, Outcome, Table, View, cell, computed, number, shown, text, word,
    },
    session::{Narrow, Read, Whose},
    watch::WatchFlag,
};

/// Flags of `workload`.
#[derive(Debug, clap::Args)]
pub struct Workload {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create or update workloads from spec files
    Apply(Apply),
    /// Prepare a new version on its nodes, wait for approval if required, then apply it
    Deploy(Deploy),
    /// Show what applying specs would change, and the effect on instances
    Diff(Diff),
    /// List workloads
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        whose: Whose,
        #[command(flatten)]
        read: Read,
        #[command(flatten)]
        narrow: Narrow,
        #[command(flatten)]
        flag: WatchFlag,
    },
    /// Show a workload and its instances
    #[command(visible_alias = "get")]
    Show {
        /// Name or ID
        workload: String,
        #[command(flatten)]
        whose: Whose,
        #[command(flatten)]
        read: Read,
    },
    /// Print the logs of a workload's instances
    #[command(visible_alias = "log")]
    Logs {
        /// Name or ID
        workload: String,
        /// Only this instance
        #[arg(long, value_name = "NAME")]
        instance: Option<String>,
        #[command(flatten)]
        whose: Whose,
        #[command(flatten)]
        flags: LogFlags,
    },
    /// Change the number of instances
    Scale {
        /// Name or ID
        workload: String,
        /// Number of instances
        count: u64,
        #[command(flatten)]
        change: Change,
    },
    /// Start stopped workloads
    Start(Action),
    /// Stop all instances and keep the workload
    Stop(Action),
    /// Restart the instances in place, a few at a time
    Restart(Action),
    /// List the versions of a workload, their changes and their rollouts
    #[command(name = "versions", alias = "history")]
    History {
        /// Name or ID
        workload: String,
        #[command(flatten)]
        whose: Whose,
    },
    /// Roll out an earlier version again
    Rollback {
        /// Name or ID
        workload: String,
        /// The version [default: the latest different one whose rollout did not fail]
        #[arg(long, value_name = "VERSION")]
        to: Option<u64>,
        #[command(flatten)]
        change: Change,
    },
    /// Pause the rollout in progress
    Pause(Action),
    /// Continue a paused rollout, or try a halted one again
    Resume(Action),
    /// Accept the canaries and replace the old instances
    Promote(Action),
    /// Stop all instances and remove the workload
    #[command(visible_aliases = ["remove", "delete"])]
    Rm(Action),
}

#[derive(Clone, Debug, clap::Args)]
struct Change {
    #[command(flatten)]
    whose: Whose,
    /// Do not wait for the change to complete
    #[arg(long)]
    no_wait: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
struct Action {
    /// Names or IDs
    #[arg(required = true, value_name = "WORKLOAD")]
    workloads: Vec<String>,
    #[command(flatten)]
    change: Change,
}

impl Workload {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        match self.verb {
            Verb::Apply(apply) => apply.run(session).await,
            Verb::Deploy(deploy) => deploy.run(session).await,
            Verb::Diff(diff) => diff.run(session).await,
            Verb::Ls { whose, read, narrow, flag } => {
                let call = whose.say(read.get(format!("{BASE}/workloads")));
                flag.list_by_name::<Workloads>(session, &narrow, call).await
            }
            Verb::Show { workload, whose, read } => show(session, &workload, &whose, &read).await,
            Verb::Logs { workload, instance, whose, flags } => {
                logs(session, (&workload, &whose), instance.as_deref(), &flags).await
            }
            Verb::Scale { workload, count, change } => {
                let call = Call::post(format!("{}/scale", path(&workload)))
                    .json(json!({ "count": count }));
                let client = session.client()?;
                change.make(session, &client, &workload, call, Operation::Scale(count)).await
            }
            Verb::Start(action) => action.each(session, "start", Operation::Start).await,
            Verb::Stop(action) => action.each(session, "stop", Operation::Stop).await,
            Verb::Restart(action) => action.each(session, "restart", Operation::Restart).await,
            Verb::History { workload, whose } => versions::list(session, &workload, &whose).await,
            Verb::Rollback { workload, to, change } => {
                let call =
                    Call::post(format!("{}/rollback", path(&workload))).json(json!({ "to": to }));
                change.make(session, &session.client()?, &workload, call, Operation::Rollback).await
            }
            Verb::Pause(action) => action.each(session, "pause", Operation::Pause).await,
            Verb::Resume(action) => action.each(session, "resume", Operation::Resume).await,
            Verb::Promote(action) => action.each(session, "promote", Operation::Promote).await,
            Verb::Rm(action) => action.each(session, "", Operation::Remove).await,
        }
    }
}

/// What a command does to a workload.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Scale(u64),
    Start,
    Stop,
    Restart,
    Rollback,
    Pause,
    Resume,
    Promote,
    Remove,
}

impl Operation {
    fn past_tense(self) -> String {
        let words = match self {
            Self::Scale(count) => return format!("scaled to {count}"),
            Self::Start => "started",
            Self::Stop => "stopped",
            Self::Restart => "restarted",
            Self::Rollback => "rolled back",
            Self::Pause => "paused",
            Self::Resume => "resumed",
            Self::Promote => "promoted",
            Self::Remove => "removed",
        };
        words.to_owned()
    }
}

impl Action {
    async fn each(self, session: &Session, action: &str, operation: Operation) -> Outcome {
        let client = session.client()?;
        for given in session.each(&self.workloads) {
            let (whose, workload) = self.change.whose.split(given)?;
            let call = match action {
                "" => Call::delete(path(workload)),
                action => Call::post(format!("{}/{action}", path(workload))),
            };
            Change { whose, ..self.change }
                .make(session, &client, workload, call, operation)
                .await?;
        }
        Ok(())
    }
}

impl Change {
    async fn make(
        &self,
        session: &Session,
        client: &Client,
        name: &str,
        call: Call,
        operation: Operation,
    ) -> Outcome {
        use Operation::{Pause, Promote, Remove, Restart, Resume, Rollback, Start, Stop};
        let mut done = match operation {
            Start if self.no_wait => "will start".to_owned(),
            Stop if self.no_wait => "will stop".to_owned(),
            Restart if self.no_wait => "will restart".to_owned(),
            _ => operation.past_tense(),
        };
        let removing = operation == Remove;
        let waiting = !self.dry_run && !self.no_wait && operation != Pause;
        let before = match operation {
            Start if waiting => instances(client, name, &self.whose).await?,
            _ => vec![],
        };
        let call = self.whose.say(call);
        let answer = client.call(call.dry_run(self.dry_run)).await?;
        if is_held(session, &answer, self.no_wait).await? {
            if removing && waiting {
                let watch = Watch::new(name, Goal::Gone).among(Whose::of(&answer.body));
                crate::committed::waited(Box::pin(wait(client, vec![watch], session)).await)?;
            }
            return Ok(());
        }
        let change = workload_change(answer.body)?;
        let mut record = change.body.clone();
        if operation == Restart && Goal::of(&change.workload) == Goal::Stopped {
            output::say(crate::hints::scoped(&format!(
                "the workload is stopped; start it with `palisade workload start {name}`"
            )));
            return print_change::<Workloads>(
                session,
                &record,
                name,
                "stays stopped",
                self.dry_run,
            );
        }
        if waiting {
            let settle = async {
                let watch = match Goal::of(&change.workload) {
                    _ if removing => Watch::new(name, Goal::Gone),
                    Goal::Healthy if operation == Restart => Watch::new(name, Goal::Restarted),
                    goal if matches!(operation, Rollback | Resume | Promote) => {
                        Watch::new(name, goal).of_version(change.workload.version)
                    }
                    goal => Watch::new(name, goal),
                };
                wait(client, vec![watch.of(&change)], session).await?;
                let now = match operation {
                    Restart | Start => instances(client, name, &self.whose).await?,
                    _ => vec![],
                };
                check_not_all_stopped(name, &now)?;
                if operation == Start && has_not_run(&before, &now) {
                    output::say(crate::hints::scoped(&format!(
                        "to run it again: `palisade workload restart {name}`"
                    )));
                    "has already finished".clone_into(&mut done);
                }
                let as_record = matches!(session.format(), Format::Json | Format::Yaml);
                if !removing && as_record {
                    record = workload(client, name, &self.whose).await?.body;
                }
                Ok(())
            };
            crate::committed::waited(Box::pin(settle).await)?;
        }
        print_change::<Workloads>(session, &record, name, &done, self.dry_run)
    }
}

/// Starting or restarting a workload does not undo `instance stop`, so it may leave nothing running.
fn check_not_all_stopped(name: &str, instances: &[Instance]) -> Outcome {
    let is_stopped = |one: &Instance| one.status.code == "INSTANCE_STOPPED";
    if instances.is_empty() || !instances.iter().all(is_stopped) {
        return Ok(());
    }
    let detail =
        format!("nothing of {name} runs, because `palisade instance stop` stopped each instance");
    Err(output::Failure::new(output::Exit::Error, detail)
        .hint(format!("run `palisade instance start --workload {name}`")))
}

/// Whether all instances have exited, and none has run since `before`.
fn has_not_run(before: &[Instance], now: &[Instance]) -> bool {
    let ends =
        |all: &[Instance]| Vec::from_iter(all.iter().map(|one| one.status.last_exit.clone()));
    now.iter().all(|one| one.status.phase == InstancePhase::Exited) && ends(before) == ends(now)
}

fn path(workload: &str) -> String {
    format!("{BASE}/workloads/{}", segment(workload))
}

async fn show(session: &Session, name: &str, whose: &Whose, read: &Read) -> Outcome {
    let client = session.client()?;
    let answer = client.call(whose.say(read.get(path(name)))).await?;
    read.tell(&answer);
    let record = answer.body;
    if !matches!(session.format(), Format::Table | Format::Wide) {
        return output::print_one::<Workloads>(session.format(), &record);
    }
    let call = read.get(format!("{BASE}/instances")).query("workload", name);
    let instances = output::by_name(client.list(whose.say(call)).await?);
    let wide = session.format() == Format::Wide;
    output::data(page(&typed::read(api::GET_WORKLOAD, record)?, &instances, wide)?.as_bytes())
}

fn is_in_app(record: &Value) -> bool {
    record["spec"]["app"].is_object() || record["deploy"].is_number()
}

/// The number that people see for a workload or an instance. In an app, it is that of its deploy.
pub(super) fn shown_version(record: &Value) -> String {
    cell(record, if is_in_app(record) { "/deploy" } else { "/version" })
}

/// The labels and values at the top of a workload's page.
fn facts(workload: &WorkloadResponse) -> Vec<(&'static str, String)> {
    let status = &workload.status;
    let is_in_app = workload.spec.app.is_some() || workload.origin.deploy.is_some();
    let version = match workload.origin.deploy {
        Some(deploy) => ("Deploy", deploy.to_string()),
        None if is_in_app => ("Deploy", "-".to_owned()),
        None => ("Version", workload.version.to_string()),
    };
    let mut facts = vec![
        ("Name", shown(&workload.name)),
        ("Id", workload.id.to_string()),
        ("Status", word(&status.condition())),
        ("Message", shown(&status.message)),
        ("Healthy", format!("{}/{}", status.healthy, workload.count)),
        version,
        ("Wanted", word(&workload.wanted)),
        ("Pool", shown(&workload.pool)),
        ("Created", shown(&workload.created_at)),
        ("Updated", shown(&workload.updated_at)),
    ];
    if !workload.tenant.is_empty() && crate::tenant::is_foreign(&workload.tenant) {
        facts.push(("Tenant", shown(&workload.tenant)));
    }
    for route in &workload.routes {
        let problem = if route.problem.is_empty() {
            String::new()
        } else {
            format!(" ({})", shown(&route.problem))
        };
        facts.push(("Route", shown(&route.url) + &problem));
    }
    if let Some((scaler, spec)) = workload.autoscale.as_ref().zip(workload.spec.autoscale.as_ref())
    {
        facts.push((
            "Autoscale",
            format!("{} to {} instances: {}", spec.min, spec.max, shown(&scaler.message)),
        ));
        if let Some(change) = &scaler.last_change {
            let at = scaler.last_change_at.as_deref().unwrap_or("-");
            facts.push(("", format!("{at} {}", shown(change))));
        }
    }
    if let Some(rollout) = &status.rollout {
        let which =
            if is_in_app { String::new() } else { format!(" (version {})", rollout.version) };
        facts.push(("Rollout", word(&rollout.state) + &which));
        if let Some(revert) = &rollout.revert {
            let which =
                if is_in_app { String::new() } else { format!("version {}: ", revert.from) };
            facts.push(("Reverted", which + &output::on_one_line(revert.halt.reason.clone())));
        }
    }
    facts
}

/// One workload as a page: its state, its spec, its instances.
fn page(workload: &responses::Workload, instances: &[Value], wide: bool) -> Outcome<String> {
    let mut page = String::new();
    for (label, value) in facts(workload) {
        page.push_str(&format!("{label:<9} {value}\n"));
    }
    if !workload.status.misfits.is_empty() {
        page.push_str("\nPlacement failures:\n");
    }
    for misfit in &workload.status.misfits {
        page.push_str(&format!("  {}: {}\n", shown(&misfit.node), shown(&misfit.reason)));
    }
    page.push_str("\nSpec:\n");
    for line in output::render_value(Format::Yaml, &workload.body["spec"])?.lines() {
        page.push_str(&format!("  {line}\n"));
    }
    if !instances.is_empty() {
        page.push('\n');
        page.push_str(&Instances::table(instances, wide).render());
    }
    Ok(page)
}

async fn logs(
    session: &Session,
    (workload, whose): (&str, &Whose),
    instance: Option<&str>,
    flags: &LogFlags,
) -> Outcome {
    let client = session.client()?;
    let workloads = vec![workload.to_owned()];
    let target = search::Target { workloads, app: None, instance, whose: whose.clone() };
    if flags.is_search() {
        return search::print(session, &client, &target, flags).await;
    }
    let instances = match instances(&client, workload, whose).await {
        Ok(found) => found,
        Err(failure) => return search::of_removed(session, &target, flags, failure).await,
    };
    let Some(wanted) = instance else {
        let workload = responses::workload(&client, workload, whose).await?;
        return logs::of_workloads(&client, &[(workload, instances)], flags).await;
    };
    let is_wanted = |one: &&Instance| one.name == wanted || one.id.as_str() == wanted;
    let Some(found) = instances.iter().find(is_wanted) else {
        let detail = format!("workload {workload:?} has no instance {wanted:?}");
        let unknown = output::Failure::new(output::Exit::NotFound, detail)
            .hint(format!("`palisade instance ls --workload {workload}` lists them"));
        return search::of_removed(session, &target, flags, unknown).await;
    };
    logs::of_instance(&client, found, flags).await
}

/// How a workload or an instance is. A replica of the last release sends only its phase.
pub(super) fn condition_cell(record: &Value) -> String {
    cell(record, text(record, "/status/condition").map_or("/status/phase", |_| "/status/condition"))
}

/// How workloads are shown.
pub(super) struct Workloads;

impl Workloads {
    fn healthy(workload: &Value) -> String {
        format!("{}/{}", number(workload, "/status/healthy"), cell(workload, "/count"))
    }

    fn table_at(workloads: &[Value], wide: bool, now: Timestamp) -> Table {
        let columns = [
            Column::text("NAME", "/name"),
            computed("STATUS", condition_cell),
            computed("HEALTHY", Self::healthy),
            Column::text("UP-TO-DATE", "/status/upToDate"),
            computed("VERSION", shown_version),
            Column::new("AGE", Cell::Age("/createdAt")),
            Column::text("WANTED", "/wanted").wide(),
            Column::text("POOL", "/pool").wide(),
            Column::text("TENANT", "/tenant").wide(),
            Column::text("ID", "/id").wide(),
            Column::text("MESSAGE", "/status/message").wide(),
        ];
        output::tabulate_at(workloads, wide, now, &columns)
    }
}

impl View for Workloads {
    const KIND: &'static str = "workload";

    fn table(workloads: &[Value], wide: bool) -> Table {
        Self::table_at(workloads, wide, Timestamp::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Value {
        json!({
            "id": "wl_01", "name": "hello", "tenant": "", "pool": "default", "version": 2, "wanted": "up",
            "count": 3, "spec": {"name": "hello", "count": 3, "task": {"command": ["palisade", "hello"]}},
            "createdAt": "2026-01-01T00:00:00.000Z", "updatedAt": "2026-01-01T00:01:00.000Z",
            "status": {"phase": "degraded", "desired": 3, "instances": 3, "healthy": 2, "upToDate": 3,
                "message": "1 instance is pending", "misfits": [{"node": "node-1", "reason": "memory: 1 GiB wanted, 0 B free"}]},
            "revision": 12,
        })
    }

    #[test]
    fn workloads_are_a_table() {
        let now = "2026-01-01T00:03:00Z".parse().unwrap();
        let table = Workloads::table_at(&[sample()], true, now).render();
        insta::assert_snapshot!(table, @r"
        NAME   STATUS    HEALTHY  UP-TO-DATE  VERSION  AGE  WANTED  POOL     TENANT  ID     MESSAGE
        hello  degraded  2/3      3           2        3m   up      default  -       wl_01  1 instance is pending
        ");
    }

    #[test]
    fn one_workload_is_a_page() {
        insta::assert_snapshot!(page(&crate::samples::record(sample()), &[], false).unwrap(), @r"
        Name      hello
        Id        wl_01
        Status    degraded
        Message   1 instance is pending
        Healthy   2/3
        Version   2
        Wanted    up
        Pool      default
        Created   2026-01-01T00:00:00.000Z
        Updated   2026-01-01T00:01:00.000Z

        Placement failures:
          node-1: memory: 1 GiB wanted, 0 B free

        Spec:
          count: 3
          name: hello
          task:
            command:
            - palisade
            - hello
        ");
    }
}
