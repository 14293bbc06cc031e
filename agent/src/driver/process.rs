//! The `process` driver: plain processes, each kept by a shim that outlives the agent.
//!
//! # Invariants
//! - `AGENT-1`, `AGENT-2` and `SHIM-1`: see [`crate::shim`] and `pid`.
//! - `PROC-1` Nothing is signalled or removed in an instance directory that this driver did not
//!   create.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    process::Stdio,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::BoxFuture;
use tokio::{net::unix::pipe, sync::Semaphore};

use super::{
    Details, Driver, Instance, Meter, Problem, Process, RunConfig, ShimCommand, SignalName, Start,
    Usage,
    access::{self, Counters, Dial, Execution},
    attach::{Attachment, CLIENT_AWAITED, Clients},
    listeners::{self, Holder},
    log,
    prepare::{LogLimits, io_problem},
    read_json, tree,
};
use crate::system::{
    cgroup::{self, Bases},
    oom,
    pid::boot_id,
};
use crate::{
    driver::Target,
    system::{absolute, blocking},
};

mod attach;
mod grants;
mod lifecycle;
mod resize;
pub(super) mod root;
mod shutdown;
mod spawn;
mod unrecorded;
mod usage;

/// Starts under way at one time. More only take the CPU from the node's other processes.
pub(super) const STARTS_PER_CPU: usize = 4;
/// How often a shim that could not be replaced is tried again.
const ATTACH_AGAIN: Duration = Duration::from_secs(5);
pub(super) const LOG_BYTES_MAX: u64 = 10 << 20;
pub(super) const LOG_FILES_MAX: u32 = 5;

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
    settings: root::Settings,
    starts: Semaphore,
    clients: Clients,
    grants: grants::Grants,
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
        let log = LogLimits { bytes_max: log_bytes_max, files_max: log_files_max };
        Self::of(&root.into(), shim, log, root::Settings::default())
    }

    /// As [`ProcessDriver::new`], with the node's settings.
    pub(super) fn with_settings(root: &Path, shim: ShimCommand, settings: root::Settings) -> Self {
        let log = LogLimits { bytes_max: LOG_BYTES_MAX, files_max: LOG_FILES_MAX };
        Self::of(root, shim, log, settings)
    }

    fn of(root: &Path, shim: ShimCommand, log: LogLimits, settings: root::Settings) -> Self {
        // Working directories are given to programs as they are, so they must be absolute.
        let root = absolute(root);
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let starts = Semaphore::new(STARTS_PER_CPU * cpus.clamp(2, 32));
        let (clients, grants, bases) = Default::default();
        Self {
            inner: Arc::new(Inner { root, shim, log, settings, starts, clients, grants, bases }),
        }
    }

    /// Lists all instances without repairing anything.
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

impl Driver for ProcessDriver {
    fn name(&self) -> &'static str {
        "process"
    }

    fn start(&self, start: Start) -> BoxFuture<'static, Result<(), Problem>> {
        let driver = self.clone();
        Box::pin(async move {
            let client = driver.inner.clients.claim(&start.spec).await?;
            let _permit = driver.inner.starts.acquire().await;
            let streams = client.as_ref().map(|client| client.streams);
            let socket = driver.run(move |inner| inner.start(&start, streams)).await?;
            if let Some((client, socket)) = client.zip(socket) {
                let attachment = attach::attachment(socket, client.has_input());
                client.give(attachment.map_err(|error| io_problem("cannot attach", &error))?);
            }
            Ok(())
        })
    }

    fn is_pending(&self, problem: &Problem) -> bool {
        problem.code == CLIENT_AWAITED
    }

    fn attach(&self, id: &str) -> BoxFuture<'static, Result<Attachment, Problem>> {
        let (driver, id) = (self.clone(), id.to_owned());
        Box::pin(async move { driver.inner.clients.wait(&id, || driver.inspect(&id)).await })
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

    fn can_resize(&self) -> bool {
        true
    }

    fn resize(
        &self,
        spec: &palisade_proto::agent::InstanceSpec,
    ) -> Option<BoxFuture<'static, Result<(), Problem>>> {
        let (id, size) = (spec.id.clone(), super::Size::of(spec));
        let needs_limits = self.inner.needs_limits(spec);
        Some(self.run(move |inner| inner.resize(&id, size, needs_limits)))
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

    fn find_unrecorded(&self, id: &str) -> BoxFuture<'static, Result<Option<String>, Problem>> {
        let id = id.to_owned();
        self.run(move |inner| {
            let found = unrecorded::process_of(inner.dir(&id)?.path(), &id);
            let found = found.map_err(|error| io_problem("cannot list the processes", &error))?;
            Ok(found.map(|pid| format!("stop it with `kill {pid}` on the node")))
        })
    }

    fn unreadable(&self) -> BoxFuture<'static, Result<Vec<String>, Problem>> {
        self.run(Inner::unreadable)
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

    fn follow(&self, tasks: &[palisade_proto::agent::InstanceSpec]) {
        self.inner.follow_grants(tasks);
    }

    fn details_changed(&self, id: &str, known: &Details) -> BoxFuture<'static, ()> {
        let Some(dir) = self.inner.dir(id).ok().filter(|_| self.inner.is_runner(id)) else {
            return self.oom_killed(id, known.oom_kills);
        };
        Box::pin(async move {
            if let Err(error) = grants::synced(&dir).await {
                tracing::warn!(dir = %dir.path().display(), %error, "cannot watch a runner");
                #[allow(clippy::disallowed_methods, reason = "this driver is never simulated")]
                tokio::time::sleep(ATTACH_AGAIN).await;
            }
        })
    }

    fn oom_killed(&self, id: &str, known: u64) -> BoxFuture<'static, ()> {
        let (id, name) = (id.to_owned(), id.to_owned());
        let state = self.run(move |inner| inner.state(&id));
        Box::pin(async move {
            if let Ok(Some(state)) = state.await {
                match oom::more_kills(&state.cgroups, state.oom_kills_before + known).await {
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
        let usage = self.run(move |inner| Ok(inner.state(&id)?.as_ref().and_then(usage::usage)));
        Box::pin(async move { usage.await.ok().flatten() })
    }

    fn meter(&self, id: &str) -> BoxFuture<'static, Option<Meter>> {
        let id = id.to_owned();
        let found = self.run(move |inner| {
            Ok(inner.state(&id)?.and_then(|state| Meter::of_processes(&state.cgroups)))
        });
        Box::pin(async move { found.await.ok().flatten() })
    }

    fn counters(&self, id: &str) -> BoxFuture<'static, Option<Counters>> {
        let id = id.to_owned();
        let found = self.run(move |inner| Ok(inner.state(&id)?.as_ref().and_then(usage::counters)));
        Box::pin(async move { found.await.ok().flatten() })
    }

    fn spawn(
        &self,
        id: &str,
        command: access::Command,
    ) -> BoxFuture<'static, Result<Execution, Problem>> {
        self.spawn_with(id, command, access::Overrides::default())
    }

    fn spawn_with(
        &self,
        id: &str,
        command: access::Command,
        mut overrides: access::Overrides,
    ) -> BoxFuture<'static, Result<Execution, Problem>> {
        // The shim of an earlier release would refuse the field.
        overrides.environment.detach = false;
        let (driver, id) = (self.clone(), id.to_owned());
        Box::pin(async move {
            if !overrides.user.is_empty() {
                let (id, user) = (id.clone(), overrides.user.clone());
                driver.run(move |inner| inner.admit_command_user(&id, &user)).await?;
            }
            spawn::spawn(driver.inner, id, command, overrides).await
        })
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
        let config = read_json::<RunConfig>(&dir.run());
        let is_task = config.map(|config| config.is_some_and(|config| config.task.is_some()));
        is_task
            .and_then(|is_task| log::Reader::of(dir.log(), tail_lines, is_task))
            .map_err(|error| io_problem("cannot read the log", &error))
    }

    fn remove(&self, id: &str) -> BoxFuture<'static, Result<(), Problem>> {
        let id = id.to_owned();
        self.run(move |inner| inner.remove(&id))
    }

    fn drop_scratch(&self, id: &str) -> BoxFuture<'static, Result<(), Problem>> {
        let id = id.to_owned();
        self.run(move |inner| match inner.inspect(&id)?.map(|instance| instance.process) {
            Some(Process::Ended(_)) => {
                let dropped = inner.dir(&id)?.drop_scratch();
                dropped.map_err(|error| io_problem("cannot delete the scratch files", &error))
            }
            _ => Ok(()),
        })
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
            let mut child = tokio::process::Command::from(inner.shim.smallest(dir.path()))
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
            let output = crate::system::read_tail(reader).await.map_err(fail)?;
            Ok((child.wait().await.map_err(fail)?.code().unwrap_or(-1), output))
        })
    }

    fn takes_content(&self) -> bool {
        true
    }

    fn takes_settings(&self) -> bool {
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
