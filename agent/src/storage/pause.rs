//! Pauses instances for a moment, with `SIGSTOP`. The cgroup freezer would make the engine refuse `exec`, and so fail
//! health checks.

use std::{
    io::{self, Write},
    os::unix::process::CommandExt,
    process::{Child, Stdio},
};

use rustix::process::Signal;

use super::pools::command;
use crate::system::{descendants::descendants, pid::ProcessId};

/// Continues the processes that it was sent, if the agent dies or hangs for five seconds.
const GUARD: &str = "kill -CONT $(timeout 5 cat)";
/// A process can start another while it is being stopped.
const PASSES: usize = 2;

/// Processes that continue when this is dropped.
pub(super) struct Paused {
    /// Parents come first, so that none sees its child stop.
    processes: Vec<ProcessId>,
    guard: Child,
}

impl Paused {
    /// Stops these processes and their descendants.
    pub(super) fn begin(roots: &[ProcessId]) -> io::Result<Self> {
        let mut guard = command("sh -c");
        guard.arg(GUARD).process_group(0);
        guard.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut paused = Self { processes: Vec::new(), guard: guard.spawn()? };

        for root in roots.iter().filter(|root| root.alive()) {
            paused.stop(root.clone())?;
            for _ in 0..PASSES {
                let members = descendants(root.pid).into_iter();
                let mut descendants = Vec::from_iter(members.map(|member| member.id));
                descendants.sort_by_key(|process| (process.start_ticks, process.pid));
                descendants.into_iter().try_for_each(|process| paused.stop(process))?;
            }
        }
        Ok(paused)
    }

    fn stop(&mut self, process: ProcessId) -> io::Result<()> {
        if self.processes.contains(&process) {
            return Ok(());
        }
        if let Some(input) = &mut self.guard.stdin {
            writeln!(input, "{}", process.pid)?;
        }
        process.signal(Signal::STOP)?;
        self.processes.push(process);
        Ok(())
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        for process in self.processes.iter().rev() {
            if let Err(error) = process.signal(Signal::CONT) {
                tracing::error!(pid = process.pid, %error, "cannot continue a paused process");
            }
        }
        // This closes its input.
        if let Err(error) = self.guard.wait() {
            tracing::warn!(%error, "cannot wait for the guard of paused processes");
        }
    }
}
