//! The steps with which a deploy also replaces the app's data.
//!
//! It fills new volumes while the app runs, stops the app, and switches. The deploy's usual steps then start the services
//! in their order. It has no journal, because data never goes back by itself.

use palisade_contract::{Code, Error, Result, node::Wanted};
use palisade_jobs::{Outcome, Step, UnfinishedJob};
use palisade_state::{Tx, View, planted};
use palisade_volumes::snapshots::{
    NewestBackups, Obstacle, Proof, Replacement, Replacing, is_active, set_aside_image_volumes,
};
use palisade_workloads::{
    apps::{self, Current},
    spec::WorkloadSpec,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Snapshot;
use crate::{
    admit::{own_workload, removals},
    project::record::{CURRENT, Record},
    records::{AppRow, Kind},
    steps::{self, Running, command},
};

pub(crate) const FILL: &str = "app.fill";
pub(crate) const SWITCH: &str = "app.switch";
pub(crate) const RESUME: &str = "app.resume";
const POLL_MS: u64 = 200;
const BUSY_POLL_MS: u64 = 1000;
/// How long stopped instances may take to be replaced.
const REPLACEMENT_MS: u64 = 60_000;

/// What a deploy does to the app's data, and how far that has come.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Restore {
    /// The snapshot's id.
    pub snapshot: String,
    /// Its moment, in wall-clock milliseconds.
    pub at_ms: u64,
    pub volumes: Vec<Replacement>,
    /// In place of a snapshot and its volumes. The app then keeps its deploy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backups: Option<NewestBackups>,
    /// Present once the job has claimed the volumes.
    claims: Option<Replacing>,
    /// The names of the workloads that it has stopped.
    stopped: Vec<String>,
    pub has_switched: bool,
}

impl Restore {
    pub(crate) fn of_backups(backups: NewestBackups) -> Self {
        Self { backups: Some(backups), ..Self::default() }
    }

    /// Where its data comes from, for a message.
    fn source(&self) -> String {
        match self.backups {
            Some(_) => "the newest backups".to_owned(),
            None => format!("snapshot {}", self.snapshot),
        }
    }

    /// A restore of data alone leaves a workload as its user has scaled or stopped it.
    pub(crate) fn keep_scale(&self, spec: &mut WorkloadSpec, current: &Current) {
        if self.backups.is_some() {
            spec.count = current.spec.count;
            if self.has_switched {
                let has_run = self.stopped.contains(&spec.name);
                spec.wanted = if has_run { Wanted::Up } else { current.spec.wanted };
            }
        }
    }

    pub fn new(snapshot: &Snapshot, volumes: Vec<Replacement>) -> Self {
        Self { snapshot: snapshot.id.clone(), at_ms: snapshot.at_ms, volumes, ..Self::default() }
    }
}

type Advance = fn(&mut Step<'_>, &mut Tx, &Running, &mut Restore) -> Result<Outcome>;

pub(crate) fn register(jobs: &palisade_jobs::Jobs) {
    let kinds: [(_, Advance); 3] = [(FILL, fill), (SWITCH, stop_and_switch), (RESUME, resume)];
    for (kind, advance) in kinds {
        jobs.register(kind, move |step: &mut Step<'_>, tx: &mut Tx| {
            let mut running = Running::of(step, tx)?;
            let before = running
                .deploy
                .restore
                .clone()
                .ok_or_else(|| Error::internal("the deploy restores nothing"))?;
            let mut restore = before.clone();
            let outcome = advance(step, tx, &running, &mut restore)?;
            if restore != before {
                running.deploy.restore = Some(restore);
                running.save(tx)?;
            }
            Ok(outcome)
        });
    }
}

fn fill(step: &mut Step<'_>, tx: &mut Tx, _: &Running, restore: &mut Restore) -> Result<Outcome> {
    if let Some(claims) = &restore.claims {
        return claims.fill(step, tx);
    } else if step.cancelling {
        return Ok(Outcome::Cancelled);
    }

    match tx.attempt(|tx| {
        let job = &step.reference.job;
        match &restore.backups {
            Some(backups) => Replacing::begin_from_backups(step.cx, tx, job, step.tenant, backups),
            None => Replacing::begin(step.cx, tx, job, step.tenant, &restore.volumes),
        }
    }) {
        Err(error) if error.code == Code::Conflict => {
            step.say(format!("waiting, because {}", error.detail));
            step.poll_within(BUSY_POLL_MS);
            Ok(Outcome::Waiting)
        }
        claims => restore.claims.insert(claims?).fill(step, tx),
    }
}

/// The workloads that an app has now.
pub(crate) fn workloads(tx: &mut Tx, app: &AppRow) -> Result<Vec<Current>> {
    let mut all = Vec::new();
    for member in app.members.iter().filter(|member| member.kind == Kind::Workload) {
        all.extend(own_workload(tx, &app.tenant, &app.name, &member.name)?);
    }
    Ok(all)
}

/// The memo of the step that switches.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Wait {
    /// Logical milliseconds.
    until_ms: u64,
    /// The index of the view at which the wait began. Only a later one shows what that transaction wrote.
    index: u64,
}

fn stop_and_switch(
    step: &mut Step<'_>,
    tx: &mut Tx,
    running: &Running,
    restore: &mut Restore,
) -> Result<Outcome> {
    if step.cancelling && !restore.has_switched {
        return Ok(Outcome::Cancelled);
    }
    let (all, index) = (workloads(tx, &running.app)?, tx.view().applied().index);
    step.poll_within(POLL_MS);
    let Some(wait) = step.memo::<Wait>()? else {
        // What the switch would refuse is refused while the app still runs.
        apply_stopped(step, &mut Tx::new(tx.view().clone()), running)?;
        let drain_ms = all.iter().map(|workload| workload.spec.stop_delay_ms()).max();
        let stops_ms = all.iter().map(steps::gone_within_ms).chain(drain_ms);
        let stop_ms = stops_ms.fold(REPLACEMENT_MS, u64::saturating_add);
        step.remember(&Wait { until_ms: step.now_ms.saturating_add(stop_ms), index })?;
        return stop(step, tx, running, restore).map(|()| Outcome::Waiting);
    };
    if wait.index >= index {
        return Ok(Outcome::Waiting);
    }

    let awaited = if restore.has_switched {
        let Some(name) = outdated_instance(tx.view(), &all)? else {
            step.say(format!("the volumes have the data of {}", restore.source()));
            return Ok(Outcome::Done);
        };
        format!("{name} is not replaced")
    } else {
        match restore.claims.clone().unwrap_or_default().prove(step, tx, &all)? {
            Ok(proof) => {
                abort_runs(step, tx, &running.app)?;
                switch(step, tx, running, restore, proof)?;
                step.remember(&Wait { until_ms: step.now_ms + REPLACEMENT_MS, index })?;
                return Ok(Outcome::Waiting);
            }
            Err(Obstacle::LostNode { node, instance }) => {
                let instance = instance.as_deref().unwrap_or("the app");
                return Ok(Outcome::Failed(format!(
                    "node {node} was lost before {instance} got its restored data; run the command again"
                )));
            }
            Err(obstacle) => {
                stop(step, tx, running, restore)?;
                obstacle.to_string()
            }
        }
    };

    if step.is_due(wait.until_ms) {
        return Ok(Outcome::Failed(awaited));
    }
    step.say(format!("{awaited} yet"));
    Ok(Outcome::Waiting)
}

/// The name of an instance that would still start with the spec or the data from before the switch.
fn outdated_instance(view: &View, all: &[Current]) -> Result<Option<String>> {
    for workload in all.iter().filter(|workload| !workload.is_removing) {
        if let Some(name) = workload.outdated_instance(view)? {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// Ends an app's commands and scheduled runs. They belong to the deploy that the app is leaving.
fn abort_runs(step: &Step<'_>, tx: &mut Tx, app: &AppRow) -> Result<()> {
    for job in UnfinishedJob::all(tx, Some(&app.tenant))? {
        let pointer = match job.template.as_str() {
            command::TEMPLATE => "/app",
            "schedule" => "/steps/0/app/name",
            _ => continue,
        };
        if job.data(tx.view())?.pointer(pointer).and_then(Value::as_str) == Some(&app.name) {
            job.abort(tx, step.created_by)?;
        }
    }
    Ok(())
}

/// Stops the workloads that no active one depends on. Each call therefore stops the next layer of the app.
fn stop(step: &Step<'_>, tx: &mut Tx, running: &Running, restore: &mut Restore) -> Result<()> {
    abort_runs(step, tx, &running.app)?;

    // An open request may need any of the app's services, so none stops before all requests have ended.
    let all = workloads(tx, &running.app)?;
    let mut is_drained = true;
    for workload in &all {
        is_drained &= workload.interrupt_requests(step.cx, tx)?;
    }
    if !is_drained {
        return Ok(());
    }

    let mut active = Vec::new();
    for workload in all {
        if is_active(tx.view(), &workload)? {
            let service =
                workload.spec.app.as_ref().map(|own| own.service.clone()).unwrap_or_default();
            active.push((service, workload));
        }
    }

    let document = running.document(tx)?;
    for (service, workload) in &active {
        let is_needed =
            active.iter().any(|(other, _)| document.ancestors(other).contains(service.as_str()));
        if !is_needed && workload.spec.wanted == Wanted::Up && !workload.is_removing {
            workload.set_wanted(step.cx, tx, Wanted::Offline, step.created_by)?;
            restore.stopped.push(workload.spec.name.clone());
        }
    }
    Ok(())
}

/// `UNDO-2`
fn switch(
    step: &mut Step<'_>,
    tx: &mut Tx,
    running: &Running,
    restore: &mut Restore,
    proof: Proof,
) -> Result<()> {
    let Running { app, deploy } = running;
    let ran = Snapshot::of_app(step.cx, tx, app, Some(deploy.version))?;
    let mut parts = restore.claims.take().unwrap_or_default().switch(step, tx, &proof)?;
    let staying = running.resolver(&running.document(tx)?).all()?.members();
    for (member, _) in removals(tx, app, &staying)? {
        parts.extend(set_aside_image_volumes(step.cx, tx, &app.tenant, &member.name, &proof)?);
    }
    let parts = crate::clones::refresh::discard(step.cx, tx, app, deploy.version, parts)?;
    if let Some(way_back) = (Snapshot { parts, ..ran }).keep_as_replaced(step, tx, app)? {
        step.output("note", format!("the data until now is kept; {way_back}"));
    }

    if !planted::named("restore-keeps-specs") {
        apply_stopped(step, tx, running)?;
    }
    Record::read(tx, app, deploy.version)?.write(tx, app, CURRENT)?;
    restore.has_switched = true;
    let event = json!({ "app": app.name, "snapshot": restore.snapshot, "version": deploy.version });
    tx.publish("app.restored", &app.tenant, format!("app/{}", app.name), &event);
    Ok(())
}

/// Gives the app the schedules of the deploy, and its workloads their specs. Those stay stopped, and others are removed.
fn apply_stopped(step: &Step<'_>, tx: &mut Tx, running: &Running) -> Result<()> {
    let (app, document) = (&running.app, running.document(tx)?);
    let mut resolved = running.resolver(&document).all()?;
    for workload in
        removals(tx, app, &resolved.members())?.into_iter().filter_map(|(_, workload)| workload)
    {
        steps::begin_removal(step, tx, running, &workload)?;
        apps::release_routes(step.cx, tx, &workload, |_| true)?;
    }

    let mut staying = Vec::new();
    for item in &mut resolved.workloads {
        let found = own_workload(tx, &app.tenant, &app.name, &item.member.name)?;
        let Some(workload) = found.filter(|workload| !workload.is_removing) else { continue };
        let kept = &item.spec.spec.routes;
        apps::release_routes(step.cx, tx, &workload, |old| {
            kept.iter().all(|new| new.address() != old.address())
        })?;
        staying.push((item, workload));
    }
    for (item, workload) in staying {
        item.spec.spec.wanted = Wanted::Offline;
        steps::write_workload(step, tx, running, item, Some(&workload))?;
    }

    for workload in workloads(tx, app)? {
        workload.forget_fallback(tx)?;
    }
    steps::set_schedules(step, tx, running, resolved)
}

/// `UNDO-3`: the last step, which runs however the others have ended.
fn resume(
    step: &mut Step<'_>,
    tx: &mut Tx,
    running: &Running,
    restore: &mut Restore,
) -> Result<Outcome> {
    if let Some(claims) = restore.claims.take() {
        claims.release(tx, &step.reference.job)?;
    }

    let (stopped, document) = (std::mem::take(&mut restore.stopped), running.document(tx)?);
    let mut wanted = running.resolver(&document).all()?.workloads;
    // `CLONE-3`: nothing starts on new data that the clone's steps have failed to prepare.
    wanted.retain(|_| !running.app.awaits_steps());
    for workload in workloads(tx, &running.app)? {
        let name = &workload.spec.name;
        let should_run = !restore.has_switched
            || restore.backups.is_some()
            || wanted
                .iter()
                .any(|item| item.member.name == *name && item.spec.spec.wanted == Wanted::Up);
        if stopped.contains(name) && should_run && !planted::named("restore-leaves-stopped") {
            workload.set_wanted(step.cx, tx, Wanted::Up, step.created_by)?;
        }
        workload.resume_requests(step.cx, tx)?;
    }

    step.output(
        "services",
        vec![match restore.has_switched {
            true if restore.backups.is_some() => {
                format!("the app has the data of {}", restore.source())
            }
            true => format!("the app has the deploy and the data of snapshot {}", restore.snapshot),
            false => "the app's deploy and data have not changed".to_owned(),
        }],
    );
    Ok(Outcome::Done)
}
