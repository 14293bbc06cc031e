//! The blocking work of the `process` driver: it starts, inspects, signals and removes an instance through the files in
//! its directory.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions},
    io::{self, Read},
    os::{
        fd::OwnedFd,
        unix::{fs::OpenOptionsExt, net::UnixStream, process::CommandExt},
    },
    process::Stdio,
    time::Duration,
};

use palisade_node_config::instance::Attach;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{FlockOperation, flock},
    process::Signal,
};

use super::Inner;
use crate::{
    driver::{
        Cause, Details, Instance, Problem, Process, SecretValue, SignalName, Start, StopAsked,
        files::{ClientStreams, Ended, InstanceDir, RunConfig, RunState, StopMark, read_json},
        prepare::{id_is_sound, io_problem, ports_are_free},
        secret, tree,
    },
    system::{
        cgroup::{Bases, Cgroup},
        if_found,
    },
};

const START_LIMIT_S: i64 = 20;

impl Inner {
    pub(super) fn bases(&self) -> &Bases {
        self.bases.get_or_init(Bases::find)
    }

    pub(super) fn dir(&self, id: &str) -> Result<InstanceDir, Problem> {
        if !id_is_sound(id) {
            return Err(Problem::new("INVALID_SPEC", format!("`{id}` is not a valid instance id")));
        }
        Ok(InstanceDir::new(self.root.join(id)))
    }

    pub(super) fn inspect(&self, id: &str) -> Result<Option<Instance>, Problem> {
        self.look(id, true)
    }

    /// Reads an instance's files and compares them with the processes of this boot. With `repair`,
    /// a lost shim is replaced and an end that nobody recorded is recorded.
    fn look(&self, id: &str, repair: bool) -> Result<Option<Instance>, Problem> {
        let dir = self.dir(id)?;
        let fail = |error: io::Error| io_problem("cannot inspect the instance", &error);
        let Some(config) = read_json::<RunConfig>(&dir.run()).map_err(fail)? else {
            return Ok(None);
        };
        let is_current = |mark: &StopMark| mark.run == config.run;
        let mut stop = dir.read_stop().map_err(fail)?.filter(is_current);
        let process = self.process(&dir, &config, repair).map_err(fail)?;
        if matches!(process, Process::Ended(_)) {
            stop = match stop {
                // `AGENT-5` An exclusive task stays down after a requested stop, but not after a reboot.
                Some(mark) if mark.is_shutdown => None,
                Some(mark) => Some(mark),
                None => dir.read_stop_of_exit().map_err(fail)?.filter(is_current),
            };
        }
        let ran_for = match &process {
            Process::Running { .. } => self.state(id)?.map(|state| state.process.age()),
            _ => None,
        };
        Ok(Some(Instance {
            ran_for: ran_for.unwrap_or_default(),
            id: config.id,
            run: config.run,
            spec_version: config.spec_version,
            fence: config.fence,
            stop_signal: config.stop_signal,
            stop_grace: Duration::from_millis(config.stop_grace_ms),
            process,
            restarts: config.restarts,
            stop_asked: stop.map(|mark| StopAsked { grace: Duration::from_millis(mark.grace_ms) }),
        }))
    }

    fn process(&self, dir: &InstanceDir, config: &RunConfig, repair: bool) -> io::Result<Process> {
        let exit = || -> io::Result<Option<Process>> {
            let ended = dir.read_exit()?.filter(|ended| ended.run == config.run);
            Ok(ended.map(|ended| Process::Ended(ended.end())))
        };
        if let Some(ended) = exit()? {
            return Ok(ended);
        }
        let state = dir.read_state()?.filter(|state| state.run == config.run);
        let Some(state) = state else { return Ok(Process::Prepared) };
        let running =
            Process::Running { pid: state.process.pid, started_at_ms: state.started_at_ms };
        if state.process.alive() {
            if repair && !state.shim.alive() {
                self.attach(dir)?;
            }
            return Ok(running);
        }
        if state.shim.alive() {
            // It waits for the run's other processes, or is about to write how it ended.
            return Ok(running);
        }
        // The shim may have recorded the exit since the first read.
        if let Some(ended) = exit()? {
            return Ok(ended);
        }
        let is_rebooted = !state.process.this_boot() || dir.was_shut_down(config.run);
        let cause = if is_rebooted { Cause::Rebooted } else { Cause::Unknown };
        let ended = Ended {
            run: config.run,
            cause,
            code: -1,
            signal: 0,
            at_ms: 0,
            out_of_memory: state.oom_kills() > 0,
            ran_ms: 0,
        };
        if repair {
            Cgroup::end(&state.cgroups);
            dir.finish(config, ended.clone())?;
        }
        Ok(Process::Ended(ended.end()))
    }

    /// Starts another shim for a workload that lost its own.
    fn attach(&self, dir: &InstanceDir) -> io::Result<()> {
        tracing::warn!(dir = %dir.path().display(), "the shim exited; starting a new one for its workload");
        self.spawn_shim(dir, &["--", "attach"], &BTreeMap::new(), None)
    }

    /// Runs the shim's first stage and waits until the second reports its result.
    fn spawn_shim(
        &self,
        dir: &InstanceDir,
        more: &[&str],
        secrets: &BTreeMap<String, SecretValue>,
        client: Option<UnixStream>,
    ) -> io::Result<()> {
        let log = OpenOptions::new()
            .create(true)
            .write(true)
            .truncate(true)
            .mode(0o640)
            .open(dir.shim_log())?;
        let mut child = self
            .shim
            .smallest(dir.path())
            .args(more)
            .envs(secret::for_shim(secrets))
            .stdin(client.map_or_else(Stdio::null, |socket| OwnedFd::from(socket).into()))
            .stdout(Stdio::piped())
            .stderr(Stdio::from(log))
            // A signal to the agent's own group, such as Ctrl-C, does not reach it.
            .process_group(0)
            .spawn()?;
        child.wait()?;
        if let Some(mut out) = child.stdout.take() {
            let mut fds = [PollFd::new(&out, PollFlags::IN)];
            poll(&mut fds, Some(&Timespec { tv_sec: START_LIMIT_S, tv_nsec: 0 }))?;
            if fds.iter().all(|fd| fd.revents().is_empty()) {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the shim is not responding"));
            }
            let _ = out.read_to_end(&mut Vec::new());
        }
        Ok(())
    }

    /// With `attach`, returns the socket for the client's streams, if this call has started the process.
    pub(super) fn start(
        &self,
        start: &Start,
        attach: Option<Attach>,
    ) -> Result<Option<UnixStream>, Problem> {
        let dir = self.dir(&start.spec.id)?;
        if let Some(known) = self.inspect(&start.spec.id)? {
            match known.process {
                _ if known.run > start.run => {
                    return Err(Problem::new("STALE_START", "a later run has already started"));
                }
                Process::Prepared => {}
                _ if known.run == start.run => return Ok(None),
                Process::Running { pid, .. } => {
                    return Err(Problem::new(
                        "STILL_RUNNING",
                        format!("the previous run is still running as process {pid}"),
                    ));
                }
                Process::Ended(_) => {}
            }
        }
        self.admit_user(&start.spec)?;
        ports_are_free(start)?;
        let fail = |error: io::Error| io_problem("cannot prepare the instance", &error);
        let attach = attach.map(|streams| match streams {
            Attach::All => ClientStreams::All,
            _ => ClientStreams::Output,
        });
        let needs_limits = self.needs_limits(&start.spec);
        let config =
            RunConfig { attach, needs_limits, ..self.log.prepare(&dir, start, self.bases())? };
        self.write_grant(&start.spec.id)?;
        let (ours, theirs) = attach.map(|_| UnixStream::pair()).transpose().map_err(fail)?.unzip();
        {
            let lock = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(false)
                .mode(0o600)
                .open(dir.shim_lock())
                .map_err(fail)?;
            if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
                return Err(Problem::new(
                    "BUSY",
                    "a shim is already running in the instance's directory",
                ));
            }
            dir.write_run(&config).map_err(fail)?;
        }
        self.spawn_shim(&dir, &[], &start.secrets, theirs)
            .map_err(|error| io_problem("cannot start the shim", &error))?;
        match self.inspect(&start.spec.id)?.map(|instance| instance.process) {
            Some(Process::Ended(end)) if matches!(end.cause, Cause::NotStarted(_)) => Ok(None),
            Some(Process::Running { .. } | Process::Ended(_)) => Ok(ours),
            _ => {
                let said = fs::read_to_string(dir.shim_log()).unwrap_or_default();
                Err(Problem::new(
                    "SHIM_FAILED",
                    format!("the shim did not start the process: {}", said.trim()),
                ))
            }
        }
    }

    pub(super) fn cancel_start(&self, instance: &Instance) -> Result<(), Problem> {
        let dir = self.dir(&instance.id)?;
        let fail = |error: io::Error| io_problem("cannot cancel the start", &error);
        let lock = OpenOptions::new().write(true).open(dir.shim_lock()).map_err(fail)?;
        for _ in 0..START_LIMIT_S * 100 {
            let is_locked = flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok();
            if self.look(&instance.id, false)?.is_none_or(|now| now.process != Process::Prepared) {
                return Ok(());
            }
            if is_locked {
                // A shim that finds no run starts nothing, and the next agent prepares it again.
                return fs::remove_file(dir.run()).map_err(fail);
            }
            poll(&mut [], Some(&Timespec { tv_sec: 0, tv_nsec: 10_000_000 }))
                .map_err(|error| fail(error.into()))?;
        }
        Err(Problem::new("BUSY", format!("{} is still starting; try again", instance.id)))
    }

    /// The state of the recorded run, if it has one.
    pub(super) fn state(&self, id: &str) -> Result<Option<RunState>, Problem> {
        Ok(self.started(id)?.map(|(_, state)| state))
    }

    pub(super) fn started(&self, id: &str) -> Result<Option<(RunConfig, RunState)>, Problem> {
        let dir = self.dir(id)?;
        let fail = |error: io::Error| io_problem("cannot read the instance's state", &error);
        let config = read_json::<RunConfig>(&dir.run()).map_err(fail)?;
        let state = dir.read_state().map_err(fail)?;
        Ok(config.zip(state).filter(|(config, state)| config.run == state.run))
    }

    pub(super) fn stop(
        &self,
        id: &str,
        signal: SignalName,
        grace: Duration,
    ) -> Result<(), Problem> {
        let Some((config, state)) = self.started(id)? else { return Ok(()) };
        let grace_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
        let mark = StopMark { run: state.run, grace_ms, is_shutdown: false };
        // Record the stop before the signal, so that the exit is not taken for a crash.
        self.dir(id)?
            .write_stop(&config, &mark)
            .map_err(|error| io_problem("cannot record the stop", &error))?;
        signal_all(&state, signal.signal())
    }

    pub(super) fn signal(&self, id: &str, signal: SignalName) -> Result<bool, Problem> {
        let Some(state) = self.state(id)? else { return Ok(false) };
        let sent = state.process.signal(signal.signal());
        sent.map_err(|error| io_problem("cannot signal the process", &error))
    }

    pub(super) fn kill(&self, id: &str) -> Result<(), Problem> {
        let Some(state) = self.state(id)? else { return Ok(()) };
        if state.process.this_boot() {
            Cgroup::kill(&state.cgroups);
        }
        signal_all(&state, Signal::KILL)
    }

    fn ids(&self) -> Result<Vec<String>, Problem> {
        let fail = |error| io_problem("cannot list the instances", &error);
        let entries = if_found(fs::read_dir(&self.root)).map_err(fail)?.into_iter().flatten();
        let mut ids: Vec<String> = entries
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|id| id_is_sound(id))
            .collect();
        ids.sort();
        Ok(ids)
    }

    pub(super) fn unreadable(&self) -> Result<Vec<String>, Problem> {
        Ok(self.ids()?.into_iter().filter(|id| self.inspect(id).is_err()).collect())
    }

    pub(super) fn list(&self, repair: bool) -> Result<Vec<Instance>, Problem> {
        let mut found = Vec::new();
        for id in self.ids()? {
            match self.look(&id, repair) {
                Ok(instance) => found.extend(instance),
                // A damaged directory must not hide the other instances.
                Err(problem) => tracing::error!(instance = %id, %problem, "cannot inspect"),
            }
        }
        Ok(found)
    }

    pub(super) fn remove(&self, id: &str) -> Result<(), Problem> {
        let dir = self.dir(id)?;
        // The shim of an earlier agent could still start the process.
        if let Some(instance) = self.inspect(id)?.filter(|one| one.process == Process::Prepared) {
            self.cancel_start(&instance)?;
        }
        if let Some(instance) = self.inspect(id)?
            && let Process::Running { pid, .. } = instance.process
        {
            return Err(Problem::new("STILL_RUNNING", format!("process {pid} is still running")));
        }
        if let Ok(Some(state)) = self.state(id) {
            Cgroup::remove(&state.cgroups);
        }
        if_found(fs::remove_dir_all(dir.path()))
            .map(drop)
            .map_err(|error| io_problem("cannot remove the instance's directory", &error))
    }

    pub(super) fn details(&self, id: &str) -> Result<Details, Problem> {
        let config = read_json::<RunConfig>(&self.dir(id)?.run())
            .map_err(|error| io_problem("cannot inspect the instance", &error))?;
        let state = self.state(id)?;
        let mut tasks = palisade_runner::Report::default();
        if config.as_ref().is_some_and(|config| config.runner.is_some()) {
            let is_running = state.as_ref().is_some_and(|state| state.shim.alive());
            tasks.ends = self
                .dir(id)?
                .read_journal(is_running)
                .map_err(|error| io_problem("cannot read the journal", &error))?;
        }
        Ok(Details {
            tasks,
            previous_end: config.and_then(|config| config.previous).map(Ended::end),
            oom_kills: state.as_ref().map_or(0, RunState::oom_kills),
            not_enforced: state.map(|state| state.not_enforced).unwrap_or_default(),
            ..Details::default()
        })
    }
}

pub(super) fn signal_all(state: &RunState, signal: Signal) -> Result<(), Problem> {
    tree::signal(state, signal).map_err(|error| io_problem("cannot signal a process", &error))
}
