//! The daemon, `palisade agent run`. It assembles the agent's components and runs until it is stopped. Instances keep
//! running when it exits or crashes.

use std::sync::Arc;

use futures::{
    FutureExt,
    future::{BoxFuture, Either, FusedFuture, join_all, select},
};
use palisade_proto::agent::Inventory;
use tokio::sync::{oneshot, watch};

pub use crate::error::RunError;
use crate::{
    commands::{Commands, Executors, FileJournal, host},
    config::{Config, Layout},
    driver::{self, DriverFactory, SharedDriver, ShimCommand, content::Content, passable},
    engine::{Engine, Parts},
    environment,
    features::{
        Agent, FEATURES, discovery::Services, failover::Failover, logs::History, upgrade::Upgrades,
    },
    health::NetProber,
    identity::{FileIdentities, Identity},
    inventory,
    port::Rt,
    sections::Handler,
    session::{GrpcTransport, Session},
    spec::FileSpecStore,
    system::{dir_lock::DirLock, shutdown},
    uploads::Uploads,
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

/// The code that a binary adds to the agent.
#[derive(Clone, Default)]
pub struct Extensions {
    /// Drivers in addition to `process`.
    pub drivers: Vec<Arc<dyn DriverFactory>>,
    /// Handlers of plugins' sections of the node's spec.
    pub section_handlers: Vec<Handler>,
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
    crate::features::network::remove(data_dir).await.map_err(std::io::Error::other)
}

/// Runs with the `process` driver until `stop` completes. Instances and the router keep running afterwards. On a
/// node that is upgraded, it replaces this process with `exec`.
///
/// # Errors
/// The daemon cannot start. Once started, it does not exit by itself.
pub async fn run(
    rt: &Rt,
    options: RunOptions,
    stop: impl Future<Output = ()> + Send,
) -> Result<(), RunError> {
    run_with(rt, options, &Extensions::default(), stop).await
}

/// As [`run`], with more drivers.
///
/// # Errors
/// As [`run`], and when a driver refuses its settings.
pub async fn run_with_drivers(
    rt: &Rt,
    options: RunOptions,
    factories: &[Arc<dyn DriverFactory>],
    stop: impl Future<Output = ()> + Send,
) -> Result<(), RunError> {
    let extensions = Extensions { drivers: factories.to_vec(), ..Extensions::default() };
    run_with(rt, options, &extensions, stop).await
}

/// As [`run`], with a binary's own drivers and section handlers.
///
/// # Errors
/// As [`run_with_drivers`].
pub async fn run_with(
    rt: &Rt,
    options: RunOptions,
    extensions: &Extensions,
    stop: impl Future<Output = ()> + Send,
) -> Result<(), RunError> {
    options.config.check()?;
    let upgrades = Upgrades::new(rt, &options.config, &options.agent_version);
    let mut stop = std::pin::pin!(stop.fuse());
    upgrades.launch(stop.as_mut()).await?;
    if !stop.is_terminated() {
        let staged = std::pin::pin!(upgrades.staged());
        serve(rt, options, extensions, &upgrades, select(stop.as_mut(), staged).map(drop)).await?;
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
    extensions: &Extensions,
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
    let drivers =
        driver::create_all(&config, &identity, shim.clone(), &extensions.drivers, &uploads).await?;
    let resolved = inventory::with_resolved_servers(with_servers(&config, &identity)).await;
    let facts = facts_of(resolved, drivers.values().cloned().collect());
    let address = facts().address;
    let parts = Parts {
        rt: rt.clone(),
        drivers: drivers.clone(),
        store: Arc::new(FileSpecStore::new(layout.spec())),
        prober: Arc::new(NetProber::new(&address, drivers.clone())),
        node: identity.node_name.clone(),
    };
    let (engine, handle) = Engine::open(parts).await?;
    let watchdogs = watchdog::Processes::new(&config.data_dir.join("watchdogs"), shim.clone());
    let content = Content::new(&config, &address, drivers.clone()).with_uploads(&uploads);
    let services = Services::with_router(&config, &address, drivers.clone(), shim);
    let history = History::open(rt, &config.data_dir, drivers.clone(), services.router());
    let agent = Agent {
        rt: rt.clone(),
        history,
        content,
        router: services.router(),
        services,
        section_handlers: extensions.section_handlers.clone(),
        executors: Executors::built_in(&drivers, &agent_version),
        upgrades: upgrades.clone(),
        shipped: Default::default(),
        failover: None,
        setups: Vec::new(),
        tasks: Vec::new(),
        version: agent_version,
        engine: handle,
        is_member: watch::Sender::new(identity.is_member()),
        config,
        identity,
        address,
        drivers,
        uploads,
    };
    let (started, hand_over) = oneshot::channel();
    let stop = stop.then(|()| await_hand_over(hand_over));
    let engine = engine.with_watchdogs(Arc::new(watchdogs));
    let running = run_parts(agent, engine, more, facts, started);
    if let Either::Right((failed, _)) = select(std::pin::pin!(stop), Box::pin(running)).await {
        return failed;
    }
    tracing::info!("agent stopping; its instances keep running");
    Ok(())
}

/// The work that gives the node's volumes, addresses and instances to other nodes. It exists once the agent has started.
type HandOver = BoxFuture<'static, ()>;

async fn await_hand_over(mut hand_over: oneshot::Receiver<HandOver>) {
    if let Ok(work) = hand_over.try_recv() {
        work.await;
    }
}

/// A primary that loses its agent for long is stopped, and its last writes would not reach the standby.
async fn hand_over_unless_restarting(rt: Rt, failover: Failover, incarnation: String) {
    if shutdown::is_under_way(&rt).await
        || (failover.is_primary_with_standby() && shutdown::stops_agent(&rt).await)
    {
        failover.shut_down(&incarnation).await;
    }
}

/// Opens the features, and runs them with the engine and the session. It returns only if one cannot start.
async fn run_parts(
    mut agent: Agent,
    mut engine: Engine,
    more: Executors,
    facts: impl Fn() -> Inventory + Send + Sync + 'static,
    started: oneshot::Sender<HandOver>,
) -> Result<(), RunError> {
    let mut transport = GrpcTransport::new(agent.rt.clone());
    for (name, open) in FEATURES {
        let Some(feature) = open(&mut agent) else { continue };
        engine = engine.with_feature(name, feature.clone());
        transport.features.push(feature);
    }
    let Agent { rt, config, identity, mut executors, .. } = agent;
    transport.uploads = Some(agent.uploads);
    for setup in agent.setups {
        executors.extend(&setup.await?);
    }
    host::add(&mut executors, &rt, &config);
    executors.extend(&more);
    let journal = Arc::new(FileJournal::new(Layout::new(&config.data_dir).commands()));
    let (commands, commands_handle) = Commands::open(&rt, journal, executors).await?;
    let (node, name, dir) = (&identity.node_id, &identity.node_name, &config.data_dir);
    tracing::info!(%node, %name, dir = %dir.display(), "agent started");
    let session = Session {
        incarnation: format!("{:016x}{:016x}", rt.random(), rt.random()),
        rt,
        transport: Arc::new(transport),
        engine: agent.engine,
        commands: commands_handle,
        drivers: agent.drivers,
        identities: Arc::new(FileIdentities::new(&config.data_dir)),
        is_member: agent.is_member,
        agent_version: agent.version,
        inventory: Arc::new(facts),
        identity,
    };
    if let Some(failover) = agent.failover {
        let work =
            hand_over_unless_restarting(session.rt.clone(), failover, session.incarnation.clone());
        // This fails only if the agent is stopping already.
        drop(started.send(work.boxed()));
    }
    let core =
        [engine.run().boxed(), commands.run().boxed(), talk(session, agent.services).boxed()];
    join_all(core.into_iter().chain(agent.tasks)).await;
    Ok(())
}

/// The configuration, with the servers of the identity if it names none.
fn with_servers(config: &Config, identity: &Identity) -> Config {
    let mut config = config.clone();
    if config.servers.is_empty() {
        config.servers.clone_from(&identity.servers);
    }
    config
}

/// Returns a function that reads the node's inventory.
fn facts_of(config: Config, drivers: Vec<SharedDriver>) -> impl Fn() -> Inventory + use<> {
    // Probe once which limits the drivers can enforce.
    let first = inventory::with_drivers(&config, &drivers);
    move || inventory::refresh_with_drivers(&config, &first, &drivers)
}

/// Keeps a session with the control plane.
async fn talk(session: Session, services: Services) {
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
