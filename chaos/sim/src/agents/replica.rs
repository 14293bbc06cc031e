//! The layers that `palisade serve` runs above consensus, on a simulated replica: the modules,
//! their workers, the request pipeline and the agent gateway. The listener and backups are left
//! out, because they need an operating system.

use std::{
    sync::{Arc, Mutex, OnceLock, atomic::Ordering},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use palisade_api::{
    GatewayOptions, LocalApi, LocalOptions,
    pki::{Authority, Identity},
};
use palisade_builtin::{Assembled, Settings};
use palisade_contract::{Context, Error, Running, access::NodeHistory};
use palisade_scheduler::{
    migrate,
    worker::{Options, Worker},
};
use palisade_state::{
    Command, Outcome, ReplicaId, Role, Rt, SharedStore, Store, StoreError, View, change::Watch,
    memory::MemoryStore, port::ClusterStatus,
};

use super::{
    super::{
        chores,
        nodes::{Incarnation, lock},
        world::Handle,
    },
    Fleet, cloud,
    history::EmptyHistory,
    keys::Keys,
    test_commands,
};

/// How long a node without a session keeps its instances.
pub(crate) const NODE_LOST: Duration = Duration::from_secs(6);
pub(super) const NODE_LOST_DEFAULT: Duration = Duration::from_secs(30);
const HEARTBEAT: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(50);
/// Wall time when the simulated certificates were made.
const ISSUED_MS: u64 = 1_767_225_600_000;

/// The simulated cluster's certificates. Their bytes differ between processes and do not affect a
/// run.
pub(crate) struct Pki {
    pub(crate) authority: Arc<Authority>,
    identity: Identity,
}

/// The certificates, created once per process.
pub(crate) fn pki() -> Result<&'static Pki, String> {
    static PKI: OnceLock<Result<Pki, String>> = OnceLock::new();
    let make = || {
        let authority = Authority::create("sim", ISSUED_MS).map_err(|error| error.to_string())?;
        let issued = authority.issue_replica(1, &["127.0.0.1:1".to_owned()], ISSUED_MS);
        let issued = issued.map_err(|error| error.to_string())?;
        let identity = Identity::from_pem("sim", &issued.cert_pem, &issued.key_pem);
        let identity = identity.map_err(|error| error.to_string())?;
        Ok(Pki { authority: Arc::new(authority), identity })
    };
    PKI.get_or_init(make).as_ref().map_err(Clone::clone)
}

/// A releasable handle to a replica's store, so that modules do not keep a stopped replica alive.
pub(crate) struct Held {
    id: ReplicaId,
    replica: Mutex<Option<Handle>>,
}

impl Held {
    pub(crate) fn new(replica: Handle) -> Arc<Self> {
        Arc::new(Self { id: replica.replica(), replica: Mutex::new(Some(replica)) })
    }

    /// Releases the store once the replica has stopped.
    pub(crate) fn release(&self) -> Option<Handle> {
        lock(&self.replica).take()
    }

    fn get(&self) -> Option<Handle> {
        lock(&self.replica).clone()
    }
}

const ENDED: &str = "the replica has ended";

/// Only running tasks call these methods. A stopped incarnation makes no more calls.
impl Store for Held {
    fn view(&self) -> View {
        self.get().map_or_else(|| MemoryStore::default().view(), |replica| replica.view())
    }

    fn linearizable(&self) -> BoxFuture<'_, Result<View, StoreError>> {
        let replica = self.get();
        async move {
            let Some(replica) = replica else { return Err(StoreError::Unavailable(ENDED.into())) };
            replica.linearizable().await
        }
        .boxed()
    }

    fn at_revision(&self, revision: u64) -> BoxFuture<'_, Result<View, StoreError>> {
        let replica = self.get();
        async move {
            let Some(replica) = replica else { return Err(StoreError::Unavailable(ENDED.into())) };
            replica.at_revision(revision).await
        }
        .boxed()
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        let replica = self.get();
        async move {
            let Some(replica) = replica else { return Err(StoreError::Unavailable(ENDED.into())) };
            replica.propose(command).await
        }
        .boxed()
    }

    fn propose_within(
        &self,
        command: Command,
        limit: Duration,
    ) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        let replica = self.get();
        async move {
            let Some(replica) = replica else { return Err(StoreError::Unavailable(ENDED.into())) };
            replica.propose_within(command, limit).await
        }
        .boxed()
    }

    fn watch(&self) -> Watch {
        self.get().map_or_else(|| MemoryStore::default().watch(), |replica| replica.watch())
    }

    fn watch_from(&self, revision: u64) -> Watch {
        match self.get() {
            Some(replica) => replica.watch_from(revision),
            None => MemoryStore::default().watch(),
        }
    }

    fn replica(&self) -> ReplicaId {
        self.id
    }

    fn is_firewalled(&self, replica: ReplicaId) -> bool {
        self.get().is_some_and(|own| own.is_firewalled(replica))
    }

    fn status(&self) -> ClusterStatus {
        self.get().map_or_else(|| MemoryStore::default().status(), |replica| replica.status())
    }
}

/// Assembles a replica as `palisade serve` does, and opens its gateway once the tables exist.
pub(crate) async fn serve(
    fleet: Arc<Fleet>,
    id: u64,
    life: Incarnation,
    rt: Rt,
    store: SharedStore,
) {
    if let Err(error) = serves(&fleet, id, life, rt, store).await {
        fleet.eyes.breach("start", format!("the modules of replica {id} do not start: {error}"));
    }
}

async fn serves(
    fleet: &Arc<Fleet>,
    id: u64,
    life: Incarnation,
    rt: Rt,
    store: SharedStore,
) -> Result<(), Error> {
    let pki = pki().map_err(Error::internal)?;
    let gateway = match fleet.has_default_timers.load(Ordering::Relaxed) {
        true => GatewayOptions::default(),
        false => GatewayOptions { heartbeat: HEARTBEAT },
    };
    let settings = Settings {
        version: "sim",
        bootstrap: None,
        starts_network: false,
        node_lost: fleet.grace_period(),
    };
    let more = vec![
        chores::household(rt.clone()),
        test_commands::module(),
        cloud::module(fleet, rt.clone()),
    ];
    let Assembled { registry, server } = palisade_builtin::assemble(settings, more)?;
    let context = Context::new(rt.clone(), store).with_registry(&registry);
    context.provide(super::widgets::manager(rt.clone()))?;
    context.provide::<dyn NodeHistory>(Arc::new(EmptyHistory(rt.clone())))?;
    context.ports.secret_keys.fill(Arc::new(Keys(rt.clone())))?;
    let _running = Running::start(&registry, &context).await?;
    while context.store.view().formation().is_none() {
        rt.sleep(RETRY).await;
    }
    loop {
        match migrate::run(&context, &registry).await {
            Ok(()) => break,
            Err(error) if error.retryable => rt.sleep(RETRY).await,
            Err(error) => return Err(error),
        }
    }
    let api = LocalApi::start(LocalOptions {
        authority: pki.authority.clone(),
        identity: pki.identity.clone(),
        registry: registry.clone(),
        server_module: server,
        context: context.clone(),
        gateway,
        own_address: format!("replica-{id}:2"),
    });
    fleet.attach(id, life, Arc::new(api.map_err(Error::internal)?), context.clone());
    // A lost wake-up must show, not be healed by a resync.
    let options = Options { resync: Duration::from_secs(3_600), ..Options::default() };
    for role in [Role::Controllers, Role::Scheduler] {
        let worker = Worker::new(context.clone(), &registry, role, options);
        rt.spawn("worker", worker.run(Box::pin(std::future::pending())).boxed());
    }
    // Nothing else keeps the modules alive.
    let _registry = registry;
    std::future::pending().await
}
