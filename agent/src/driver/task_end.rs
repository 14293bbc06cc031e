//! What a node does between the exit of a job's task and the record of its end.
//!
//! # Invariants
//! - `JOB-10` A task's success is recorded only after its log and the files that it could write are on the disk.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use palisade_runner::SYNC_FAILED;

use super::{Cause, Ended, InstanceDir, Problem, RunConfig, log, segments};
use crate::system::{flush, if_found};

/// What is particular to the run of a job's task.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct TaskConfig {
    /// The volumes and the other paths of the node that it can write.
    pub(crate) writable: Vec<PathBuf>,
    /// How much sooner than a service the kernel kills it for lack of memory.
    pub(crate) oom_score_adj: u16,
    /// It has no retry left.
    pub(crate) is_last_attempt: bool,
}

impl TaskConfig {
    /// `JOB-10`: syncs what has changed since a Unix time. For `turns`, see [`flush::changed_since`].
    pub(crate) fn sync(&self, log: &Path, since_ms: u64, turns: &Path) -> Result<(), Problem> {
        let failed = |path: &Path, error: io::Error| {
            let path = path.display();
            Problem::new(
                SYNC_FAILED,
                format!("it exited, but {path} could not be written to the disk: {error}"),
            )
        };
        log::sync(log).map_err(|error| failed(log, error))?;
        for root in self.writable.iter().chain([&segments::link_of(log)]) {
            flush::changed_since(root, since_ms, turns).map_err(|error| failed(root, error))?;
        }
        Ok(())
    }
}

impl Ended {
    pub(crate) fn is_success(&self) -> bool {
        self.clone().end().success() && !self.out_of_memory
    }

    /// Turns a success into a failure if its files are not on the disk. A failure keeps its own cause.
    pub(crate) fn after_sync(self, synced: Result<(), Problem>) -> Self {
        match synced {
            Err(problem) if self.is_success() => {
                Self { cause: Cause::NotStarted(problem), code: -1, ..self }
            }
            _ => self,
        }
    }
}

impl InstanceDir {
    /// Syncs what the instance has written since a Unix time, if it is a task.
    pub(crate) fn sync_task(&self, config: &RunConfig, since_ms: u64) -> Result<(), Problem> {
        let turns = self.path().parent().unwrap_or(self.path());
        config.task.iter().try_for_each(|task| task.sync(&self.log(), since_ms, turns))
    }

    /// Deletes the working directory and the temporary files of a run that is over.
    pub(crate) fn drop_scratch(&self) -> io::Result<()> {
        [self.work(), self.tmp()]
            .iter()
            .try_for_each(|dir| if_found(fs::remove_dir_all(dir)).map(drop))
    }

    /// Records the end of a run. That of a task first has its files synced, also after a failure, because a retry may
    /// build on them.
    pub(crate) fn finish(&self, config: &RunConfig, ended: Ended) -> io::Result<()> {
        // An unreadable state must not lose the end.
        let state = self.read_state().ok().flatten();
        let state = state.filter(|state| state.run == config.run && state.process.this_boot());
        let Some(state) = state.filter(|_| config.task.is_some()) else {
            return self.write_exit(config, &ended);
        };

        // Before the sync, which might otherwise write them. A run that was stopped may continue.
        if ended.is_success()
            && self.stop_of(config.run).is_none()
            && let Err(error) = self.drop_scratch()
        {
            eprintln!("shim: cannot delete the scratch files: {error}");
        }
        if config.runner.is_some() {
            // A runner that was killed has ends that it has not synced.
            self.commit_pending(|| self.sync_task(config, state.started_at_ms))?;
            return self.write_exit(config, &ended);
        }
        self.write_exit(config, &ended.after_sync(self.sync_task(config, state.started_at_ms)))
    }
}
