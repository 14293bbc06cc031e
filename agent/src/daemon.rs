//! The daemon, `palisade agent run`. It assembles the agent's components and runs until it is stopped. Instances keep
//! running when it exits or crashes.

use std::sync::Arc;

use futures::{
    FutureExt,
    future::{FusedFuture, join3, select},
};

use crate::{
    commands::{Commands, Executors, FileJournal, JournalError, host},
    config::{Config, ConfigError, Layout},
    disk_watch,
    driver::{self, DriverFactory, SharedDriver, ShimCommand, content::Content, passable},
    engine::{Engine, Parts},
    environment,
    health::NetProber,
    history::History,
    identity::{FileIdentities, Identity, IdentityError},
    inventory,
    lock::{DirLock, LockError},
    port::Rt,
    services::Services,
    session::{GrpcTransport, Session},
    shipping::Shipping,
    spec::{FileSpecStore, SpecError},
    telemetry::Telemetry,
    upgrade::Upgrades,
    uploads::Uploads,
    volumes::VolumeWork,
    watchdog,
};

/// What the daemon needs.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// The configuration, from [`Config::load`] and the command line.
    pub config: Config,
    /// How this program is run as the shim; normally [`ShimCommand::current`].
    pub shim: ShimCommand,
    /// The version of this program.
    pub agent_version: String,
    /// Executors for additional kinds of command.
    pub executors: Executors,
}

/// Why the daemon does not run.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory is in use.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The identity cannot be read.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The node has not joined.
    #[error(
        "{dir} contains no node identity: run `palisade agent join` first, using the command that `palisade join-token create` prints"
    )]
    NotJoined {
        /// The data directory.
        dir: String,
    },
    /// The site's server cannot start.
    #[error(
        "cannot serve network boot; check that --site is a free port on an address of this node"
    )]
    Site(#[source] std::io::Error),
    /// The stored spec cannot be used.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// The journal of commands cannot be used.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// An upgraded binary cannot be chosen or started.
    #[error("cannot switch binaries: check {dir}, or remove it to run the installed binary")]
    Upgrade {
        /// The directory of downloaded binaries.
        dir: String,
        /// The system's error.
        #[source]
        source: std::io::Error,
    },
}

/// Ends the routers of a node whose agent is not running, and with them its DNS, local addresses and ingress. Returns
/// how many there were.
///
/// # Errors
/// If one cannot be reached or signalled.
pub async fn stop_router(data_dir: &std::path::Path) -> std::io::Result<usize> {
    palisade_router::process::stop(&palisade_router::control::Dir::path_in(data_dir)).await
}

/// Removes the firewall rules and bridges of a node whose agent and instances are not running. The agent installs them
/// again when it starts.
///
/// # Errors
/// If something cannot be removed.
pub async fn remove_network(data_dir: &std::path::Path) -> std::io::Result<()> {
    crate::network::remove(data_dir).await.map_err(std::io::Error::other)
}

/// Runs with the `process` driver until `stop` completes. Instances and the router keep running afterwards.
///
/// # Errors
/// The daemon cannot start. Once started, it does not exit by itself.
pub async fn run(
    rt: &Rt,
    options: RunOptions,
    stop: impl Future<Output = ()> + Send,
) -> Result<(), RunError> {
    run_with_drivers(rt, options, &[], stop).await
}

/// As [`run`], with more drivers. On a node that is upgraded, both replace this process with `exec`.
///
/// # Errors
/// As [`run`], and when a driver refuses its settings.
pub async fn run_with_drivers(
    rt: &Rt,
    options: RunOptions,
    factories: &[Arc<dyn DriverFactory>],
    stop: impl Future<Output = ()> + Send,
) -> Result<(), RunError> {
    options.config.check()?;
    let upgrades = Upgrades::new(rt, &options.config, &options.agent_version);
    let mut stop = std::pin::pin!(stop.fuse());
    upgrades.launch(stop.as_mut()).await?;
    if !stop.is_terminated() {
        let staged = std::pin::pin!(upgrades.staged());
        serve(rt, options, factories, &upgrades, select(stop.as_mut(), staged).map(drop)).await?;
    }
    if stop.is_terminated() || stop.now_or_never().is_some() {
        Ok(())
    } else {
        Err(upgrades.restart())
    }
}

async fn serve(
    rt: &Rt,
    options: RunOptions,
    factories: &[Arc<dyn DriverFactory>],
    upgrades: &Upgrades,
    stop: impl Future<Output = ()> + Send,
) -> Result<(), RunError> {
    let RunOptions { config, shim, agent_version, executors: more } = options;
    environment::check()?;
    environment::raise_open_files();
    let _lock = DirLock::acquire(&config.data_dir)?;
    let layout = Layout::new(&config.data_dir);
    let_users_pass(&config, &layout);
    let identity = identity_of(&config)?;
    let uploads = Uploads::new(&config.data_dir);
    let drivers = driver::create_all(&config, &identity, shim.clone(), factories, &uploads).await?;
    let facts = facts_of(&config, &identity, drivers.values().cloned().collect());
    let address = facts().address;
    let parts = Parts {
        rt: rt.clone(),
        drivers: drivers.clone(),
        store: Arc::new(FileSpecStore::new(layout.spec())),
        prober: Arc::new(NetProber::new(&address, drivers.clone())),
        node: identity.node_name.clone(),
    };
    let (engine, handle) = Engine::open(parts).await?;
    let history = History::open(rt, &config.data_dir, drivers.clone());
    crate::ssh::start(rt, &config, &identity.node_id, handle.sections());
    uploads.start(rt, handle.sections());
    let content = Content::new(&config, &address, drivers.clone()).with_uploads(&uploads);
    let services = Services::with_router(&config, &address, drivers.clone(), shim.clone());
    let engine = engine.with_content(content.clone()).with_services(services.clone());
    services.begin();
    let watchdogs = watchdog::Processes::new(&config.data_dir.join("watchdogs"), shim);
    let engine = engine.with_watchdogs(Arc::new(watchdogs)).with_recorder(history.recorder());
    let mut executors = Executors::built_in(&drivers, &agent_version);
    executors.add(content.volume_deleter());
    executors.add(Arc::new(uploads.clone()));
    let home = (config.data_dir.as_path(), identity.lineage.as_str());
    let volumes = VolumeWork::new(home, content.volumes(), drivers.clone(), uploads.clone());
    volumes.start(rt, handle.sections(), &mut executors);
    executors.add(Arc::new(host::Run::new(rt, &config)));
    executors.add(Arc::new(host::Reboot::new(rt, &config)));
    upgrades.add_executors(&mut executors, handle.sections());
    let site = crate::site::start(rt, &config, handle.sections(), &mut executors);
    site.await.map_err(RunError::Site)?;
    executors.extend(&more);
    let journal = Arc::new(FileJournal::new(layout.commands()));
    let (commands, commands_handle) = Commands::open(rt, journal, executors).await?;
    let (node, name, dir) = (&identity.node_id, &identity.node_name, &config.data_dir);
    tracing::info!(%node, %name, dir = %dir.display(), "agent started");
    let (sent, _shipping) = Shipping::new(rt, &handle, history.archive(), name, &config).start();
    let telemetry = Telemetry::new(rt, &handle, &drivers, services.router(), &agent_version, sent);
    let telemetry = std::pin::pin!(telemetry.run(address, config.metrics()?));
    let sampling = history.usage().run(handle.clone(), drivers.clone(), services.router());
    let disks = disk_watch::run(rt, handle.clone(), dir, drivers.clone(), uploads.clone());
    let keeping = Box::pin(join3(history.clone().run(handle.sections()), sampling, disks));
    let transport = GrpcTransport::new(rt.clone()).with_transfers(uploads, volumes, history);
    let session = Session {
        rt: rt.clone(),
        transport: Arc::new(transport.with_router(services.router()).with_tokens(&content)),
        engine: handle,
        commands: commands_handle,
        drivers,
        identities: Arc::new(FileIdentities::new(&config.data_dir)),
        agent_version,
        incarnation: format!("{:016x}{:016x}", rt.random(), rt.random()),
        inventory: Arc::new(facts),
        identity,
    };
    let (engine, talk) = (std::pin::pin!(engine.run()), std::pin::pin!(talk(session, &services)));
    let commands = select(Box::pin(commands.run()), select(telemetry, keeping));
    select(std::pin::pin!(stop), select(engine, select(commands, talk))).await;
    tracing::info!("agent stopping; its instances keep running");
    Ok(())
}

/// Returns a function that reads the node's inventory.
fn facts_of(
    config: &Config,
    identity: &Identity,
    drivers: Vec<SharedDriver>,
) -> impl Fn() -> palisade_proto::agent::Inventory + use<> {
    let mut config = config.clone();
    if config.servers.is_empty() {
        config.servers.clone_from(&identity.servers);
    }
    // Probe once which limits the drivers can enforce.
    let first = inventory::with_drivers(&config, &drivers);
    move || inventory::refresh_with_drivers(&config, &first, &drivers)
}

/// Keeps a session with the control plane. It never returns.
async fn talk(session: Session, services: &Services) {
    let has_servers = !session.identity.servers.is_empty();
    if session.identity.revoked {
        tracing::error!(
            "this node was revoked; its instances keep running; run `palisade agent join` with a new token"
        );
    } else {
        session.run().await;
    }
    // A session that knows a server ends only when the node is revoked.
    if has_servers {
        services.revoke();
    }
    std::future::pending::<()>().await;
}

/// Lets instances that run as other users reach their directories. Each file is protected by its own mode.
fn let_users_pass(config: &Config, layout: &Layout) {
    for dir in [config.data_dir.clone(), layout.instances()] {
        if let Err(error) = passable(&dir) {
            tracing::warn!(dir = %dir.display(), %error, "cannot make the directory traversable for instance users");
        }
    }
}

/// The node's identity, with all known servers.
fn identity_of(config: &Config) -> Result<Identity, RunError> {
    let mut identity = Identity::load(&config.data_dir)?
        .ok_or_else(|| RunError::NotJoined { dir: config.data_dir.display().to_string() })?;
    // Configured servers are tried after those learned from the control plane.
    for server in &config.servers {
        if !identity.servers.contains(server) {
            identity.servers.push(server.clone());
        }
    }
    Ok(identity)
}
