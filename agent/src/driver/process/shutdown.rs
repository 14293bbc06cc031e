//! Stops all processes of a node whose machine is shutting down. Its agent has already exited.
//!
//! # Invariants
//! - `AGENT-5` A run that a shutdown stops counts as interrupted by a reboot, whatever its exit status.
#![allow(clippy::disallowed_methods, reason = "this is a process of its own, never simulated")]

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use palisade_node_config::instance::instance_of;

use super::{Inner, ProcessDriver, lifecycle::signal_all};
use crate::driver::{Instance, Problem, Process, files::StopMark, prepare::io_problem};

const POLL_EVERY: Duration = Duration::from_millis(50);
/// How long a process that survives SIGKILL delays the shutdown.
const KILL_LIMIT: Duration = Duration::from_secs(10);

impl ProcessDriver {
    /// Gives each task its stop signal and grace period, and blocks until all have ended. Sidecars stop after their main
    /// task. One task's problem does not affect the others, and is returned under its id.
    pub(crate) fn shut_down(&self) -> Result<BTreeMap<String, Problem>, Problem> {
        let inner = &self.inner;
        let mut problems = BTreeMap::new();
        for id in inner.unreadable()? {
            problems.insert(id, Problem::new("STATE_DAMAGED", "its files cannot be read"));
        }

        let mut signalled_at: BTreeMap<String, Instant> = BTreeMap::new();
        let mut abandoned: BTreeSet<String> = BTreeSet::new();
        loop {
            let mut running = inner.list(false)?;
            running.retain(|task| {
                matches!(task.process, Process::Running { .. }) && !abandoned.contains(&task.id)
            });
            if running.is_empty() {
                return Ok(problems);
            }

            for task in &running {
                let main = instance_of(&task.id);
                if main != task.id && running.iter().any(|other| other.id == main) {
                    continue;
                }

                let grace = task.stop_asked.map_or(task.stop_grace, |stop| stop.grace);
                let outcome = match signalled_at.get(&task.id).map(Instant::elapsed) {
                    None => {
                        let outcome = inner.interrupt(task);
                        signalled_at.insert(task.id.clone(), Instant::now());
                        outcome
                    }
                    Some(waited) if waited < grace => Ok(()),
                    Some(waited) if waited < grace + KILL_LIMIT => inner.kill(&task.id),
                    Some(_) => {
                        abandoned.insert(task.id.clone());
                        Err(Problem::new("STILL_RUNNING", "it is still running after SIGKILL"))
                    }
                };
                if let Err(problem) = outcome {
                    problems.entry(task.id.clone()).or_insert(problem);
                }
            }
            std::thread::sleep(POLL_EVERY);
        }
    }
}

impl Inner {
    /// Records the shutdown, and sends the stop signal. A run that is already ending keeps its own reason.
    fn interrupt(&self, task: &Instance) -> Result<(), Problem> {
        let Some((config, state)) = self.started(&task.id)? else { return Ok(()) };
        if task.stop_asked.is_some() || !state.process.alive() {
            return Ok(());
        }

        let mark = StopMark { run: state.run, grace_ms: config.stop_grace_ms, is_shutdown: true };
        let recorded = self.dir(&task.id)?.write_stop(&config, &mark);
        // A full disk must not cost the program its signal.
        signal_all(&state, config.stop_signal.signal())?;
        recorded.map_err(|error| io_problem("cannot record the stop", &error))
    }
}
