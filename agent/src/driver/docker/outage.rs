//! Stops containers and ends their runs without the engine, once that has been down for [`ENGINE_GRACE_MS`].
//!
//! An outage proves nothing: containers outlive an engine that has live restore, hangs or was killed. So a run ends here
//! only if the kernel shows that its processes are gone (`DOCKER-2`). A sweep removes the container when the engine returns.

use std::time::Duration;

use palisade_node_config::container::ENGINE_GRACE_MS;
use palisade_runner::patience_ms;
use palisade_state::planted;
use tokio::time::{Instant, sleep};

use super::{
    Inner, lock, now_ms,
    record::{Entry, Record},
    subpaths,
    supervise::end,
};
use crate::{
    driver::{Cause, Problem, SignalName, boot_id_or_empty, prepare::io_problem},
    system::{
        containers::{kill_processes, processes_of},
        pid::ProcessId,
    },
};

const GRACE: Duration = Duration::from_millis(ENGINE_GRACE_MS);
const POLL: Duration = Duration::from_secs(1);

impl Inner {
    pub(super) fn note_engine(&self, is_up: bool) {
        let mut since = lock(&self.down_since);
        *since = (!is_up).then(|| since.unwrap_or_else(Instant::now));
    }

    fn is_engine_overdue(&self) -> bool {
        lock(&self.down_since).is_some_and(|since| since.elapsed() >= GRACE)
    }

    /// `JOB-9`: whether a task that has exited still waits for the engine to say how.
    fn awaits_exit_code(&self, record: &Record) -> bool {
        let Some((task, since)) = record.task.as_ref().zip(*lock(&self.down_since)) else {
            return false;
        };
        let down_ms = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
        let ran_ms = now_ms().saturating_sub(record.started_at_ms).saturating_sub(down_ms);
        record.stop_asked_ms.is_none() && down_ms < patience_ms(ran_ms, task.is_last_attempt)
    }

    /// As [`Inner::signal`]. Returns nothing if the signal is still up to the engine.
    pub(super) fn signal_without_engine(
        &self,
        record: &Record,
        signal: SignalName,
    ) -> Option<Result<bool, Problem>> {
        let (process, container) = record.process.as_ref().zip(record.running_container())?;
        if !self.is_engine_overdue() {
            return None;
        }

        let sent = match signal {
            SignalName::Kill => kill_processes(container).map(|()| true),
            _ => process.signal(signal.signal()),
        };
        Some(
            sent.map_err(|error| {
                io_problem("cannot signal the container without its engine", &error)
            }),
        )
    }

    /// Returns when it has recorded the end of the run.
    pub(super) async fn watch_without_engine(&self, entry: &Entry) {
        loop {
            entry.until(|| lock(&self.down_since).is_some()).await;
            sleep(POLL).await;
            let Some(cause) = self.is_engine_overdue().then(|| proven_end(&entry.get())).flatten()
            else {
                continue;
            };

            let record = entry.get();
            if cause == Cause::Unknown && self.awaits_exit_code(&record) {
                continue;
            }
            let ended = end(&record, cause, None);
            subpaths::release(&self.context.dir, &record.id).await;
            match entry.store(|record| _ = record.end.get_or_insert_with(|| ended.clone())).await {
                Ok(()) => return,
                Err(problem) => {
                    tracing::error!(instance = record.id, %problem, "cannot record the end")
                }
            }
        }
    }
}

/// Why a run is over, if the kernel proves that it is.
fn proven_end(record: &Record) -> Option<Cause> {
    let boots = [record.boot_id.clone(), boot_id_or_empty()];
    let has_rebooted = boots[0] != boots[1] && boots.iter().all(|id| !id.is_empty());
    if has_rebooted || planted::named("engine-down-means-stopped") {
        return Some(Cause::Rebooted);
    }

    // An agent that has never seen the process may be unable to, for example from another PID namespace.
    let (process, container) = record.process.as_ref().zip(record.running_container())?;
    // In a PID namespace that it shares, a container's other processes outlive the first.
    if process.alive() || processes_of(container).ok()?.iter().any(ProcessId::alive) {
        return None;
    }
    // If it did not stop with the engine, it has exited since, and only the engine knows how.
    let has_exited = record.outlives_engine || record.stop_asked_ms.is_some();
    Some(if has_exited { Cause::Unknown } else { Cause::Rebooted })
}

#[cfg(test)]
mod tests;
