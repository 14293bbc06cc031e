//! Pauses instances for a moment, with `SIGSTOP`. The cgroup freezer would make the engine refuse `exec`, and in
//! version 1 it would hold back the `SIGKILL` that ends a lease. All functions block, except [`Pauses::since`].
#![allow(clippy::disallowed_methods, reason = "real processes are never simulated")]

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Child, Stdio},
    sync::{Arc, Condvar, Mutex, PoisonError},
    time::{Duration, Instant},
};

use rustix::{io::Errno, process::Signal};

use super::pools::command;
use crate::system::{
    cgroup,
    descendants::{Member, descendants},
    if_found, lock,
    pid::{ProcessId, Stat},
};

/// Continues the processes that it was sent, the last one first, when the agent dies or after `$0` seconds.
const GUARD: &str =
    r#"all=; for pid in $(timeout "$0" cat); do all="$pid $all"; done; kill -CONT $all"#;
const POLL: Duration = Duration::from_millis(1);
/// How long the end of a pause is remembered. It is longer than a health check takes.
const REMEMBERED: Duration = Duration::from_secs(600);

/// A running instance that has a volume.
#[derive(Default)]
pub(crate) struct Writer {
    pub instance: String,
    /// `None` if the agent cannot see its processes.
    pub main: Option<ProcessId>,
    /// It adopts the instance's orphans, and is not paused itself.
    pub shim: Option<ProcessId>,
    /// These also have the processes of `exec` sessions.
    pub cgroups: Vec<PathBuf>,
}

impl Writer {
    fn members(&self) -> Vec<Member> {
        // `AGENT-2`: an id that is still listed after its start time was read has not been reused.
        let mut found =
            Vec::from_iter(cgroup::members(&self.cgroups).into_iter().filter_map(Member::of));
        let listed = cgroup::members(&self.cgroups);
        found.retain(|member| listed.contains(&member.id.pid));

        if let Some(main) = &self.main {
            found.extend(Member::of(main.pid).filter(|member| member.id == *main));
        }
        for root in self.main.iter().chain(&self.shim).filter(|root| root.alive()) {
            found.extend(descendants(root.pid));
        }
        found
    }
}

/// The instances of a node that are paused, or were recently.
#[derive(Default)]
pub(crate) struct Pauses {
    /// When each instance's last pause ended; `None` while it lasts.
    ends: Mutex<BTreeMap<String, Option<Instant>>>,
    ended: Condvar,
}

impl Pauses {
    /// How long ago an instance was last paused. It is zero during a pause.
    pub(crate) fn since(&self, instance: &str) -> Option<Duration> {
        let end = *lock(&self.ends).get(instance)?;
        Some(end.map_or(Duration::ZERO, |end| end.elapsed()))
    }
}

/// The instances to pause together.
#[derive(Default)]
pub(crate) struct Writers {
    pub pauses: Arc<Pauses>,
    pub all: Vec<Writer>,
}

impl Writers {
    /// Returns once all their threads have stopped. They continue after `limit` at the latest. `None` if another pause
    /// of one of them has not ended within `patience`: its end would continue them too early.
    pub(super) fn pause(
        &self,
        limit: Duration,
        patience: Duration,
    ) -> io::Result<Option<Paused<'_>>> {
        let ends = lock(&self.pauses.ends);
        let waited = self.pauses.ended.wait_timeout_while(ends, patience, |ends| {
            self.all.iter().any(|writer| ends.get(&writer.instance) == Some(&None))
        });
        let (mut ends, wait) = waited.unwrap_or_else(PoisonError::into_inner);
        if wait.timed_out() {
            return Ok(None);
        }
        ends.retain(|_, end| end.is_none_or(|end| end.elapsed() < REMEMBERED));
        ends.extend(self.all.iter().map(|writer| (writer.instance.clone(), None)));
        drop(ends);

        // This deadline is earlier than the guard's.
        let began = Instant::now();
        let mut paused = Paused {
            writers: self,
            began,
            until: began + limit,
            processes: Vec::new(),
            guard: None,
        };
        if !self.all.is_empty() {
            let mut guard = command("sh -c");
            guard.arg(GUARD).arg(limit.max(POLL).as_secs_f64().to_string()).process_group(0);
            guard.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
            paused.guard = Some(guard.spawn()?);
            paused.stop_all()?;
        }
        Ok(Some(paused))
    }

    fn members(&self) -> BTreeMap<u32, Member> {
        self.all.iter().flat_map(Writer::members).map(|member| (member.id.pid, member)).collect()
    }

    /// Whether the kernel may still be carrying out their writes after they have stopped.
    pub(super) fn may_write_asynchronously(&self) -> bool {
        self.members().keys().any(|pid| match unless_ended(fs::read(format!("/proc/{pid}/maps"))) {
            Ok(maps) => {
                let maps = String::from_utf8_lossy(maps.as_deref().unwrap_or_default());
                maps.contains("[aio]") || maps.contains("[io_uring]")
            }
            Err(error) => {
                tracing::debug!(pid, %error, "assuming that a process writes asynchronously");
                true
            }
        })
    }
}

fn unless_ended<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::SRCH) => Ok(None),
        other => if_found(other),
    }
}

/// Whether no thread of a process can run. A thread stops only after the write that it is in.
fn is_still(process: &ProcessId) -> io::Result<bool> {
    let threads = unless_ended(fs::read_dir(format!("/proc/{}/task", process.pid)))?;
    for thread in threads.into_iter().flatten() {
        let Some(thread) = unless_ended(thread)? else { break };
        let id = thread.file_name().to_string_lossy().parse().map_err(io::Error::other)?;
        if unless_ended(Stat::read(id))?.is_some_and(|stat| !stat.is_still()) {
            return Ok(!process.alive());
        }
    }
    Ok(true)
}

/// Processes that continue when this is dropped.
pub(super) struct Paused<'a> {
    writers: &'a Writers,
    began: Instant,
    pub until: Instant,
    /// Those that this pause has stopped, parents first.
    processes: Vec<ProcessId>,
    guard: Option<Child>,
}

impl Paused<'_> {
    /// Stops one generation after another. A shell would put a child that it sees stopping into the background, and a
    /// parent in `vfork` can stop only once its child has run.
    fn stop_all(&mut self) -> io::Result<()> {
        let mut still = BTreeMap::new();
        loop {
            let mut running = self.writers.members();
            running.retain(|pid, member| still.get(pid) != Some(&member.id));
            if running.is_empty() {
                return Ok(());
            }

            let eldest = running.values().filter(|member| !running.contains_key(&member.stat.ppid));
            // What someone else has stopped must stay stopped.
            for member in eldest.clone().filter(|member| !member.stat.is_stopped()) {
                self.stop(&member.id)?;
            }
            for Member { id, .. } in eldest {
                while !is_still(id)? {
                    self.require_time()?;
                    std::thread::sleep(POLL);
                }
                still.insert(id.pid, id.clone());
            }
            self.require_time()?;
        }
    }

    fn stop(&mut self, process: &ProcessId) -> io::Result<()> {
        self.require_time()?;
        if let Some(input) = self.guard.as_mut().and_then(|guard| guard.stdin.as_mut()) {
            input.write_all(format!("{}\n", process.pid).as_bytes())?;
        }
        process.signal(Signal::STOP)?;
        self.processes.push(process.clone());
        Ok(())
    }

    fn require_time(&self) -> io::Result<()> {
        if Instant::now() < self.until { Ok(()) } else { Err(io::ErrorKind::TimedOut.into()) }
    }

    /// Continues the processes, and returns how long they were paused. It fails if the pause has not held until now.
    pub(super) fn end(self) -> io::Result<Duration> {
        self.require_time()?;
        for process in &self.processes {
            if !is_still(process)? {
                let why =
                    format!("another program continued process {} during the pause", process.pid);
                return Err(io::Error::other(why));
            }
        }
        Ok(if self.processes.is_empty() { Duration::ZERO } else { self.began.elapsed() })
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        for process in self.processes.iter().rev() {
            if let Err(error) = process.signal(Signal::CONT) {
                tracing::error!(pid = process.pid, %error, "cannot continue a paused process");
            }
        }
        // This closes its input. It must be gone before the next pause begins.
        if let Some(Err(error)) = self.guard.as_mut().map(Child::wait) {
            tracing::warn!(%error, "cannot wait for the guard of paused processes");
        }

        let Writers { pauses, all } = self.writers;
        let end = Some(Instant::now());
        lock(&pauses.ends).extend(all.iter().map(|writer| (writer.instance.clone(), end)));
        pauses.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    /// A shell and its child. Both end when this is dropped.
    struct Family {
        shell: Child,
        ids: [ProcessId; 2],
    }

    impl Family {
        fn start() -> Self {
            let mut shell = command("sh -c");
            shell.arg("sh -c 'echo $$; read line'; :").process_group(0);
            let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            let child = BufReader::new(shell.stdout.take().unwrap()).lines().next().unwrap();
            let ids = [shell.id(), child.unwrap().parse().unwrap()]
                .map(|pid| ProcessId::of(pid).unwrap());
            Self { shell, ids }
        }

        fn writers(&self) -> Writers {
            let writer = Writer {
                instance: "db".into(),
                main: Some(self.ids[0].clone()),
                ..Writer::default()
            };
            Writers { all: vec![writer], ..Writers::default() }
        }

        fn stopped_count(&self) -> usize {
            self.ids.iter().filter(|id| is_still(id).unwrap()).count()
        }
    }

    impl Drop for Family {
        fn drop(&mut self) {
            self.ids[0].signal_group(Signal::KILL).unwrap();
            self.shell.wait().unwrap();
        }
    }

    fn pause(writers: &Writers) -> Option<Paused<'_>> {
        writers.pause(Duration::from_secs(600), Duration::ZERO).unwrap()
    }

    #[test]
    fn a_pause_covers_descendants_and_cgroups_and_excludes_another() {
        let (main, session) = (Family::start(), Family::start());
        let cgroup = tempfile::tempdir().unwrap();
        fs::write(cgroup.path().join("cgroup.procs"), session.ids[0].pid.to_string()).unwrap();
        let mut writers = main.writers();
        writers.all[0].cgroups.push(cgroup.path().into());

        let paused = pause(&writers).unwrap();
        assert_eq!([main.stopped_count(), session.stopped_count()], [2, 1]);
        assert!(pause(&writers).is_none());
        assert_eq!(writers.pauses.since("db"), Some(Duration::ZERO));

        paused.end().unwrap();
        assert_eq!([main.stopped_count(), session.stopped_count()], [0, 0]);
        assert!(pause(&writers).is_some());
    }

    #[test]
    fn what_someone_else_has_stopped_stays_stopped() {
        let family = Family::start();
        let someone_else = family.writers();
        let _stopped = pause(&someone_else).unwrap();
        pause(&family.writers()).unwrap().end().unwrap();
        assert_eq!(family.stopped_count(), 2);
    }

    #[test]
    fn the_guard_continues_them_without_the_agent_and_the_pause_then_fails() {
        let family = Family::start();
        let writers = family.writers();
        let mut paused = pause(&writers).unwrap();
        // This closes its input, as the agent's death does.
        paused.guard.as_mut().unwrap().wait().unwrap();
        assert_eq!(family.stopped_count(), 0);
        assert!(paused.end().is_err());
    }
}
