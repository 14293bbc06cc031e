//! `palisade serve`: one replica of the control plane, put together and run.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, TryFutureExt};
use palisade_api::{
    ApiOptions, ApiServer, GatewayOptions,
    pki::{Authority, Identity as Certificate, Material},
};
use palisade_audit::key::ClusterSeal;
use palisade_backup::Source;
use palisade_capacity::plugins;
use palisade_cli::output::{Exit, Failure, Outcome, failure::chain};
use palisade_contract::{Context, Running};
use palisade_events::http::Https;
use palisade_metrics::Collectors;
use palisade_raft::{
    IdentityError, LogSizes, Member, Neighbours, Replica, ReplicaOptions, StartError, TokioRuntime,
    backup::BackupKey,
    disk::{DirLock, StdFiles},
};
use palisade_scheduler::{migrate, worker};
use palisade_state::{Role, Rt, Store};

use self::{history_port::ReplicaHistory, members::ReplicaMembers};
use crate::{
    builder::{Assembled, Builder, Settings},
    replica::{
        dir::{DirError, ReplicaDir},
        init::NewReplica,
        join, pki_files, shared,
    },
};

mod audit_sinks;
mod ballast;
mod batched;
mod certificate;
mod event_file;
mod history_port;
pub mod log;
mod members;
mod metrics;
mod open_files;
mod own_certificate;
#[cfg(debug_assertions)]
mod rehearsal;
mod renewer;
pub(crate) mod spans;
#[cfg(test)]
mod tests;

/// How long agents and requests get to go elsewhere when the replica stops.
const GRACE: Duration = Duration::from_secs(2);
/// Pause between attempts to reach a quorum while the cluster starts.
const RETRY: Duration = Duration::from_millis(50);
/// How often to check the replica for a fault.
const FAULT_CHECK: Duration = Duration::from_millis(200);
/// The workers that a replica runs by default.
pub(crate) const ALL_ROLES: [Role; 2] = [Role::Controllers, Role::Scheduler];

/// What a replica is run with.
pub struct ServeOptions {
    /// Its directory, as `palisade init` made it.
    pub dir: PathBuf,
    /// The binary's modules and plugins.
    pub builder: Builder,
    /// A new address for the cluster to record.
    pub advertise: Option<NewReplica>,
}

impl ServeOptions {
    /// A replica of the built-in modules.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, builder: Builder::new(), advertise: None }
    }
}

/// A thread with a runtime of its own. The consensus core runs on one, so that no long poll of the
/// API can keep it from its heartbeats.
struct Island {
    handle: tokio::runtime::Handle,
    stop: Option<tokio::sync::oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Island {
    fn start(name: &str) -> std::io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            // An error means that the sender was dropped, which also stops the runtime.
            let _ = runtime.block_on(stopped);
        })?;
        Ok(Self { handle, stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for Island {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // The thread only panics if its runtime does; there is nothing left to do about it.
            let _ = thread.join();
        }
    }
}

/// Runs a replica until `stop` ends or the replica fails.
///
/// # Errors
/// What keeps it from starting, or the fault that made it stop.
pub async fn run(options: ServeOptions, stop: impl Future<Output = ()> + Send) -> Outcome {
    run_with_roles(options, &ALL_ROLES, stop).await
}

/// As [`run`], with only the workers of these roles. There must be at least one: a replica without a worker accepts no
/// agents.
pub(crate) async fn run_with_roles(
    options: ServeOptions,
    roles: &[Role],
    stop: impl Future<Output = ()> + Send,
) -> Outcome {
    // Check added modules before opening files or contacting peers. They are assembled again below with this replica's
    // settings. A test checks the built-in modules.
    if options.builder.added().next().is_some() {
        options.builder.check().map_err(|error| refused("cannot assemble the modules", &error))?;
    }
    // Lock first, so that no repair or recovery changes the directory while it is read.
    let only = options.dir.is_dir().then(|| DirLock::acquire(&options.dir)).transpose();
    let _only = only.map_err(|error| failed("cannot start", &error))?;
    let dir = ReplicaDir::read(&options.dir).map_err(|error| cannot_start(&options.dir, &error))?;
    // Check the log before the free space, so that a missing disk is not reported as a full one.
    dir.check_log().map_err(|error| cannot_start(&dir.path, &error))?;
    palisade_raft::room_for_new(&StdFiles, &dir.data(), &LogSizes::default())
        .map_err(|error| failed("cannot start the replica", &error))?;
    if let Err(error) = BackupKey::load(&dir.pki("backup.key"))
        && !join::lacks_secrets(&dir)
    {
        let error = chain(&error);
        tracing::warn!(
            error,
            "this replica cannot create backups: copy pki/backup.key from another replica"
        );
    }
    open_files::raise();
    let island = Island::start("raft").map_err(|error| failed("cannot start a thread", &error))?;
    let rt: Rt = Arc::new(TokioRuntime::current().map_err(|error| failed("no runtime", &error))?);
    let neighbours = join::neighbours(&dir, options.advertise.as_ref())?;
    let mut stop = std::pin::pin!(stop.fuse());
    if join::lacks_secrets(&dir) {
        let mut let_in = Box::pin(join::first_steps(&dir, rt.clone(), &neighbours).fuse());
        futures::select_biased! {
            () = stop => return Ok(()),
            let_in = let_in => let_in?,
        }
    }
    let mut material = load_pki(&dir)?;
    let source = dir.backup_source(&material.authority);
    let assembled = assemble(&options.builder, &dir, &source)?;
    let replica = start_replica(&dir, &material, &island, neighbours.clone()).await?;
    certificate::keep_current(&dir, &mut material, &replica, &neighbours)?;
    let pki = Pki { material, source, neighbours };
    let (ballast, _ends_when_dropped) = ballast::keep(dir.data()).remote_handle();
    rt.spawn("ballast", Box::pin(ballast));
    let result = with_replica(assembled, &dir, pki, rt, replica.clone(), roles, stop).await;
    let stopping = replica.clone();
    let stopped = island.handle.spawn(async move { stopping.shutdown().await }).await;
    if stopped.is_err() {
        tracing::warn!("the replica did not stop cleanly, but its log is intact");
    }
    result
}

/// Converts a module's error to a failure, with its hint.
fn refused(what: &str, error: &palisade_contract::Error) -> Failure {
    let failure = failed(what, error);
    match &error.hint {
        Some(hint) => failure.hint(hint),
        None => failure,
    }
}

/// The modules of this replica.
fn assemble(builder: &Builder, dir: &ReplicaDir, source: &Source) -> Outcome<Assembled> {
    let settings = Settings {
        bootstrap: dir.bootstrap.clone().map(Into::into),
        starts_network: dir.bootstrap.as_ref().is_some_and(|file| file.network),
        node_lost: Duration::from_millis(dir.config.node_lost_ms),
        backups: Some(source.clone()),
    };
    let sinks = audit_sinks::ConfiguredSinks::new(&dir.config.audit, &dir.path);
    let sinks = sinks.map_err(|why| Failure::usage(format!("[audit] in replica.toml: {why}")))?;
    let builder = builder.clone().module(sinks).module(event_file::EventFile::new(&dir.path));
    builder.assemble(settings).map_err(|error| refused("cannot assemble the modules", &error))
}

fn failed(what: &str, error: &(dyn std::error::Error + 'static)) -> Failure {
    Failure::caused(what, error)
}

/// The failure for an unusable directory, with the command that fixes it, if there is one.
fn cannot_start(dir: &Path, error: &DirError) -> Failure {
    let failure = failed("cannot start", error);
    let identity = dir.join("identity.json");
    match error {
        DirError::LogGone { .. } => repairable(dir, failure),
        DirError::Read { path, .. } | DirError::Malformed { path, .. }
            if *path == identity && dir.join("replica.toml").exists() =>
        {
            repairable(dir, failure)
        }
        _ => failure,
    }
}

/// Its exit code lets systemd try again, because the address may only be late.
fn address_is_gone(dir: &ReplicaDir, peer_listen: std::net::SocketAddr) -> Failure {
    let (old, peer_port) = (peer_listen.ip(), peer_listen.port());
    let api_port = dir.config.api_listen.port();
    let detail = format!("cannot start the replica: this machine does not have the address {old}");
    Failure::new(Exit::Error, detail).hint(format!(
        "if its address has changed to NEW, replace {old} with NEW in {}, put advertise = \"NEW:{peer_port},{api_port}\" \
         on the first line, and restart the replica; for agents and contexts, see \"Change a replica's address\" in \
         docs/guides/members.md",
        dir.path.join("replica.toml").display()
    ))
}

fn repairable(dir: &Path, failure: Failure) -> Failure {
    failure.hint(format!(
        "`palisade cluster repair {}` shows a repair plan: the replica rejoins under a new id and copies the \
         data from the others; its old data is kept",
        dir.display()
    ))
}

/// A replica's certificates, with the backup source and the addresses that renewing them involves.
struct Pki {
    material: Material,
    source: Source,
    neighbours: Neighbours,
}

fn load_pki(dir: &ReplicaDir) -> Outcome<Material> {
    pki_files::settle(dir)?;
    let authority = Authority::load(&dir.pki("ca.pem"), &dir.pki("ca.key"))
        .map_err(|error| repairable(&dir.path, failed("cannot use the cluster's CA", &error)))?;
    let certificate = Certificate::load(&dir.pki("replica.pem"), &dir.pki("replica.key"));
    let certificate = certificate.map_err(|error| {
        repairable(&dir.path, failed("cannot use the replica's certificate", &error))
    })?;
    pki_files::beside(dir, Material::new(Arc::new(authority), certificate))
}

async fn start_replica(
    dir: &ReplicaDir,
    material: &Material,
    island: &Island,
    neighbours: Neighbours,
) -> Outcome<Arc<Replica>> {
    dir.member().map_err(|error| failed("cannot start", &error))?;
    let tls = renewer::peer_tls(material);
    let rt: Rt = Arc::new(TokioRuntime::new(island.handle.clone()));
    let mut options =
        ReplicaOptions::new(dir.data(), dir.identity.clone(), dir.config.peer_listen, tls, rt);
    options.neighbours = neighbours;
    options.tuning = dir.config.consensus.tuning();
    #[cfg(debug_assertions)]
    rehearsal::allow_for_load(&mut options.tuning);
    options.tuning.history.retention = dir.config.history.into();
    #[cfg(debug_assertions)]
    rehearsal::rehearse(&mut options.tuning)?;
    let started = island.handle.spawn(Replica::start_on_tokio(options)).await;
    let started = started.map_err(|error| failed("the replica panicked during startup", &error))?;
    let replica = started.map_err(|error| match error {
        StartError::Removed(told) | StartError::Copy(told) => Failure::new(Exit::Conflict, told),
        StartError::Lost(told) => repairable(&dir.path, Failure::new(Exit::Conflict, told)),
        error @ StartError::Identity(IdentityError::Foreign { .. }) => {
            let failure = failed("cannot start the replica", &error);
            repairable(&dir.path, failure).note(format!(
                "unless files from two directories were mixed, the corrupt file is the other one, {}: it has no checksum",
                dir.path.join("identity.json").display()
            ))
        }
StartError::Listen { addr, source } if source.kind() == std::io::ErrorKind::AddrNotAvailable => address_is_gone(dir, addr),
        error if error.is_damage() => {
            repairable(&dir.path, failed("cannot start the replica", &error))
        }
        error => failed("cannot start the replica", &error),
    })?;
    // It has a log now, and cannot have voted yet: it learns of the other members later, in `form`.
    dir.mark_started().map_err(|error| failed("cannot mark the replica as started", &error))?;
    Ok(replica)
}

/// Builds the webhook sender.
fn webhooks(dir: &ReplicaDir, rt: &Rt) -> Outcome<Arc<Https>> {
    let wrong = |why| Failure::new(Exit::Usage, format!("[webhooks] in replica.toml: {why}"));
    let mut options = dir.config.webhooks.options().map_err(wrong)?;
    options.ca_file = options.ca_file.map(|file| dir.path.join(file));
    let https = Https::new(rt.clone(), &options);
    https
        .map(Arc::new)
        .map_err(|error| failed("cannot read the trusted server certificates", &error))
}

/// Runs everything above consensus.
async fn with_replica(
    assembled: Assembled,
    dir: &ReplicaDir,
    pki: Pki,
    rt: Rt,
    replica: Arc<Replica>,
    roles: &[Role],
    stop: impl Future<Output = ()> + Send,
) -> Outcome {
    let context = Context::new(rt, replica.clone()).with_registry(&assembled.registry);
    let filled = context.ports.members.fill(Arc::new(ReplicaMembers(replica.clone())));
    let history = Arc::new(ReplicaHistory::of(&replica));
    let filled = filled.and_then(|()| context.ports.history.fill(history));
    let keys = crate::replica::secret_keys::of(dir, &replica);
    let keys =
        keys.map_err(|error| failed("cannot read the secret encryption keys in pki/", &error))?;
    let filled = filled.and_then(|()| context.ports.secret_keys.fill(Arc::new(keys)));
    let authority = &pki.material.authority;
    let seal = ClusterSeal::derive(&authority.key_der(), authority.lineage());
    let seal = seal.map_err(|error| failed("cannot start", &error))?;
    let seal = Arc::new(renewer::LiveSeal::new(seal));
    let filled = filled.and_then(|()| context.ports.seal.fill(seal.clone()));
    let webhooks = webhooks(dir, &context.rt)?;
    let filled = filled.and_then(|()| context.ports.webhooks.fill(webhooks));
    let plugins = dir.config.resource_plugins.load(&dir.path);
    let plugins = plugins.map_err(|error| failed("cannot load the resource plugins", &error))?;
    let filled = filled.and_then(|()| context.provide(Arc::new(plugins)));
    let hooks = palisade_ingress::DnsHooks::new(dir.path.join("dns-hooks"));
    let filled = filled.and_then(|()| context.provide(Arc::new(hooks)));
    let absence = dir.config.api.absence_limit().map_err(Failure::usage)?;
    let filled = filled.and_then(|()| context.provide(Arc::new(absence)));
    let filled = filled.and_then(|()| context.provide(Arc::new(Collectors::default())));
    filled.map_err(|error| refused("cannot set up the services that modules use", &error))?;
    let running = Running::start(&assembled.registry, &context).await;
    let running = running.map_err(|error| refused("cannot start the modules", &error))?;
    let result = with_modules(assembled, dir, (pki, seal), context, replica, roles, stop).await;
    // `MOD-1`: stop the modules even after a failure.
    running.stop().await;
    result
}

/// The API's context, whose store batches calls. Workers use the store directly, so that their heartbeats never wait
/// for a batch.
fn of_api(context: &Context, replica: &Replica) -> Context {
    let batched =
        batched::Batched::new(context.store.clone(), context.rt.clone(), replica.runtime());
    let mut context = context.clone();
    context.store = Arc::new(batched);
    context
}

/// Runs the API and the workers. When it ends, neither uses the modules any more.
async fn with_modules(
    Assembled { registry, server }: Assembled,
    dir: &ReplicaDir,
    (pki, seal): (Pki, Arc<renewer::LiveSeal>),
    context: Context,
    replica: Arc<Replica>,
    roles: &[Role],
    stop: impl Future<Output = ()> + Send,
) -> Outcome {
    let rt = context.rt.clone();
    // PKI-3: until the replica is ready, its view may lack revocations from the tail of the log.
    if let Some(certificates) = context.ports.certificates.filled() {
        certificates.presume(replica.revoked_at_start().clone());
    }
    // A replica that was part of a cluster before answers local reads without a quorum.
    let is_current = migrate::is_current(&replica.view(), &registry);
    let open = Arc::new(AtomicBool::new(is_current.unwrap_or(false)));
    let settings = shared::of(&dir.config, &dir.path)
        .map_err(|error| failed("cannot read webhooks.caFile", &error))?;
    let mut metrics = metrics::registry(&context, &registry, &replica, dir);
    let own = own_certificate::Reloader::new(dir, &replica, &pki.neighbours, &mut metrics);
    let api = ApiServer::start(ApiOptions {
        listen: dir.config.api_listen.to_string(),
        authority: pki.material.authority.clone(),
        identity: pki.material.identity.clone(),
        registry: registry.clone(),
        server_module: server,
        context: of_api(&context, &replica),
        metrics,
        limits: dir.config.limits.into(),
        gateway: GatewayOptions {
            heartbeat: Duration::from_millis(dir.config.heartbeat_ms.into()),
        },
        open: open.clone(),
    })
    .await
    .map_err(|error| failed("cannot serve the API", &error))?;
    api.mount(crate::cli::ui::console(&registry));
    let live = api.live().clone();
    metrics::add_certificates(&context, live.clone());
    let unusable = |error| failed("cannot use the replica's certificates", &error);
    live.replace(pki.material).map_err(unusable)?;
    own.into_iter().for_each(|own| own.start(&live, &rt));
    let moving = (pki.neighbours, live);
    let keeper = renewer::Keeper::new(dir, &context, &replica, moving, (seal, pki.source));
    // `JOIN-2`
    let members: Option<Vec<Member>> =
        (!dir.is_joined()).then(|| dir.config.members.iter().map(Into::into).collect());
    let mut stop = std::pin::pin!(stop.fuse());
    let mut fault = std::pin::pin!(fault(&rt, &replica).fuse());
    let mut ready =
        Box::pin(become_ready(&rt, &replica, members.as_deref(), &context, &registry).fuse());
    let started = futures::select_biased! {
        () = stop => None,
        why = fault => Some(Err(why)),
        ready = ready => Some(ready),
    };
    let result = match started {
        None => Ok(()),
        Some(Err(failure)) => Err(failure),
        Some(Ok(())) => {
            tracing::info!(replica = %replica.replica(), "the replica is ready");
            open.store(true, Ordering::Release);
            let workers = Workers::start(&context, &registry, roles);
            let mut keeping = Box::pin(
                futures::future::join(shared::record(&context, &settings), keeper.run()).fuse(),
            );
            let result = futures::select_biased! {
                () = stop => Ok(()),
                why = fault => Err(why),
                ((), never) = keeping => match never {},
            };
            tracing::info!("stopping");
            // Agents first: a replica without workers keeps no session.
            api.drain_agents(GRACE / 2).await;
            workers.stop().await;
            result
        }
    };
    api.shutdown(GRACE).await;
    result
}

/// Waits for the replica to fail, and returns the reason.
async fn fault(rt: &Rt, replica: &Replica) -> Failure {
    loop {
        if let Some(reason) = replica.fault() {
            if replica.is_barred() {
                return Failure::new(Exit::Conflict, reason);
            }
            return Failure::new(Exit::Error, format!("the replica stopped: {reason}")).hint(
                "the other replicas are not affected; fix the reported problem and restart this one; if it then \
                 reports corrupt data, rejoin it with `palisade cluster repair`",
            );
        }
        rt.sleep(FAULT_CHECK).await;
    }
}

/// Forms the cluster where that is still to be done, waits for a quorum and migrates the tables.
async fn become_ready(
    rt: &Rt,
    replica: &Arc<Replica>,
    members: Option<&[Member]>,
    context: &Context,
    registry: &palisade_contract::Registry,
) -> Outcome {
    let mut told = false;
    loop {
        let formed = match members {
            Some(members) => replica.form(members).await,
            None => replica.join().await,
        };
        match formed {
            Ok(()) => match migrate::run(context, registry)
                .and_then(|()| plugins::announce(context))
                .await
            {
                Ok(()) => return Ok(()),
                Err(error) if error.retryable => tracing::debug!(%error, "not migrated yet"),
                Err(error) => return Err(refused("cannot migrate the tables", &error)),
            },
            Err(error @ palisade_raft::FormError::NotAMember(_)) => {
                return Err(failed("cannot form the cluster", &error));
            }
            Err(error) => {
                if !std::mem::replace(&mut told, true) {
                    tracing::info!(%error, "waiting for a quorum of replicas");
                }
            }
        }
        rt.sleep(RETRY).await;
    }
}

/// The workers of this replica.
struct Workers {
    stops: Vec<tokio::sync::oneshot::Sender<()>>,
    ended: Vec<tokio::sync::oneshot::Receiver<()>>,
}

impl Workers {
    fn start(context: &Context, registry: &palisade_contract::Registry, roles: &[Role]) -> Self {
        let mut workers = Self { stops: vec![], ended: vec![] };
        for role in ALL_ROLES {
            if !roles.contains(&role) {
                tracing::info!(?role, "--roles omits this role, so another replica must run it");
                continue;
            }

            let (stop, stopped) = tokio::sync::oneshot::channel();
            let (end, ended) = tokio::sync::oneshot::channel();
            let worker =
                worker::Worker::new(context.clone(), registry, role, worker::Options::default());
            let task = async move {
                worker.run(Box::pin(stopped.map(drop))).await;
                // Nobody waits when the process ends without a drain.
                let _ = end.send(());
            };
            context.rt.spawn("worker", Box::pin(task));
            workers.stops.push(stop);
            workers.ended.push(ended);
        }
        workers
    }

    async fn stop(self) {
        drop(self.stops);
        futures::future::join_all(self.ended).await;
    }
}
