//! The `docker` driver: containers of Docker or Podman, through the Engine API socket.
//!
//! Each instance has a record on disk, which one task per running container keeps current. Inspecting an instance reads
//! the record and never waits for the engine.
//!
//! # Invariants
//! - `DOCKER-1` Only a container that this node created is signalled or removed. A take-over only stops and starts others.
//! - `DOCKER-2` A run ends only when the engine says so, or after a long outage the kernel. An outage alone ends nothing.
//! - `DOCKER-3` A container gets no access to the node that the node's settings do not allow.
//! - `DOCKER-4` What a container wrote to a `VOLUME` of its image is never deleted, nor is a remote volume.
#![allow(clippy::disallowed_methods, reason = "this driver is never simulated")]

mod access;
mod activation;
mod api;
mod archive;
mod attach;
mod builds;
pub(crate) mod compose;
mod connection;
mod create;
mod defaults;
mod devices;
mod digest;
mod disk_limits;
mod exec;
mod fill;
mod hooks;
mod idle;
mod image_config;
mod images;
mod inspections;
mod kvm;
mod links;
mod load;
mod log_files;
mod logs;
mod names;
mod network;
mod outage;
mod owner;
mod podman;
mod ports;
mod pull;
mod pull_failures;
mod record;
mod reference;
mod remote;
mod resolver;
mod reuse;
mod selinux;
mod settings;
mod start;
mod storage;
pub(crate) mod subpaths;
mod supervise;
mod sweep;
mod tuning;
mod volumes;

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    FutureExt,
    channel::oneshot,
    future::{BoxFuture, Shared, ready, select},
};
pub(crate) use palisade_node_config::container::ENGINE_UNAVAILABLE;
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, timeout},
};

use self::{
    connection::{CONNECT_LIMIT, Connection},
    images::Ledger,
    pull::Pulls,
    record::{Entry, Loaded, Record},
    settings::Settings,
    volumes::Volumes,
};
pub(crate) use self::{network::remove_network, record::recorded, settings::allowed_capabilities};
use super::{
    Details, Driver, DriverContext, DriverFactory, Endpoint, Instance, Problem, SharedDriver,
    SignalName, Start, Usage,
    access::{Command, Counters, Dial, Execution, FileAction, Overrides},
    attach::{Attachment, CLIENT_AWAITED, Clients},
    log,
    prepare::io_problem,
    process::STARTS_PER_CPU,
};
use crate::{
    config::{Config, Layout},
    identity::Identity,
    system::{blocking, if_found, lock, now_ms},
};

/// The driver's name in specs.
pub const NAME: &str = crate::config::DOCKER;
/// How long a start waits for a pull or for the engine before it reports what it is waiting for.
const PENDING_AFTER: Duration = Duration::from_secs(1);
const IMAGE_PULLING: &str = "IMAGE_PULLING";

/// Creates the [`DockerDriver`] of an agent.
#[derive(Clone, Copy, Debug)]
pub struct DockerFactory;

impl DriverFactory for DockerFactory {
    fn name(&self) -> &'static str {
        NAME
    }

    fn create(&self, context: DriverContext) -> BoxFuture<'static, Result<SharedDriver, Problem>> {
        Box::pin(async { Ok(Arc::new(DockerDriver::open(context).await?) as SharedDriver) })
    }
}

/// See the module documentation. Dropping it ends its tasks and leaves its containers running.
pub struct DockerDriver {
    inner: Arc<Inner>,
    _open: oneshot::Sender<()>,
}

struct Inner {
    context: DriverContext,
    settings: Settings,
    /// The engine, or why there is none.
    connection: Mutex<Result<Arc<Connection>, Problem>>,
    connection_changed: Notify,
    /// Set while the engine keeps its connections open and does not respond.
    hang: Mutex<Option<Problem>>,
    /// Since when the engine is gone or hangs.
    down_since: Mutex<Option<Instant>>,
    /// The node has had an engine or containers, so the lack of an engine is a problem.
    expects_engine: AtomicBool,
    entries: Mutex<BTreeMap<String, Arc<Entry>>>,
    /// The instances whose record cannot be read, until a sweep has made sure that they have no container.
    damaged: Mutex<BTreeMap<String, Problem>>,
    volumes: Volumes,
    sweeping: tokio::sync::Mutex<()>,
    inspections: inspections::Inspections,
    pulls: Mutex<Pulls>,
    pull_failures: Mutex<pull_failures::Failures>,
    ledger: tokio::sync::Mutex<Ledger>,
    listed_images: Arc<std::sync::Mutex<Option<Problem>>>,
    starts: Semaphore,
    builds: builds::Slots,
    clients: Clients,
    names: names::Names,
    closed: Shared<oneshot::Receiver<()>>,
}

impl DockerDriver {
    /// Adopts the containers that are recorded in the context's directory. It keeps looking for an engine if there is none.
    ///
    /// # Errors
    /// When the settings are wrong or the directory cannot be read.
    pub async fn open(context: DriverContext) -> Result<Self, Problem> {
        // The agent's session waits for this, and must not wait for a slow engine.
        Self::open_within(context, CONNECT_LIMIT).await
    }

    /// Waits at most `limit` for the first search for an engine, which continues after that.
    async fn open_within(context: DriverContext, limit: Duration) -> Result<Self, Problem> {
        let settings = Settings::of(&context)?;
        let Loaded { entries, damaged } = record::load(&context.dir)?;
        let (open, closed) = oneshot::channel();
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let why = match settings.sockets.is_empty() {
            true => "the docker driver is turned off",
            false => "it has not responded yet",
        };
        let ledger = Ledger::load(&context.dir)?;
        let inner = Arc::new(Inner {
            connection: Mutex::new(Err(api::unavailable(why))),
            connection_changed: Notify::new(),
            hang: Mutex::default(),
            down_since: Mutex::new(Some(Instant::now())),
            expects_engine: AtomicBool::new(!entries.is_empty() || !damaged.is_empty()),
            entries: Mutex::new(entries),
            damaged: Mutex::new(damaged),
            volumes: Volumes::load(&context.dir)?,
            sweeping: tokio::sync::Mutex::new(()),
            inspections: inspections::Inspections::default(),
            pulls: Mutex::default(),
            pull_failures: Mutex::default(),
            builds: builds::Slots::default(),
            listed_images: ledger.listed.clone(),
            ledger: tokio::sync::Mutex::new(ledger),
            starts: Semaphore::new(STARTS_PER_CPU * cpus.clamp(2, 32)),
            clients: Clients::default(),
            names: names::Names::default(),
            closed: closed.shared(),
            context,
            settings,
        });
        if !inner.settings.sockets.is_empty() {
            let ((done, searched), shared) = (oneshot::channel::<()>(), inner.clone());
            inner.spawn(async move {
                shared.connect().await;
                drop(done);
                shared.stay_connected().await;
            });
            if timeout(limit, searched).await.is_err() {
                tracing::info!("the container engine is slow to respond");
            }
        }
        for entry in inner.all().into_iter().filter(|entry| entry.get().is_running()) {
            inner.spawn(inner.clone().supervise(entry));
        }
        Ok(Self { inner, _open: open })
    }

    /// The driver of an agent that is not running; `None` if it has no containers on record.
    ///
    /// # Errors
    /// When the agent's directory cannot be read.
    pub async fn of_agent(data_dir: &Path) -> Result<Option<Self>, Problem> {
        let entries = record::load(&Layout::new(data_dir).driver(NAME))?.entries;
        let has_container = |record: &Record| record.is_running() || record.kept.is_some();
        let Some(record) = entries.values().map(|entry| entry.get()).find(has_container) else {
            return Ok(None);
        };
        let damaged = |error: String| Problem::new("STATE_DAMAGED", error);
        let config = Config::load(data_dir).map_err(|error| damaged(error.to_string()))?;
        let identity = Identity::load(data_dir).map_err(|error| damaged(error.to_string()))?;
        let identity = identity.ok_or_else(|| damaged("the agent has no identity".to_owned()))?;
        let mut context = DriverContext::new(&config, &identity, NAME);
        context.settings.insert("socket".to_owned(), record.socket.into());
        Self::open_within(context, CONNECT_LIMIT + api::READ_LIMIT).await.map(Some)
    }

    /// Does now what the driver does twice a minute: removes this node's stray containers, and unused images and volumes.
    ///
    /// # Errors
    /// When the engine cannot be reached.
    pub async fn sweep(&self) -> Result<(), Problem> {
        self.inner.sweep(&*self.inner.engine()?).await
    }

    /// Removes the containers that have exited, with their files. The next runs get new ones.
    ///
    /// # Errors
    /// When the engine refuses, or cannot be reached.
    pub async fn remove_exited(&self) -> Result<(), Problem> {
        for entry in self.inner.all().iter().filter(|entry| !entry.read(Record::is_running)) {
            let Some(container) = entry.get().kept else { continue };
            self.inner.remove_container(&*self.inner.engine()?, &container).await?;
            entry.store(|record| record.kept = None).await?;
        }
        Ok(())
    }

    fn with_entry<T: Default + Send + 'static, F>(
        &self,
        id: &str,
        work: impl FnOnce(Arc<Inner>, Arc<Entry>) -> F,
    ) -> BoxFuture<'static, Result<T, Problem>>
    where
        F: Future<Output = Result<T, Problem>> + Send + 'static,
    {
        match self.inner.entry(id) {
            Some(entry) => Box::pin(work(self.inner.clone(), entry)),
            None => Box::pin(ready(Ok(T::default()))),
        }
    }
}

impl Inner {
    /// Runs a task until it ends or the driver is dropped.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task: BoxFuture<'static, ()> = Box::pin(task);
        tokio::spawn(select(self.closed.clone(), task).map(drop));
    }

    fn entry(&self, id: &str) -> Option<Arc<Entry>> {
        lock(&self.entries).get(id).cloned()
    }

    fn all(&self) -> Vec<Arc<Entry>> {
        lock(&self.entries).values().cloned().collect()
    }

    fn details(&self, entry: &Entry) -> Details {
        let record = entry.get();
        let warning = self.outage().or(record.unconfirmed.clone()).filter(|_| record.is_running());
        Details {
            tasks: palisade_runner::Report::default(),
            is_unconfirmed: warning.is_some(),
            warning: warning.or(record.name_problem.filter(|_| self.asks_for_name(&record.id))),
            writable_host_paths: record.writable_host_paths,
            keeps_image_volumes: record.keeps_image_volumes && !record.image_volumes.is_empty(),
            image_volumes: record.image_volumes,
            engine_volumes: record.engine_volumes,
            image_check: record.image_check,
            awaits_hooks: !record.post_start.is_empty(),
            previous_end: record.previous.map(super::Ended::end),
            not_enforced: record.not_enforced,
            oom_kills: record.oom_kills,
            image_digest: record.digest,
        }
    }

    /// Sends a signal to process 1 of the instance's container; `false` if it is not running.
    async fn signal(&self, entry: &Entry, signal: SignalName) -> Result<bool, Problem> {
        let record = entry.get();
        let Some(container) = record.running_container() else { return Ok(false) };
        if let Some(sent) = self.signal_without_engine(&record, signal) {
            return sent;
        }
        let sent = self.engine()?.signal(container, signal).await;
        if sent != Ok(true) {
            entry.check.notify_one();
        }
        sent
    }
}

impl Driver for DockerDriver {
    fn name(&self) -> &'static str {
        NAME
    }

    fn start(&self, start: Start) -> BoxFuture<'static, Result<(), Problem>> {
        Box::pin(self.inner.clone().start(start))
    }

    fn stop(
        &self,
        id: &str,
        signal: SignalName,
        grace: Duration,
    ) -> BoxFuture<'static, Result<(), Problem>> {
        self.with_entry(id, |inner, entry| async move {
            let grace_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
            entry
                .store(|record| {
                    record.stop_asked_ms = Some(grace_ms);
                    record.killed |= signal == SignalName::Kill;
                })
                .await?;
            // Its supervisor sends the stop signal after the hooks.
            if entry.read(|record| !record.pre_stop.is_empty() && signal == record.stop_signal) {
                return Ok(());
            }
            inner.signal(&entry, signal).await.map(drop)
        })
    }

    fn signal(&self, id: &str, signal: SignalName) -> BoxFuture<'static, Result<bool, Problem>> {
        self.with_entry(id, |inner, entry| async move {
            entry.update(|record| record.killed |= signal == SignalName::Kill);
            inner.signal(&entry, signal).await
        })
    }

    fn kill(&self, id: &str) -> BoxFuture<'static, Result<(), Problem>> {
        Box::pin(self.signal(id, SignalName::Kill).map(|sent| sent.map(drop)))
    }

    fn can_resize(&self) -> bool {
        true
    }

    fn resize(
        &self,
        spec: &palisade_proto::agent::InstanceSpec,
    ) -> Option<BoxFuture<'static, Result<(), Problem>>> {
        let size = super::Size::of(spec);
        Some(self.with_entry(&spec.id, |inner, entry| async move {
            let record = entry.get();
            let Some(container) = record.running_container() else { return Ok(()) };
            inner.engine()?.resize(container, &size, Some(&entry)).await
        }))
    }

    fn inspect(&self, id: &str) -> BoxFuture<'static, Result<Option<Instance>, Problem>> {
        Box::pin(ready(match self.inner.entry(id) {
            Some(entry) => Ok(Some(entry.get().instance())),
            None => lock(&self.inner.damaged).get(id).cloned().map_or(Ok(None), Err),
        }))
    }

    fn find_unrecorded(&self, id: &str) -> BoxFuture<'static, Result<Option<String>, Problem>> {
        let (inner, id) = (self.inner.clone(), id.to_owned());
        Box::pin(async move {
            // No container starts without an engine, and a node whose engine was uninstalled must keep its volumes usable.
            let Ok(engine) = inner.engine() else { return Ok(None) };
            let found = engine.containers().await?.into_iter().find(|one| {
                let instance = one.labels.as_ref().and_then(|all| all.get(create::LABEL_INSTANCE));
                instance == Some(&id) && one.is_running()
            });
            Ok(found.map(|one| format!("stop the container {:.12} on the node", one.id)))
        })
    }

    fn unreadable(&self) -> BoxFuture<'static, Result<Vec<String>, Problem>> {
        Box::pin(ready(Ok(lock(&self.inner.damaged).keys().cloned().collect())))
    }

    fn list(&self) -> BoxFuture<'static, Result<Vec<Instance>, Problem>> {
        Box::pin(ready(Ok(self.inner.all().iter().map(|entry| entry.get().instance()).collect())))
    }

    fn ended(&self, id: &str) -> BoxFuture<'static, ()> {
        let ended = self.with_entry(id, |_, entry| async move {
            let run = entry.get().run;
            entry.until(|| !entry.read(|record| record.run == run && record.is_running())).await;
            Ok(())
        });
        Box::pin(ended.map(drop))
    }

    fn details(&self, id: &str) -> BoxFuture<'static, Result<Details, Problem>> {
        self.with_entry(id, |inner, entry| async move { Ok(inner.details(&entry)) })
    }

    fn details_changed(&self, id: &str, known: &Details) -> BoxFuture<'static, ()> {
        let known = known.clone();
        let changed = self.with_entry(id, |inner, entry| async move {
            entry.until(|| inner.details(&entry) != known).await;
            Ok(())
        });
        Box::pin(changed.map(drop))
    }

    fn is_available(&self) -> bool {
        self.inner.outage().is_none()
    }

    fn conditions(&self) -> Vec<Problem> {
        let outage =
            self.inner.outage().filter(|_| self.inner.expects_engine.load(Ordering::Relaxed));
        // An engine can also be out of reach because it refuses the first request.
        let outage = outage.map(|problem| Problem::new(ENGINE_UNAVAILABLE, problem.message));
        let images = lock(&self.inner.listed_images).clone();
        let all = [outage, self.inner.pending_change(), self.inner.volumes.condition(), images];
        all.into_iter().flatten().collect()
    }

    fn storage(&self) -> Vec<std::path::PathBuf> {
        let dirs =
            self.inner.engine().map(|engine| [engine.data_dir.clone(), engine.image_dir.clone()]);
        dirs.into_iter().flatten().collect()
    }

    fn is_pending(&self, problem: &Problem) -> bool {
        [IMAGE_PULLING, start::ENGINE_AWAITED, start::NETWORK_AWAITED, crate::uploads::FETCHING]
            .contains(&&*problem.code)
            || [CLIENT_AWAITED, start::PREDECESSOR_AWAITED].contains(&&*problem.code)
    }

    fn is_start_unconfirmed(&self, id: &str) -> bool {
        let is_unconfirmed = |record: &Record| record.is_running() && record.pid == 0;
        self.inner.entry(id).is_some_and(|entry| entry.read(is_unconfirmed))
    }

    fn endpoint(&self, id: &str, port: u16) -> Option<Endpoint> {
        self.inner.entry(id)?.read(|record| record.endpoint(port))
    }

    fn instance_at(&self, address: std::net::IpAddr) -> Option<String> {
        let has_it = |record: &Record| record.address == Some(address) && record.is_running();
        let entries = self.inner.all();
        // The engine may have given the address away before the end of its last holder is recorded.
        let holders = entries.iter().filter(|entry| entry.read(has_it));
        let newest = holders.max_by_key(|entry| entry.read(|record| record.started_at_ms))?;
        Some(
            newest
                .read(|record| palisade_node_config::instance::instance_of(&record.id).to_owned()),
        )
    }

    fn address_of(&self, id: &str) -> Option<std::net::IpAddr> {
        self.inner.entry(id)?.read(|record| record.address.filter(|_| record.is_running()))
    }

    fn moved_tag(
        &self,
        tag: &str,
        digest: &str,
    ) -> BoxFuture<'static, Result<Option<String>, Problem>> {
        let (inner, tag, digest) = (self.inner.clone(), tag.to_owned(), digest.to_owned());
        Box::pin(async move { inner.moved_tag(&tag, &digest).await })
    }

    fn build_image<'a>(
        &'a self,
        grant: palisade_node_config::builds::Grant,
        tunnel: &'a mut palisade_tunnel::Tunnel,
    ) -> BoxFuture<'a, Result<(), palisade_tunnel::Failure>> {
        Box::pin(self.inner.build_image(grant, tunnel))
    }

    fn engine_socket(&self) -> Option<String> {
        Some(self.inner.engine().ok()?.socket.clone())
    }

    fn joins_network(&self) -> bool {
        true
    }

    fn network_problem(&self) -> Option<String> {
        self.inner.engine().ok()?.network_problem()
    }

    fn remove_network(&self, bridge: &str) -> BoxFuture<'static, Result<(), Problem>> {
        let (inner, name) = (self.inner.clone(), bridge.to_owned());
        Box::pin(async move {
            match inner.engine() {
                Err(_) if !inner.expects_engine.load(Ordering::Relaxed) => Ok(()),
                engine => engine?.remove_network(&name).await,
            }
        })
    }

    fn usage(&self, id: &str) -> BoxFuture<'static, Option<Usage>> {
        let usage = self.with_entry(id, |inner, entry| async move {
            let record = entry.get();
            let Some(container) = record.running_container() else { return Ok(None) };
            inner.engine()?.usage(container).await
        });
        Box::pin(usage.map(|usage| usage.ok().flatten()))
    }

    fn meter(&self, id: &str) -> BoxFuture<'static, Option<super::Meter>> {
        Box::pin(self.inner.clone().meter(id.to_owned()))
    }

    fn counters(&self, id: &str) -> BoxFuture<'static, Option<Counters>> {
        Box::pin(self.inner.clone().counters(id.to_owned()))
    }

    fn spawn(&self, id: &str, command: Command) -> BoxFuture<'static, Result<Execution, Problem>> {
        self.spawn_with(id, command, Overrides::default())
    }

    fn spawn_with(
        &self,
        id: &str,
        command: Command,
        overrides: Overrides,
    ) -> BoxFuture<'static, Result<Execution, Problem>> {
        Box::pin(self.inner.clone().attach(id.to_owned(), command, overrides))
    }

    fn files(
        &self,
        id: &str,
        action: FileAction,
        path: &str,
    ) -> BoxFuture<'static, Result<Execution, Problem>> {
        Box::pin(self.inner.clone().archive(id.to_owned(), action, path.to_owned()))
    }

    fn attach(&self, id: &str) -> BoxFuture<'static, Result<Attachment, Problem>> {
        let (inner, id) = (self.inner.clone(), id.to_owned());
        Box::pin(async move {
            let instance = || inner.entry(&id).map(|entry| entry.get().instance());
            inner.clients.wait(&id, || ready(Ok(instance())).boxed()).await
        })
    }

    fn forward(&self, id: &str, port: u16) -> BoxFuture<'static, Result<Dial, Problem>> {
        Box::pin(self.inner.clone().forward(id.to_owned(), port))
    }

    fn logs(&self, id: &str, tail_lines: u32) -> Result<log::Reader, Problem> {
        let entry = self.inner.entry(id).ok_or_else(|| unknown(id))?;
        log::Reader::of(entry.log(), tail_lines, entry.is_task())
            .map_err(|error| io_problem("cannot read the log", &error))
    }

    fn remove(&self, id: &str) -> BoxFuture<'static, Result<(), Problem>> {
        self.with_entry(id, |inner, entry| async move {
            let record = entry.get();
            if record.is_running() {
                return Err(Problem::new("STILL_RUNNING", "its container is still running"));
            }
            inner.discard_kept(&entry).await;
            subpaths::release(&inner.context.dir, &record.id).await;
            inner.volumes.await_successor(&record);
            let removed = blocking(move || fs::remove_dir_all(&entry.dir)).await.flatten();
            if_found(removed)
                .map_err(|error| io_problem("cannot remove the instance's directory", &error))?;
            lock(&inner.entries).remove(&record.id);
            Ok(())
        })
    }

    fn exec(&self, id: &str, command: Vec<String>) -> BoxFuture<'static, Result<i32, Problem>> {
        Box::pin(self.exec_output(id, command).map(|ended| Ok(ended?.0)))
    }

    fn exec_output(
        &self,
        id: &str,
        command: Vec<String>,
    ) -> BoxFuture<'static, Result<(i32, Vec<u8>), Problem>> {
        Box::pin(self.inner.clone().exec(id.to_owned(), command))
    }

    fn drop_scratch(&self, id: &str) -> BoxFuture<'static, Result<(), Problem>> {
        let (inner, entry) = (self.inner.clone(), self.inner.entry(id));
        Box::pin(async move {
            let has_scratch = |record: &Record| record.kept.is_some() && !record.is_running();
            let Some(entry) = entry.filter(|entry| entry.read(has_scratch)) else { return Ok(()) };
            inner.discard_kept(&entry).await;
            entry.store(|record| record.kept = None).await
        })
    }

    fn follow(&self, tasks: &[palisade_proto::agent::InstanceSpec]) {
        self.inner.inspections.stop_sharing();
        self.inner.follow_names(tasks);
    }

    fn takes_content(&self) -> bool {
        true
    }

    fn takes_settings(&self) -> bool {
        true
    }

    fn kill_target(
        &self,
        spec: &palisade_proto::agent::InstanceSpec,
    ) -> Option<crate::driver::Target> {
        let mut sockets = self.inner.settings.sockets.clone();
        // The engine in use may be that of earlier settings.
        let used = self.inner.engine().ok().map(|engine| engine.socket.clone());
        let used = used.or_else(|| Some(self.inner.entry(&spec.id)?.get().socket));
        let former = used.filter(|socket| !sockets.contains(socket));
        sockets.extend(former);
        let dir = record::instances_dir(&self.inner.context.dir).join(&spec.id);
        let record = crate::system::absolute(&dir.join(record::RECORD));
        Some(crate::driver::Target::RecordedContainer { sockets, name: create::name(spec), record })
    }

    fn takes_secrets(&self) -> bool {
        true
    }

    fn isolation(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }
}

fn unknown(id: &str) -> Problem {
    Problem::new("INSTANCE_UNKNOWN", format!("this node has no instance `{id}`"))
}

/// Waits until `condition` holds. Whatever changes it must call `notify_waiters`.
async fn until(changed: &Notify, mut condition: impl FnMut() -> bool) {
    loop {
        let notified = changed.notified();
        if condition() {
            return;
        }
        notified.await;
    }
}
