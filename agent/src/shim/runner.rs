//! The shim of a runner: it has the [spawner](super::spawner) start the granted tasks one after another, and records
//! their ends in the [journal](crate::driver::journal).
//!
//! A task that is under way when the runner is stopped or dies gets no end. The runner's own end stands for it.

use std::{
    collections::VecDeque,
    fs,
    io::{self, BufRead, BufReader, Write},
    os::{
        fd::AsFd,
        unix::{fs::PermissionsExt, net::UnixStream},
    },
    path::Path,
    time::{Duration, Instant},
};

use palisade_runner::{End, Grant, OUTPUT_BYTES_MAX, OUTPUT_VARIABLE, Outcome, Task};
use rustix::process::Signal;

use super::{children::Children, pump::Pump, spawner::Reply};
use crate::{
    driver::{
        InstanceDir, RunConfig, RunState, RunnerConfig,
        journal::{Bell, Journal, read_output},
        read_json, tree,
    },
    system::now_ms,
};

/// The longest that an end stays unsynced. A grant is about two seconds of work, and half of it causes a sync anyway.
const SYNC_AFTER: Duration = Duration::from_millis(1500);
/// Tasks that wait for longer behind one that runs are returned, so that other runners get them.
const RETURN_AFTER: Duration = Duration::from_secs(2);

/// The processes of a run, and what the shim has of them.
pub(super) struct Run<'a> {
    pub(super) dir: &'a InstanceDir,
    pub(super) config: &'a RunConfig,
    pub(super) state: &'a RunState,
    pub(super) pump: &'a mut Pump,
    pub(super) children: &'a mut Children,
    /// To the spawner.
    pub(super) socket: BufReader<UnixStream>,
}

pub(super) struct Runner<'a> {
    run: Run<'a>,
    settings: &'a RunnerConfig,
    journal: Journal,
    granted: Bell,
    grant: Grant,
    /// The granted tasks that have not started.
    queue: VecDeque<Task>,
    /// The lowest serial number that it has not seen.
    next_serial: u32,
    /// It asks for more when the queue is this short.
    low_water: usize,
    /// When the oldest unsynced end must be synced.
    sync_at: Option<Instant>,
    /// The Unix time up to which the tasks' files are synced.
    synced_ms: u64,
    oom_kills: u64,
    output_bytes: usize,
}

impl<'a> Runner<'a> {
    pub(super) fn open(run: Run<'a>, settings: &'a RunnerConfig) -> io::Result<Self> {
        // Before the grant is read, so that no later one is missed.
        let granted = run.dir.granted_bell()?;
        let grant: Grant = read_json(&run.dir.grant())?.unwrap_or_default();
        let journal = Journal::open(run.dir, &grant)?;
        let ended = Vec::from_iter(run.dir.read_journal(false)?.iter().map(|end| end.serial));
        let queue = grant.tasks.0.iter().filter(|task| !ended.contains(&task.serial));
        let queue = VecDeque::from_iter(queue.cloned());
        Ok(Self {
            next_serial: grant.tasks.0.last().map_or(0, |task| task.serial + 1),
            low_water: queue.len() / 2,
            sync_at: None,
            synced_ms: run.state.started_at_ms,
            oom_kills: 0,
            output_bytes: 0,
            run,
            settings,
            journal,
            granted,
            grant,
            queue,
        })
    }

    /// Runs tasks until the runner is stopped, its spawner dies, or another runner should take its place. Returns how
    /// many kills for lack of memory belong to the tasks that have an end.
    pub(super) fn run(mut self) -> io::Result<u64> {
        // After a reboot, the log can end with the output of any task that has no end. Only one may continue it.
        if self.run.config.previous.is_some() && self.queue.len() > 1 {
            return Ok(0);
        }
        while let Some(task) = self.next_task()? {
            let Some(end) = self.run_task(&task)? else { break };
            self.record(&end)?;
            if self.queue.len() <= self.low_water || self.settings.syncs_each_end {
                self.low_water = 0;
                self.sync()?;
            }
            if !self.can_continue() {
                break;
            }
        }
        self.sync()?;
        Ok(self.oom_kills)
    }

    /// Waits until a task is granted. `None` if the spawner ends first.
    fn next_task(&mut self) -> io::Result<Option<Task>> {
        loop {
            self.attend()?;
            if let Some(task) = self.queue.pop_front() {
                return Ok(Some(task));
            }
            self.sync()?;
            if self.wait(None)? {
                return Ok(None);
            }
        }
    }

    /// Takes in a new grant, and syncs if that is due.
    fn attend(&mut self) -> io::Result<()> {
        if self.granted.has_rung() {
            self.grant = read_json(&self.run.dir.grant())?.unwrap_or_default();
            let known = self.next_serial;
            for task in self.grant.tasks.0.iter().filter(|task| task.serial >= known) {
                self.queue.push_back(task.clone());
                self.next_serial = task.serial + 1;
                self.low_water = self.queue.len() / 2;
            }
        }
        if self.sync_at.is_some_and(|at| at <= Instant::now()) { self.sync() } else { Ok(()) }
    }

    /// Keeps the output until something happens. Returns whether the spawner has replied or ended.
    fn wait(&mut self, until: Option<Instant>) -> io::Result<bool> {
        let sources = [self.run.socket.get_ref().as_fd(), self.granted.0.as_fd()];
        let deadline = until.into_iter().chain(self.sync_at).min();
        Ok(self.run.pump.until_readable(&sources, self.run.children, deadline)? == Some(0))
    }

    /// `None` if the runner was stopped or its spawner has died.
    fn run_task(&mut self, task: &Task) -> io::Result<Option<End>> {
        let started_ms = now_ms();
        let mut variables = task.variables();
        variables
            .push(("PALISADE_INSTANCE_NAME", format!("{}.{}", self.settings.name, task.index)));
        let mut request = serde_json::to_vec(&variables)?;
        request.push(b'\n');
        if self.run.socket.get_mut().write_all(&request).is_err() {
            return Ok(None);
        }

        let is_late = self.supervise()?;
        let mut reply = String::new();
        let has_replied = self.run.socket.read_line(&mut reply).is_ok_and(|read| read > 0);
        let stop = self.run.dir.read_stop()?.filter(|mark| mark.run == self.run.state.run);
        if !has_replied || stop.is_some() {
            return Ok(None);
        }
        self.run.pump.drain();

        let outcome = self.outcome(serde_json::from_str(&reply)?, is_late);
        let output = self.take_output()?.filter(|_| outcome == Outcome::Exited(0));
        Ok(Some(End {
            serial: task.serial,
            outcome,
            ms: (started_ms, now_ms()),
            log_end: self.run.pump.log_position(),
            output,
        }))
    }

    /// Waits for the end of a task. Returns whether it has exceeded its time limit.
    fn supervise(&mut self) -> io::Result<bool> {
        let began = Instant::now();
        let after = |ms: u64| Instant::now().checked_add(Duration::from_millis(ms));
        let (mut signal_at, mut is_late) = (self.grant.timeout_ms.and_then(after), false);
        loop {
            let return_at = (!self.queue.is_empty()).then_some(began + RETURN_AFTER);
            if self.wait(signal_at.into_iter().chain(return_at).min())? {
                return Ok(is_late);
            }
            self.attend()?;
            if began.elapsed() >= RETURN_AFTER {
                self.return_queue()?;
            }
            if signal_at.is_some_and(|at| at <= Instant::now()) {
                let config = self.run.config;
                self.signal_task(if is_late { Signal::KILL } else { config.stop_signal.signal() })?;
                (signal_at, is_late) = (after(config.stop_grace_ms), true);
            }
        }
    }

    fn signal_task(&self, signal: Signal) -> io::Result<()> {
        let mut members = tree::members(self.run.state);
        members.retain(|member| member.id != self.run.state.process);
        members.iter().try_for_each(|member| member.id.signal(signal).map(drop))
    }

    fn outcome(&mut self, reply: Reply, is_late: bool) -> Outcome {
        let (code, plain) = match reply {
            Reply::NotStarted(problem) => {
                return Outcome::NotStarted(problem.code, problem.message);
            }
            Reply::Exited(code) => (code, Outcome::Exited(code)),
            Reply::Signaled(signal) => (128 + signal, Outcome::Signaled(signal)),
        };
        let kills_before = std::mem::replace(&mut self.oom_kills, self.run.state.oom_kills());
        if is_late {
            Outcome::TimedOut(code)
        } else if self.oom_kills > kills_before {
            Outcome::OutOfMemory(code)
        } else {
            plain
        }
    }

    /// Reads the file of outputs, and empties it for the next task.
    fn take_output(&mut self) -> io::Result<Option<palisade_runner::Output>> {
        let path = self.run.config.env.get(OUTPUT_VARIABLE).filter(|_| self.settings.has_output);
        let Some((path, output)) =
            path.and_then(|path| Some((path, read_output(Path::new(path))?)))
        else {
            return Ok(None);
        };
        let flags =
            rustix::fs::OFlags::WRONLY | rustix::fs::OFlags::TRUNC | rustix::fs::OFlags::NOFOLLOW;
        rustix::fs::open(
            path.as_str(),
            flags | rustix::fs::OFlags::NONBLOCK,
            rustix::fs::Mode::empty(),
        )?;
        self.output_bytes += output.as_ref().map_or(0, String::len);
        Ok(Some(output))
    }

    /// Prepares the next task. If this runner is not fit for one, its exit returns the tasks that it has not started.
    fn can_continue(&mut self) -> bool {
        // Rotation spares only the log's first file, and a report must stay small.
        if self.run.pump.log_position() > self.run.config.log_bytes_max
            || self.output_bytes > OUTPUT_BYTES_MAX
        {
            return false;
        }
        let renewed = self.renew_directories();
        renewed
            .inspect_err(|error| eprintln!("shim: cannot empty the directories: {error}"))
            .is_ok()
    }

    fn renew_directories(&self) -> io::Result<()> {
        for dir in [self.run.dir.work(), self.run.dir.tmp()] {
            fs::set_permissions(&dir, fs::Permissions::from_mode(0o700))?;
            for entry in fs::read_dir(dir)? {
                let entry = entry?;
                match entry.file_type()?.is_dir() {
                    true => fs::remove_dir_all(entry.path())?,
                    false => fs::remove_file(entry.path())?,
                }
            }
        }
        let owner = self.run.config.resolved_user.as_ref();
        let owner = owner.filter(|_| rustix::process::geteuid().is_root());
        let work = self.run.dir.work();
        self.settings.entries.iter().try_for_each(|entry| entry.create(&work, owner))
    }

    fn return_queue(&mut self) -> io::Result<()> {
        while let Some(Task { serial, .. }) = self.queue.pop_front() {
            let outcome = Outcome::Returned;
            self.record(&End { serial, outcome, ms: (0, 0), log_end: 0, output: None })?;
        }
        self.sync()
    }

    fn record(&mut self, end: &End) -> io::Result<()> {
        self.sync_at.get_or_insert_with(|| Instant::now() + SYNC_AFTER);
        self.journal.append(end)
    }

    fn sync(&mut self) -> io::Result<()> {
        if self.sync_at.take().is_some() {
            let Run { dir, config, .. } = self.run;
            let since_ms = std::mem::replace(&mut self.synced_ms, now_ms());
            self.journal.sync(&self.grant, || dir.sync_task(config, since_ms))?;
        }
        Ok(())
    }
}
