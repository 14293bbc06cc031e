//! One task for each running container: copies its log, runs its hooks, and records how it ends.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{
    FutureExt,
    future::{Either, select},
};
use palisade_backoff::doubled;
use palisade_runner::SYNC_FAILED;
use tokio::time::timeout;

use super::{
    Inner,
    access::process_of,
    api::{Inspected, State},
    connection::Connection,
    logs::Copier,
    now_ms,
    record::{Entry, Record},
};
use crate::{
    driver::{Cause, Ended, Problem, boot_id_or_empty},
    system::blocking,
};

const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How long the end of a run waits for the removal of its container.
const REMOVE_LIMIT: Duration = Duration::from_secs(10);
/// The engine's event of an out-of-memory kill can come after the exit.
const OOM_EVENT_LIMIT: Duration = Duration::from_millis(300);
/// The exit code that engines give for `SIGKILL`. A program can also exit with it.
const KILLED: i32 = 137;

impl Inner {
    pub(super) async fn supervise(self: Arc<Self>, entry: Arc<Entry>) {
        let Some(container) = entry.get().container else { return };
        let log = Copier::new(&entry, &container);
        let with_engine = Box::pin(self.watch_run(&entry, &container, log.clone()));
        let watch = select(with_engine, Box::pin(self.watch_without_engine(&entry))).map(drop);
        if entry.read(|record| record.post_start.is_empty() && record.pre_stop.is_empty()) {
            return watch.await;
        }

        // The end of the run cancels its hooks.
        let hooks = Box::pin(self.run_hooks(&entry, &log));
        if let Either::Right(((), watch)) = select(watch, hooks).await {
            watch.await;
        }
    }

    /// Returns when the end of the run is on record.
    async fn watch_run(&self, entry: &Entry, container: &str, mut log: Copier) {
        let mut pause = PAUSE_FIRST;
        loop {
            self.connected().await;
            let Ok(engine) = self.engine() else { continue };
            // Boxed, so that a task which only waits does not hold the memory of this step.
            match Box::pin(self.check_running(&engine, entry, container, &mut log)).await {
                Some(false) => return,
                Some(true) => {
                    let (copy, check) =
                        (Box::pin(log.copy(&engine, true)), pin!(entry.check.notified()));
                    if let Either::Right(_) = select(copy, check).await {
                        pause = PAUSE_FIRST;
                        continue;
                    }
                }
                None => {}
            }
            // The log has ended, so the container has probably exited.
            let _ = timeout(pause, entry.check.notified()).await;
            pause = doubled(pause, PAUSE_MAX);
        }
    }

    /// Whether the container still runs; `None` if the engine does not respond (`DOCKER-2`).
    async fn check_running(
        &self,
        engine: &Connection,
        entry: &Entry,
        container: &str,
        log: &mut Copier,
    ) -> Option<bool> {
        let found = engine.inspect(container).await;
        let found = found.inspect_err(|problem| {
            tracing::debug!(container, %problem, "cannot inspect");
            entry.update(|record| record.unconfirmed = Some(problem.clone()));
        });
        let record = entry.get();
        let was_interrupted =
            record.boot_id != boot_id_or_empty() || (record.saw_outage && !engine.keeps_containers);
        let unless_interrupted = |cause| if was_interrupted { Cause::Rebooted } else { cause };
        if let Ok(Some(found)) = &found {
            log.locate(engine, found).await;
        }
        match found.ok()? {
            Some(found) if found.state.is_running() => {
                self.note_running(engine, entry, &found).await;
                return Some(true);
            }
            Some(found) if has_not_started(&record, &found.state) => {
                // As long as it exists, a start that was not confirmed can still take effect. If it has files to keep,
                // the next start adopts such a run, or else a sweep ends it.
                if record.earlier.is_none() {
                    self.discard(engine, container).await.then_some(())?;
                }
                let stored = entry.store(|record| record.container = None).await;
                stored
                    .inspect_err(|problem| tracing::error!(container, %problem, "cannot record"))
                    .ok()?;
            }
            Some(Inspected { state, .. }) => {
                log.copy(engine, false).await;
                if state.exit_code == KILLED && !state.oom_killed && !record.killed {
                    let event = entry.until(|| entry.read(|record| record.oom_kills > 0));
                    let _ = timeout(OOM_EVENT_LIMIT, event).await;
                }
                if self.was_renamed(container) {
                    self.update_names().await;
                }
                self.finish(engine, entry, unless_interrupted(Cause::Exited), Some(&state)).await;
            }
            None => self.finish(engine, entry, unless_interrupted(Cause::Unknown), None).await,
        }
        Some(false)
    }

    /// Records the process, the address and the mounts of a container that has been started.
    pub(super) async fn note_running(&self, engine: &Connection, entry: &Entry, found: &Inspected) {
        let networks = found.network_settings["Networks"].as_object().into_iter().flatten();
        let address =
            networks.filter_map(|(_, one)| one["IPAddress"].as_str()?.parse().ok()).next();
        let (pid, address) = (found.state.pid, address.filter(|_| !engine.is_rootless));
        let joined = entry.read(|record| record.has_joined.then_some(record.address));
        let address = joined.unwrap_or(address);
        let process = process_of(&Record { pid, ..Record::default() }, &found.id);
        let is_first_sight = process.is_some() && entry.read(|record| record.process != process);
        let note = |record: &mut Record| {
            if is_first_sight {
                record.process = process;
            }
            if record.pid == 0 {
                record.started_at_ms = now_ms();
            }
            (record.pid, record.address, record.saw_outage) = (pid, address, false);
            let paused =
                "its container is paused: run `docker unpause` or `podman unpause` on the node";
            record.unconfirmed =
                found.state.is_paused().then(|| Problem::new("CONTAINER_PAUSED", paused));
            let held =
                found.mounts().filter(|mount| record.held_image_paths.contains(&mount.destination));
            record.image_volumes =
                found.volumes().chain(held).map(|mount| mount.destination.clone()).collect();
            record.image_volumes.sort();
            record.image_volumes.dedup();
            record.engine_volumes = Some(found.volumes().map(Into::into).collect());
            record.writable_host_paths.get_or_insert_with(|| found.writable_host_paths());
        };
        let is_new = entry.read(|record| (record.pid, record.address) != (pid, address));
        if is_new {
            super::resolver::add(&Record { pid, address, ..entry.get() }, found).await;
        }
        entry.update(note);
        if (is_new || is_first_sight)
            && let Err(problem) = entry.store(|_| {}).await
        {
            tracing::error!(container = found.id, %problem, "cannot record");
        }
        if let Err(problem) = self.volumes.record(found).await {
            tracing::error!(container = found.id, %problem, "cannot record");
        }
    }

    /// Records the end of a run and removes its container, unless the next run is to have it.
    pub(super) async fn finish(
        &self,
        engine: &Connection,
        entry: &Entry,
        cause: Cause,
        state: Option<&State>,
    ) {
        let synced = self.sync_task(entry).await;
        let _writing = entry.exclusively().await;
        let record = entry.get();
        let end = end(&record, cause, state).after_sync(synced);
        let is_scratch =
            record.task.is_some() && end.is_success() && record.stop_asked_ms.is_none();
        // A container that has never run has no files of its own.
        let has_files = state.is_some() || record.earlier.is_some();
        let kept = record.kept.clone().filter(|_| has_files && !is_scratch);
        let end = Some(end);
        let note = |record: &mut Record| (record.end, record.kept) = (end.clone(), kept.clone());
        match entry.write(note).await {
            Ok(()) if kept.is_some() => {}
            Ok(()) => {
                _ = self.discard(engine, record.container.as_deref().unwrap_or_default()).await
            }
            Err(problem) => {
                tracing::error!(instance = record.id, %problem, "cannot record the end")
            }
        }
        super::subpaths::release(&self.context.dir, &record.id).await;
        entry.update(note);
    }

    /// `JOB-10`: syncs what the container has written, if it is a task.
    async fn sync_task(&self, entry: &Entry) -> Result<(), Problem> {
        let Record { task: Some(task), created_at_ms, .. } = entry.get() else { return Ok(()) };
        let (log, turns) = (entry.log(), self.context.dir.clone());
        let synced = blocking(move || task.sync(&log, created_at_ms, &turns)).await;
        synced.map_err(|error| Problem::new(SYNC_FAILED, error.to_string()))?
    }

    /// Removes a container that is not needed any more, and returns whether it did. If not, a later sweep does it.
    pub(super) async fn discard(&self, engine: &Connection, container: &str) -> bool {
        match timeout(REMOVE_LIMIT, self.remove_container(engine, container)).await {
            Ok(Ok(())) => return true,
            Ok(Err(problem)) => tracing::warn!(container, %problem, "cannot remove"),
            Err(_) => tracing::warn!(container, "the engine is slow to remove a container"),
        }
        false
    }

    /// `DOCKER-4` Removes a container once its volumes are on record.
    pub(super) async fn remove_container(
        &self,
        engine: &Connection,
        container: &str,
    ) -> Result<(), Problem> {
        let Some(found) = engine.inspect(container).await? else { return Ok(()) };
        self.volumes.record(&found).await?;
        for dependent in self.dependents(engine, &found).await? {
            Box::pin(self.remove_container(engine, &dependent)).await?;
        }
        engine.remove(container).await
    }
}

/// Whether a container that does not run has not begun the record's run either.
fn has_not_started(record: &Record, state: &State) -> bool {
    let is_earlier = record.earlier.as_ref().is_some_and(|one| one.started_at == state.started_at);
    record.pid == 0 && (state.was_never_started() || is_earlier)
}

pub(super) fn end(record: &Record, cause: Cause, state: Option<&State>) -> Ended {
    let finished = state.and_then(|state| state.finished_at.parse::<jiff::Timestamp>().ok());
    let at_ms =
        finished.and_then(|at| u64::try_from(at.as_millisecond()).ok()).unwrap_or_else(now_ms);
    // An engine may not clear this flag when it starts a container again.
    let was_set = record.earlier.as_ref().is_some_and(|one| one.oom_killed);
    let is_set = |state: &State| {
        state.oom_killed && (!was_set || (state.exit_code == KILLED && !record.killed))
    };
    let out_of_memory = record.oom_kills > 0 || state.is_some_and(is_set);
    let (code, signal) = match state.map(|state| state.exit_code) {
        Some(KILLED) if record.killed || out_of_memory => (-1, 9),
        code => (code.unwrap_or(-1), 0),
    };
    // A hook also fails when its container exits. Then the container's own exit counts.
    let cause = match &record.hook_failure {
        Some(problem) if signal != 0 && cause == Cause::Exited => {
            Cause::NotStarted(problem.clone())
        }
        _ => cause,
    };
    let ran_ms = at_ms.saturating_sub(record.started_at_ms);
    Ended { run: record.run, cause, code, signal, at_ms, out_of_memory, ran_ms }
}
