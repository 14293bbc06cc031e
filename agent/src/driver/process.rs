//! The `process` driver: plain processes, each kept by a shim that outlives the agent.
//!
//! # Invariants
//! - `AGENT-1`, `AGENT-2` and `SHIM-1`: see [`crate::shim`] and `pid`.
//! - `PROC-1` Nothing is signalled or removed in an instance directory that this driver did not
//!   make.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, OpenOptions},
    io::{self, Read},
    os::unix::{fs::OpenOptionsExt, process::CommandExt},
    path::PathBuf,
    process::{Command, Stdio},
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::BoxFuture;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{FlockOperation, flock},
    process::Signal,
};
use tokio::{net::unix::pipe, sync::Semaphore};

use super::{
    Cause, Details, Driver, Instance, Problem, Process, SecretValue, SignalName, Start, StopAsked,
    Usage,
    access::{self, Counters, Dial, Execution},
    cgroup::{self, Bases, Cgroup},
    files::{Ended, InstanceDir, RunConfig, RunState, StopMark, read_json, write_json},
    listeners::{self, Holder},
    log,
    pid::boot_id,
    prepare::{LogLimits, id_is_sound, io_problem, ports_are_free},
    secret, tree,
};
use crate::{edge::blocking, watchdog::Target};

mod resize;
mod spawn;

const START_LIMIT_S: i64 = 20;
/// Starts under way at one time. More only take the CPU from the node's other processes.
pub(super) const STARTS_PER_CPU: usize = 4;
/// How often a shim that could not be replaced is tried again.
const ATTACH_AGAIN: Duration = Duration::from_secs(5);
pub(super) const LOG_BYTES_MAX: u64 = 10 << 20;
pub(super) const LOG_FILES_MAX: u32 = 5;

/// How this program is run as the shim.
#[derive(Clone, Debug)]
pub struct ShimCommand {
    /// The program.
    pub program: PathBuf,
    /// What comes before `--dir`, such as `shim`.
    pub args: Vec<OsString>,
}

impl ShimCommand {
    /// This very program as `palisade shim`; also when its file was replaced meanwhile.
    #[must_use]
    pub fn current() -> Self {
        Self { program: PathBuf::from("/proc/self/exe"), args: vec![OsString::from("shim")] }
    }
}

/// See the module documentation.
#[derive(Clone, Debug)]
pub struct ProcessDriver {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    root: PathBuf,
    shim: ShimCommand,
    log: LogLimits,
    starts: Semaphore,
    /// Found at the first use, so that a driver which only inspects leaves cgroups alone.
    bases: OnceLock<Bases>,
}

impl ProcessDriver {
    /// Keeps its instances under `root`.
    #[must_use]
    pub fn new(root: impl Into<PathBuf>, shim: ShimCommand) -> Self {
        Self::with_log_limits(root, shim, LOG_BYTES_MAX, LOG_FILES_MAX)
    }

    /// The same with other limits for logs.
    #[must_use]
    pub fn with_log_limits(
        root: impl Into<PathBuf>,
        shim: ShimCommand,
        log_bytes_max: u64,
        log_files_max: u32,
    ) -> Self {
        let root = root.into();
        // Working directories are given to programs as they are, so they must be absolute.
        let root = std::path::absolute(&root).unwrap_or(root);
        let log = LogLimits { bytes_max: log_bytes_max, files_max: log_files_max };
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let starts = Semaphore::new(STARTS_PER_CPU * cpus.clamp(2, 32));
        Self { inner: Arc::new(Inner { root, shim, log, starts, bases: OnceLock::new() }) }
    }

    /// All instances, without mending anything.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn look(&self) -> Result<Vec<Instance>, Problem> {
        self.inner.list(false)
    }

    /// Cancels the starts that an agent began before it ended, or waits until their processes run. A shim outlives its
    /// agent, so it could otherwise start a process after [`Driver::list`] has returned.
    ///
    /// # Errors
    /// An instance's files cannot be read or written, or a shim does not get its process started in time.
    pub async fn cancel_starts(&self) -> Result<(), Problem> {
        let is_prepared = |instance: &Instance| instance.process == Process::Prepared;
        for instance in self.look()?.into_iter().filter(is_prepared) {
            self.run(move |inner| inner.cancel_start(&instance)).await?;
        }
        Ok(())
    }

    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Inner) -> Result<T, Problem> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, Problem>> {
        let inner = self.inner.clone();
        Box::pin(async move {
            blocking(move || work(&inner)).await.map_err(|error| io_problem("driver", &error))?
        })
    }
}

impl Inner {
    fn bases(&self) -> &Bases {
        self.bases.get_or_init(Bases::find)
    }

    fn dir(&self, id: &str) -> Result<InstanceDir, Problem> {
        if !id_is_sound(id) {
            return Err(Problem::new("INVALID_SPEC", format!("`{id}` is not a valid instance id")));
        }
        Ok(InstanceDir::new(self.root.join(id)))
    }

    fn inspect(&self, id: &str) -> Result<Option<Instance>, Problem> {
        self.look(id, true)
    }

    /// Reads an instance's files and compares them with the processes of this boot. With `mend`,
    /// a lost shim is replaced and an end that nobody recorded is recorded.
    fn look(&self, id: &str, mend: bool) -> Result<Option<Instance>, Problem> {
        let dir = self.dir(id)?;
        let fail = |error: io::Error| io_problem("cannot inspect the instance", &error);
        let Some(config) = read_json::<RunConfig>(&dir.run()).map_err(fail)? else {
            return Ok(None);
        };
        let stop = read_json::<StopMark>(&dir.stop()).map_err(fail)?;
        let process = self.process(&dir, &config, mend).map_err(fail)?;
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
            stop_asked: stop
                .filter(|mark| mark.run == config.run)
                .map(|mark| StopAsked { grace: Duration::from_millis(mark.grace_ms) }),
        }))
    }

    fn process(&self, dir: &InstanceDir, config: &RunConfig, mend: bool) -> io::Result<Process> {
        let exit = || -> io::Result<Option<Process>> {
            let ended = read_json::<Ended>(&dir.exit())?.filter(|ended| ended.run == config.run);
            Ok(ended.map(|ended| Process::Ended(ended.end())))
        };
        if let Some(ended) = exit()? {
            return Ok(ended);
        }
        let state = read_json::<RunState>(&dir.state())?.filter(|state| state.run == config.run);
        let Some(state) = state else { return Ok(Process::Prepared) };
        let running =
            Process::Running { pid: state.process.pid, started_at_ms: state.started_at_ms };
        if state.process.alive() {
            if mend && !state.shim.alive() {
                self.attach(dir)?;
            }
            return Ok(running);
        }
        if state.shim.alive() {
            // It waits for the run's other processes, or is about to write how it ended.
            return Ok(running);
        }
        // The shim may have written between our two looks.
        if let Some(ended) = exit()? {
            return Ok(ended);
        }
        let cause = if state.process.this_boot() { Cause::Unknown } else { Cause::Rebooted };
        let ended = Ended {
            run: config.run,
            cause,
            code: -1,
            signal: 0,
            at_ms: 0,
            out_of_memory: state.oom_kills() > 0,
            ran_ms: 0,
        };
        if mend {
            Cgroup::end(&state.cgroups);
            write_json(&dir.exit(), &ended)?;
        }
        Ok(Process::Ended(ended.end()))
    }

    /// Starts another shim for a workload that lost its own.
    fn attach(&self, dir: &InstanceDir) -> io::Result<()> {
        tracing::warn!(dir = %dir.path().display(), "the shim exited; starting a new one for its workload");
        self.spawn_shim(dir, &["--", "attach"], &BTreeMap::new())
    }

    /// Runs the shim's first stage and waits until the second says that it has decided.
    fn spawn_shim(
        &self,
        dir: &InstanceDir,
        more: &[&str],
        secrets: &BTreeMap<String, SecretValue>,
    ) -> io::Result<()> {
        let log = OpenOptions::new()
            .create(true)
            .write(true)
            .truncate(true)
            .mode(0o640)
            .open(dir.shim_log())?;
        let mut child = Command::new(&self.shim.program)
            .args(&self.shim.args)
            .arg("--dir")
            .arg(dir.path())
            .args(more)
            .envs(secret::for_shim(secrets))
            .stdin(Stdio::null())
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

    fn start(&self, start: &Start) -> Result<(), Problem> {
        let dir = self.dir(&start.spec.id)?;
        if let Some(known) = self.inspect(&start.spec.id)? {
            match known.process {
                _ if known.run > start.run => {
                    return Err(Problem::new("STALE_START", "a later run has already started"));
                }
                Process::Prepared => {}
                _ if known.run == start.run => return Ok(()),
                Process::Running { pid, .. } => {
                    return Err(Problem::new(
                        "STILL_RUNNING",
                        format!("the previous run is still running as process {pid}"),
                    ));
                }
                Process::Ended(_) => {}
            }
        }
        ports_are_free(&start.spec.ports)?;
        let fail = |error: io::Error| io_problem("cannot prepare the instance", &error);
        let config = self.log.prepare(&dir, start, self.bases())?;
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
            write_json(&dir.run(), &config).map_err(fail)?;
        }
        self.spawn_shim(&dir, &[], &start.secrets)
            .map_err(|error| io_problem("cannot start the shim", &error))?;
        match self.inspect(&start.spec.id)?.map(|instance| instance.process) {
            Some(Process::Running { .. } | Process::Ended(_)) => Ok(()),
            _ => {
                let said = fs::read_to_string(dir.shim_log()).unwrap_or_default();
                Err(Problem::new(
                    "SHIM_FAILED",
                    format!("the shim did not start the process: {}", said.trim()),
                ))
            }
        }
    }

    fn cancel_start(&self, instance: &Instance) -> Result<(), Problem> {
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

    /// The recorded run and its state, if it has one.
    fn state(&self, id: &str) -> Result<Option<RunState>, Problem> {
        let dir = self.dir(id)?;
        let fail = |error: io::Error| io_problem("cannot read the instance's state", &error);
        let run = read_json::<RunConfig>(&dir.run()).map_err(fail)?.map(|config| config.run);
        let state = read_json::<RunState>(&dir.state()).map_err(fail)?;
        Ok(state.filter(|state| Some(state.run) == run))
    }

    fn stop(&self, id: &str, signal: SignalName, grace: Duration) -> Result<(), Problem> {
        let Some(state) = self.state(id)? else { return Ok(()) };
        let grace_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
        let mark = StopMark { run: state.run, grace_ms };
        // First the mark: whoever finds the process ended must know that this was wanted.
        write_json(&self.dir(id)?.stop(), &mark)
            .map_err(|error| io_problem("cannot record the stop", &error))?;
        signal_all(&state, signal.signal())
    }

    fn signal(&self, id: &str, signal: SignalName) -> Result<bool, Problem> {
        let Some(state) = self.state(id)? else { return Ok(false) };
        let sent = state.process.signal(signal.signal());
        sent.map_err(|error| io_problem("cannot signal the process", &error))
    }

    fn kill(&self, id: &str) -> Result<(), Problem> {
        let Some(state) = self.state(id)? else { return Ok(()) };
        if state.process.this_boot() {
            Cgroup::kill(&state.cgroups);
        }
        signal_all(&state, Signal::KILL)
    }

    fn list(&self, mend: bool) -> Result<Vec<Instance>, Problem> {
        let entries = match fs::read_dir(&self.root) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(io_problem("cannot list the instances", &error)),
        };
        let mut ids: Vec<String> = entries
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|id| id_is_sound(id))
            .collect();
        ids.sort();
        let mut found = Vec::new();
        for id in ids {
            match self.look(&id, mend) {
                Ok(instance) => found.extend(instance),
                // One damaged directory is no reason to forget the others.
                Err(problem) => tracing::error!(instance = %id, %problem, "cannot inspect"),
            }
        }
        Ok(found)
    }

    fn remove(&self, id: &str) -> Result<(), Problem> {
        let dir = self.dir(id)?;
        if let Some(instance) = self.inspect(id)?
            && let Process::Running { pid, .. } = instance.process
        {
            return Err(Problem::new("STILL_RUNNING", format!("process {pid} is still running")));
        }
        if let Ok(Some(state)) = self.state(id) {
            Cgroup::remove(&state.cgroups);
        }
        match fs::remove_dir_all(dir.path()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(io_problem("cannot remove the instance's directory", &error))
            }
            _ => Ok(()),
        }
    }

    fn details(&self, id: &str) -> Result<Details, Problem> {
        let config = read_json::<RunConfig>(&self.dir(id)?.run())
            .map_err(|error| io_problem("cannot inspect the instance", &error))?;
        let state = self.state(id)?;
        Ok(Details {
            previous_end: config.and_then(|config| config.previous).map(Ended::end),
            oom_kills: state.as_ref().map_or(0, RunState::oom_kills),
            not_enforced: state.map(|state| state.not_enforced).unwrap_or_default(),
            ..Details::default()
        })
    }
}

fn signal_all(state: &RunState, signal: Signal) -> Result<(), Problem> {
    tree::signal(state, signal).map_err(|error| io_problem("cannot signal a process", &error))
}

impl Driver for ProcessDriver {
    fn name(&self) -> &'static str {
        "process"
    }

    fn start(&self, start: Start) -> BoxFuture<'static, Result<(), Problem>> {
        let (inner, work) = (self.inner.clone(), self.run(move |inner| inner.start(&start)));
        Box::pin(async move {
            let _permit = inner.starts.acquire().await;
            work.await
        })
    }

    fn stop(
        &self,
        id: &str,
        signal: SignalName,
        grace: Duration,
    ) -> BoxFuture<'static, Result<(), Problem>> {
        let id = id.to_owned();
        self.run(move |inner| inner.stop(&id, signal, grace))
    }

    fn signal(&self, id: &str, signal: SignalName) -> BoxFuture<'static, Result<bool, Problem>> {
        let id = id.to_owned();
        self.run(move |inner| inner.signal(&id, signal))
    }

    fn resize(
        &self,
        spec: &palisade_proto::agent::InstanceSpec,
    ) -> Option<BoxFuture<'static, Result<(), Problem>>> {
        let (id, size) = (spec.id.clone(), super::Size::of(spec));
        Some(self.run(move |inner| inner.resize(&id, size)))
    }

    fn kill(&self, id: &str) -> BoxFuture<'static, Result<(), Problem>> {
        let id = id.to_owned();
        self.run(move |inner| inner.kill(&id))
    }

    fn inspect(&self, id: &str) -> BoxFuture<'static, Result<Option<Instance>, Problem>> {
        let id = id.to_owned();
        self.run(move |inner| inner.inspect(&id))
    }

    fn list(&self) -> BoxFuture<'static, Result<Vec<Instance>, Problem>> {
        self.run(|inner| inner.list(true))
    }

    fn ended(&self, id: &str) -> BoxFuture<'static, ()> {
        let (inner, id) = (self.inner.clone(), id.to_owned());
        Box::pin(async move {
            loop {
                let look = (inner.clone(), id.clone());
                let state = blocking(move || look.0.state(&look.1)).await;
                let Ok(Ok(Some(state))) = state else { return };
                // The shim ends last, after it has written how the workload ended.
                let shim = state.shim.open();
                let has_shim = shim.is_some();
                let Some(fd) = shim.or_else(|| state.process.open()) else { return };
                let interest = tokio::io::Interest::READABLE;
                #[expect(
                    deprecated,
                    reason = "its successor is an unsafe function; an OwnedFd is sound"
                )]
                let Ok(fd) = tokio::io::unix::AsyncFd::with_interest(fd, interest) else { return };
                if has_shim {
                    let _ = fd.readable().await;
                } else {
                    #[allow(clippy::disallowed_methods, reason = "this driver is never simulated")]
                    let _ = tokio::time::timeout(ATTACH_AGAIN, fd.readable()).await;
                }
                if !state.process.alive() {
                    return;
                }
                // The shim was killed: another one is started, and is waited for.
                let look = (inner.clone(), id.clone());
                let _ = blocking(move || look.0.inspect(&look.1)).await;
            }
        })
    }

    fn details(&self, id: &str) -> BoxFuture<'static, Result<Details, Problem>> {
        let id = id.to_owned();
        self.run(move |inner| inner.details(&id))
    }

    fn oom_killed(&self, id: &str, known: u64) -> BoxFuture<'static, ()> {
        let (id, name) = (id.to_owned(), id.to_owned());
        let state = self.run(move |inner| inner.state(&id));
        Box::pin(async move {
            if let Ok(Some(state)) = state.await {
                match cgroup::more_oom_kills(&state.cgroups, state.oom_kills_before + known).await {
                    Ok(true) => return,
                    Ok(false) => {}
                    Err(error) => {
                        tracing::warn!(instance = name, %error, "cannot watch for OOM kills");
                    }
                }
            }
            std::future::pending().await
        })
    }

    fn usage(&self, id: &str) -> BoxFuture<'static, Option<Usage>> {
        let id = id.to_owned();
        let usage = self.run(move |inner| Ok(inner.state(&id)?.as_ref().and_then(tree::usage)));
        Box::pin(async move { usage.await.ok().flatten() })
    }

    fn counters(&self, id: &str) -> BoxFuture<'static, Option<Counters>> {
        let id = id.to_owned();
        let found = self.run(move |inner| Ok(inner.state(&id)?.as_ref().and_then(tree::counters)));
        Box::pin(async move { found.await.ok().flatten() })
    }

    fn spawn(
        &self,
        id: &str,
        command: access::Command,
    ) -> BoxFuture<'static, Result<Execution, Problem>> {
        Box::pin(spawn::spawn(self.inner.clone(), id.to_owned(), command))
    }

    fn forward(&self, id: &str, port: u16) -> BoxFuture<'static, Result<Dial, Problem>> {
        let (inner, id) = (self.inner.clone(), id.to_owned());
        Box::pin(listeners::forward(port, move || {
            let state = inner.state(&id)?.filter(|state| state.process.alive());
            let members = tree::members(&state.ok_or_else(access::not_running)?);
            let processes = Some(members.iter().map(|member| member.id.pid).collect());
            Ok(Holder { network_of: None, processes })
        }))
    }

    fn logs(&self, id: &str, tail_lines: u32) -> Result<log::Reader, Problem> {
        let dir = self.inner.dir(id)?;
        if !dir.path().is_dir() {
            return Err(Problem::new(
                "INSTANCE_UNKNOWN",
                format!("this node has no instance `{id}`"),
            ));
        }
        log::Reader::open(dir.log(), tail_lines)
            .map_err(|error| io_problem("cannot read the log", &error))
    }

    fn remove(&self, id: &str) -> BoxFuture<'static, Result<(), Problem>> {
        let id = id.to_owned();
        self.run(move |inner| inner.remove(&id))
    }

    fn exec(&self, id: &str, command: Vec<String>) -> BoxFuture<'static, Result<i32, Problem>> {
        let exec = self.exec_output(id, command);
        Box::pin(async move { Ok(exec.await?.0) })
    }

    fn exec_output(
        &self,
        id: &str,
        command: Vec<String>,
    ) -> BoxFuture<'static, Result<(i32, Vec<u8>), Problem>> {
        let (inner, id) = (self.inner.clone(), id.to_owned());
        Box::pin(async move {
            let dir = inner.dir(&id)?;
            let fail = |error: io::Error| io_problem("cannot run the command", &error);
            let (reader, writer) = io::pipe().map_err(fail)?;
            let mut child = tokio::process::Command::new(&inner.shim.program)
                .args(&inner.shim.args)
                .arg("--dir")
                .arg(dir.path())
                .args(["--stage", "exec", "--"])
                .args(command)
                .stdin(Stdio::piped())
                .stdout(writer.try_clone().map_err(fail)?)
                .stderr(writer)
                .process_group(0)
                .spawn()
                .map_err(fail)?;
            // When this closes, the shim kills the command with all that it has started.
            let _cancel = child.stdin.take();
            let reader = pipe::Receiver::from_owned_fd(reader.into()).map_err(fail)?;
            let output = crate::health::read_tail(reader).await.map_err(fail)?;
            Ok((child.wait().await.map_err(fail)?.code().unwrap_or(-1), output))
        })
    }

    fn takes_content(&self) -> bool {
        true
    }

    fn kill_target(&self, spec: &palisade_proto::agent::InstanceSpec) -> Option<Target> {
        Some(Target::Process(self.inner.root.join(&spec.id)))
    }

    fn takes_secrets(&self) -> bool {
        true
    }

    fn isolation(&self) -> BTreeMap<String, String> {
        cgroup::isolation(self.inner.bases())
    }
}

/// The boot id, or nothing when /proc cannot be read.
pub(crate) fn boot_id_or_empty() -> String {
    boot_id().unwrap_or_default()
}
