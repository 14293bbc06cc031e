//! Follows the node's plan: it writes the files of instances and bundles, and has the router serve DNS, local addresses
//! and the ingress.
//!
//! The plan is part of the stored spec, so all of this works without a control plane. Failures are reported as
//! conditions whose code starts with `PLAN_`, and are retried.
//!
//! # Invariants
//! - `PLAN-3` A bundle's file is written or removed only below an allowed root, and through no symbolic link.
//! - `PLAN-4` A reload follows every change of files, also across a crash, and nothing else.
//! - `PLAN-5` A host file that a bundle replaces is restored when the bundle leaves.

mod files;
mod network;
mod network_report;
mod originals;
mod start;
mod sync;
mod traffic;
mod view;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock, atomic::AtomicUsize},
    time::Duration,
};

use futures::{
    FutureExt,
    channel::oneshot,
    future::{BoxFuture, Shared, select},
};
use palisade_node_config::{Plan, instance::instance_of};
use palisade_proto::agent::NodeSpec;
use palisade_router::discovery::{Discovery, hash};
use tokio::{sync::Notify, task::AbortHandle};

use self::{
    sync::{Target, Worker},
    traffic::Ingress,
    view::View,
};
use super::{Agent, Hooks};
use crate::{
    config::Config,
    driver::{Drivers, Problem, ShimCommand},
    engine::{Assignment, Connection, Feature, Handle, Hook, Launch},
    features::network::Network,
    router::Router,
    system::{absolute, lock},
};

const CHECK_EVERY: Duration = Duration::from_secs(30);
/// Conditions in one report. They end up in the cluster's state.
const CONDITIONS_MAX: usize = 20;

/// See the module documentation. Dropping the last clone ends its tasks.
#[derive(Clone)]
pub struct Services {
    inner: Arc<Inner>,
    _open: Arc<oneshot::Sender<()>>,
}

struct Inner {
    config: Config,
    data_dir: PathBuf,
    /// The node's address.
    address: String,
    drivers: Drivers,
    view: Mutex<View>,
    ingress: Mutex<Ingress>,
    router: Arc<Router>,
    network: Arc<Network>,
    /// Takes the place of the router's process.
    embedded: OnceLock<Discovery>,
    workers: Mutex<BTreeMap<Target, Arc<Worker>>>,
    /// By what they are about.
    problems: Mutex<BTreeMap<String, Problem>>,
    problems_changed: Notify,
    /// Containers whose address the driver may not know yet.
    starting: Arc<AtomicUsize>,
    closed: Shared<oneshot::Receiver<()>>,
}

pub(super) fn open(agent: &mut Agent) -> Hooks {
    let inner = agent.services.inner.clone();
    // By then the stored spec is in force, or there is none.
    agent.tasks.push(Box::pin(async move { inner.publish() }));
    agent.services.report_to(agent.engine.clone());
    Some(Arc::new(agent.services.clone()))
}

impl Services {
    /// Starts the node's DNS server, without a plan. `address` is the node's. DNS and local addresses are served in this
    /// process, and end with it. The daemon uses a router instead.
    #[must_use]
    pub fn open(config: &Config, address: &str, drivers: Drivers) -> Self {
        let services = Self::new(config, address, drivers);
        services.inner.embed();
        services
    }

    /// As [`Self::open`], but traffic goes through the node's router, which outlives this process. A router that is
    /// running keeps its plan until the agent has read its stored spec.
    pub(crate) fn with_router(
        config: &Config,
        address: &str,
        drivers: Drivers,
        shim: ShimCommand,
    ) -> Self {
        let services = Self::new(config, address, drivers);
        services.inner.supervise(shim);
        services
    }

    fn new(config: &Config, address: &str, drivers: Drivers) -> Self {
        let (open, closed) = oneshot::channel();
        let dir = &config.data_dir;
        let data_dir = absolute(dir);
        let inner = Arc::new(Inner {
            config: config.clone(),
            network: Network::new(&data_dir, address, &config.servers, drivers.clone()),
            data_dir,
            address: address.to_owned(),
            drivers,
            view: Mutex::default(),
            ingress: Mutex::default(),
            router: Arc::default(),
            embedded: OnceLock::new(),
            workers: Mutex::default(),
            problems: Mutex::default(),
            problems_changed: Notify::new(),
            starting: Arc::default(),
            closed: closed.shared(),
        });
        inner.spawn(inner.network.clone().run());
        inner.spawn(inner.clone().relay_network());
        inner.spawn(inner.clone().report_firewall());
        Self { inner, _open: Arc::new(open) }
    }

    /// Where the node's DNS server listens.
    #[must_use]
    pub fn dns_address(&self) -> Option<SocketAddr> {
        self.inner.router.state.borrow().status.as_ref()?.discovery.dns
    }

    /// Closes the listeners of this process, and removes their firewall rules. A router keeps its own.
    pub async fn close(&self) {
        if let Some(discovery) = self.inner.embedded.get() {
            discovery.close().await;
        }
    }

    /// The node was revoked, so it stops being an ingress node and deletes the keys.
    pub(crate) fn revoke(&self) {
        lock(&self.inner.ingress).is_revoked = true;
        self.inner.publish();
    }

    pub(crate) fn router(&self) -> Arc<Router> {
        self.inner.router.clone()
    }

    pub(super) fn network(&self) -> Arc<Network> {
        self.inner.network.clone()
    }

    /// Tells the engine of each change of the conditions.
    pub(super) fn report_to(&self, engine: Handle) {
        let inner = self.inner.clone();
        self.inner.spawn(async move {
            loop {
                inner.problems_changed.notified().await;
                engine.conditions_changed().await;
            }
        });
    }
}

impl Feature for Services {
    fn start(&self, launch: Launch) -> Hook<'_> {
        if launch.takes_content { Box::pin(self.inner.start(launch)) } else { launch.proceed() }
    }

    fn conditions(&self) -> Vec<Problem> {
        lock(&self.inner.problems).values().take(CONDITIONS_MAX).cloned().collect()
    }

    fn connected<'a>(&'a self, session: &'a Connection) -> BoxFuture<'a, ()> {
        Box::pin(network_report::report(session.channel.clone(), &self.inner.router))
    }

    /// It also follows the sections of the ingress and the network, because the router gets all three as one plan.
    fn follow(&self, node: &Assignment<'_>) {
        if node.is_suspended {
            return;
        }
        // An instance is there until its last task is gone.
        let present = node.present.iter().flat_map(|id| [id, instance_of(id)]);
        let (spec, present) = (node.spec, present.map(str::to_owned).collect());
        let inner = &self.inner;
        let plan = Plan::parse(&spec.plan).map_err(|error| {
            let why = format!(
                "the agent cannot read its plan and keeps the previous one ({error}); check that it runs the same \
                 release as the replicas"
            );
            Problem::new("PLAN_INVALID", why)
        });
        inner.report("plan", plan.as_ref().err().cloned());
        inner.follow_ingress(spec);
        inner.follow_network(spec, &present);
        let Ok(plan) = plan else { return inner.publish() };
        let old = {
            let mut view = lock(&inner.view);
            let new = View::new(plan, spec, present, &view, &inner.data_dir);
            std::mem::replace(&mut *view, new)
        };
        inner.publish();
        inner.sync_changes(&old);
    }

    fn forget(&self, id: &str, _: Option<&NodeSpec>) {
        let was_member = {
            let mut view = lock(&self.inner.view);
            view.present.remove(id);
            view.members.remove(id).is_some()
        };
        if let Some(worker) = lock(&self.inner.workers).get(&Target::Instance(id.to_owned())) {
            worker.wake.notify_one();
        }
        if was_member {
            self.inner.publish();
        }
    }
}

impl Inner {
    /// Runs a task until it ends or [`Services`] is dropped.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let task: BoxFuture<'static, ()> = Box::pin(task);
        tokio::spawn(select(self.closed.clone(), task).map(drop)).abort_handle()
    }

    /// Sets or clears the condition about `subject`.
    fn report(&self, subject: &str, problem: Option<Problem>) {
        let mut problems = lock(&self.problems);
        if problems.get(subject) == problem.as_ref() {
            return;
        }
        match problem {
            Some(problem) => {
                tracing::warn!(code = %problem.code, reason = %problem.message, "plan not applied");
                problems.insert(subject.to_owned(), problem)
            }
            None => problems.remove(subject),
        };
        self.problems_changed.notify_one();
    }
}
