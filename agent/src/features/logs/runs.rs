//! Follows the instances of a node, so that the [`Archive`] has their logs and runs.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
};

use palisade_history_wire::logs::{Position, Run, RunEnd};
use palisade_proto::agent::InstanceSpec;

use super::archive::{Archive, Owner};
use crate::{
    driver::{Cause, End, Instance, Problem, Process, SharedDriver},
    engine::{Hook, Launch},
    port::Rt,
    system::{blocking, lock},
};

/// A failure here is logged, and never fails an instance.
#[derive(Clone)]
pub(crate) struct Recorder {
    rt: Rt,
    archive: Archive,
    /// Of the instances in the node's spec.
    owners: Arc<Mutex<BTreeMap<String, Owner>>>,
}

impl Recorder {
    pub(super) fn new(rt: Rt, archive: Archive) -> Self {
        Self { rt, archive, owners: Arc::default() }
    }

    pub(crate) fn follow(&self, instances: &[InstanceSpec]) {
        let mut owners = Owner::of_all(instances);
        // `RUN-3`: a finished task stays in the spec without its settings.
        for (id, owner) in &mut owners {
            owner.is_attached |= self.owner(id).is_some_and(|before| before.is_attached);
            owner.is_attached |=
                lock(&self.archive.entries).get(id).is_some_and(|kept| kept.owner.is_attached);
        }
        *lock(&self.owners) = owners;
    }

    fn owner(&self, id: &str) -> Option<Owner> {
        lock(&self.owners).get(id).cloned()
    }

    /// Starts a run, and notes the end of the run before it and the start of the new one.
    pub(super) async fn start(&self, launch: Launch) -> Result<(), Problem> {
        let (driver, id) = (launch.driver.clone(), launch.start.spec.id.clone());
        let mut position = Position::default();
        if let Some(before) = launch.previous.clone() {
            self.note(&driver, before, None).await;
        }
        if self.archive.dir(&id).is_some() {
            let (archive, log) = (self.archive.clone(), id.clone());
            let end = blocking(move || archive.end(&log)).await.flatten();
            position = end.inspect_err(|error| warn(&id, error)).unwrap_or_default();
        }
        let began_ms = self.rt.wall_ms();
        launch.proceed().await?;
        if let Ok(Some(instance)) = driver.inspect(&id).await {
            self.note(&driver, instance, Some((position, began_ms))).await;
        }
        Ok(())
    }

    /// Removes an instance, and keeps its log.
    pub(super) async fn remove(
        self,
        driver: SharedDriver,
        last: Instance,
        removal: Hook<'_>,
    ) -> Result<(), Problem> {
        let id = last.id.clone();
        self.note(&driver, last, None).await;
        removal.await?;
        let (log, now_ms) = (id.clone(), self.rt.wall_ms());
        if let Err(error) = blocking(move || self.archive.detach(&log, now_ms)).await.flatten() {
            warn(&id, &error);
        }
        Ok(())
    }

    /// Whether an instance's log is not kept yet, or not under its present owner.
    pub(super) fn is_behind(&self, id: &str) -> bool {
        let owner = self.owner(id);
        lock(&self.archive.entries).get(id).is_none_or(|entry| {
            entry.live.is_none() || owner.is_some_and(|owner| owner != *entry.owner)
        })
    }

    /// As [`Recorder::note`], unless the instance runs and is known.
    pub(super) async fn note_end(&self, driver: &SharedDriver, instance: Instance) {
        if matches!(instance.process, Process::Ended(_)) || self.is_behind(&instance.id) {
            self.note(driver, instance, None).await;
        }
    }

    /// Keeps an instance's log, and records its run. `begun` is where and when a new run began, if that is known.
    pub(super) async fn note(
        &self,
        driver: &SharedDriver,
        instance: Instance,
        begun: Option<(Position, u64)>,
    ) {
        let Some(mut run) = run_of(&instance) else { return };
        let (archive, owner, driver) =
            (self.archive.clone(), self.owner(&instance.id), driver.clone());
        let id = instance.id.clone();
        let noted = blocking(move || {
            let id = &instance.id;
            if lock(&archive.entries).get(id).is_some_and(|entry| entry.live.is_some()) {
                archive.link_new_files(id)?;
            } else {
                // A driver need not keep logs.
                let Ok(log) = driver.logs(id, 0) else { return Ok(()) };
                archive.attach(id, log.path())?;
            }
            let end = archive.end(id)?;
            archive.change(id, |record| {
                let first = record.runs.is_empty().then(Position::default);
                if let Some((_, began_ms)) = begun.filter(|_| run.end.is_some()) {
                    run.started_at_ms = run.started_at_ms.max(began_ms);
                }
                let start = begun.map(|(start, _)| start).or(first).unwrap_or(end);
                record.note(run, start, begun.is_some());
                record.owner = owner.unwrap_or_else(|| record.owner.clone());
            })
        });
        if let Err(error) = noted.await.flatten() {
            warn(&id, &error);
        }
    }
}

fn warn(id: &str, error: &io::Error) {
    tracing::warn!(instance = id, %error, "cannot keep the instance's log");
}

fn run_of(instance: &Instance) -> Option<Run> {
    let mut run = Run::default();
    run.number = instance.run;
    match &instance.process {
        Process::Prepared => return None,
        Process::Running { started_at_ms, .. } => run.started_at_ms = *started_at_ms,
        Process::Ended(end) => {
            let was_stopped = instance.stop_asked.is_some();
            let ran_ms = u64::try_from(end.ran_for.as_millis()).unwrap_or(0);
            run.started_at_ms = end.at_ms.saturating_sub(ran_ms);
            let ended = run.end.insert(RunEnd::default());
            (ended.at_ms, ended.how) = (end.at_ms, describe(end, was_stopped));
            ended.out_of_memory = end.out_of_memory;
            ended.failed = end.out_of_memory || !(was_stopped || end.success());
        }
    }
    Some(run)
}

/// The message of a failed start is left out, because it can hold a secret's value (`SEC-12`).
fn describe(end: &End, was_stopped: bool) -> String {
    match &end.cause {
        Cause::NotStarted(problem) => format!("could not be started ({})", problem.code),
        Cause::Rebooted => "ended when its machine or container engine restarted".to_owned(),
        Cause::Unknown => "ended, and its exit code is unknown".to_owned(),
        Cause::Exited if end.out_of_memory => "was killed for lack of memory".to_owned(),
        Cause::Exited if was_stopped => "was stopped".to_owned(),
        Cause::Exited if end.signal != 0 => format!("was killed by signal {}", end.signal),
        Cause::Exited => format!("exited with code {}", end.code),
    }
}
