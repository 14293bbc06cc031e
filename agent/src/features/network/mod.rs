//! The node's side of the cluster network, and private node ports. See `docs/internals/network-node.md`.
//!
//! The plan is part of the stored spec, so all of this works without a control plane. The rules are in the kernel, and
//! outlive the agent. An agent whose spec has no plan and no private port changes nothing on its machine.
//!
//! # Invariants
//! - `RULE-1` An instance accepts only the connections that its profile allows.
//! - `RULE-2` A container sends only from its own address.
//! - `RULE-3` An instance starts only while the rules for its address and its private ports are in force.
//! - `RULE-4` A node keeps a new range only if it reaches a replica with it, and never undoes one that has passed.

mod admit;
mod conntrack;
mod firewall;
mod host;
mod iptables;
mod nft;
mod nodes;
mod ports;
mod private;
mod reach;
mod replicas;
mod rules;
mod table;
mod trial;
mod tunnel;
mod worker;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use futures::future::join4;
use palisade_node_config::{
    network::{Cidr, Plan, Report},
    section,
};
use palisade_proto::agent::NodeSpec;
use palisade_router::control;
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

pub(crate) use self::{host::capabilities, worker::remove};
use self::{nodes::Nodes, reach::Reach, trial::Trial, tunnel::Tunnel, worker::Worker};
use super::{Agent, Hooks};
use crate::system::program;
use crate::{
    driver::{Drivers, SharedDriver, docker, settings},
    sections,
    system::{links, lock},
};

/// Routes in one report. They end up in the cluster's state.
const ROUTES_MAX: usize = 256;

/// What the node's spec asks for.
#[derive(Clone, Default, PartialEq)]
struct Wanted {
    /// False until the stored spec has been read.
    is_known: bool,
    /// The plan of the spec.
    given: Arc<Plan>,
    trial: Trial,
    /// What the trial leaves of it.
    plan: Arc<Plan>,
    /// The private ports, by instance id.
    private: BTreeMap<String, BTreeSet<private::Port>>,
}

impl Wanted {
    fn is_empty(&self) -> bool {
        self.plan.range.is_none() && self.private.is_empty()
    }
}

/// The result of the worker's last pass.
#[derive(Clone, Default)]
pub(crate) struct Outcome {
    /// The pass began after the request with this number.
    serial: u64,
    wanted: Wanted,
    /// Why the network's rules are not in force.
    network: Option<String>,
    /// Why those of private ports are not.
    private: Option<String>,
    /// What the machine lacks for a network, wanted or not.
    lacks: Option<String>,
    /// `None` until they have been read.
    routes: Option<Arc<BTreeSet<Cidr>>>,
    public_key: String,
    /// How often iptables rules had been removed.
    repairs: u64,
}

/// See the module documentation.
pub(crate) struct Network {
    data_dir: PathBuf,
    drivers: Drivers,
    /// The node's address is a loopback address.
    is_local: bool,
    wanted: Mutex<Wanted>,
    /// Counts the requests for a pass of the worker.
    serial: AtomicU64,
    wake: Notify,
    /// Changes after each pass, and when the router's part may have changed.
    outcome: watch::Sender<Outcome>,
    claim: Mutex<Option<host::Claim>>,
    /// The node has passed the checks of [`Self::join`].
    has_joined: AtomicBool,
    nodes: Nodes,
    /// The replicas in the agent's configuration.
    servers: Vec<String>,
    replicas: Nodes,
    reach: Mutex<Reach>,
    /// The ids of the instances on the node.
    present: Mutex<BTreeSet<String>>,
    /// How often the router's rules may have been removed.
    reloads: AtomicU64,
    tunnel: Tunnel,
    plan_changed: Notify,
}

pub(super) fn open(agent: &mut Agent) -> Hooks {
    Some(agent.services.network())
}

impl Network {
    pub(crate) fn new(
        data_dir: &Path,
        address: &str,
        servers: &[String],
        drivers: Drivers,
    ) -> Arc<Self> {
        Arc::new(Self {
            data_dir: data_dir.to_owned(),
            drivers,
            is_local: address.parse().is_ok_and(|address: IpAddr| address.is_loopback()),
            wanted: Mutex::default(),
            serial: AtomicU64::new(0),
            wake: Notify::new(),
            outcome: watch::Sender::default(),
            claim: Mutex::default(),
            has_joined: AtomicBool::new(false),
            nodes: Nodes::default(),
            servers: servers.to_vec(),
            replicas: Nodes::default(),
            reach: Mutex::default(),
            present: Mutex::default(),
            reloads: AtomicU64::new(0),
            tunnel: Tunnel::new(data_dir),
            plan_changed: Notify::new(),
        })
    }

    /// Keeps the rules in force. It never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let worker = Worker::new(self.clone());
        join4(worker.run(), self.resolve_names(), self.run_trials(), self.probe_members()).await;
    }

    async fn resolve_names(&self) {
        self.resolve_replicas().await;
        loop {
            if timeout(tunnel::RESOLVE_EVERY, self.plan_changed.notified()).await.is_err() {
                self.nodes.refresh().await;
                self.resolve_replicas().await;
            }
            if self.tunnel.resolve(&self.plan()).await {
                self.outcome.send_modify(|_| {});
            }
        }
    }

    /// Takes the plan and the private ports from a spec. `present` are the instances that are still on the node.
    ///
    /// # Errors
    /// The plan cannot be read. The previous one then stays.
    pub(crate) fn follow(
        &self,
        spec: &NodeSpec,
        present: &BTreeSet<String>,
    ) -> serde_json::Result<()> {
        let mut plan = sections::read::<section::Network>(spec)?.unwrap_or_default();
        // Such a node has no peer on another machine, so it leaves the network to an agent here that has instances.
        if self.is_local && plan.instances.is_empty() && !self.has_joined.load(Ordering::SeqCst) {
            plan.range = None;
        }
        lock(&self.present).clone_from(present);
        self.change(|wanted| {
            if !std::mem::replace(&mut wanted.is_known, true) {
                wanted.trial.proven = self.proven_before(plan.range);
            }
            wanted.trial.follow(&plan);
            wanted.given = Arc::new(plan);
            // An instance that is stopping has left the spec, and still listens.
            wanted.private.retain(|id, _| present.contains(id));
            for instance in &spec.instances {
                let ports = private::ports_of(instance, &settings::of(instance));
                wanted.private.insert(instance.id.clone(), ports);
            }
            wanted.private.retain(|_, ports| !ports.is_empty());
        });
        Ok(())
    }

    /// Changes what is wanted, and asks for a pass if that makes a difference.
    fn change(&self, change: impl FnOnce(&mut Wanted)) {
        let mut wanted = lock(&self.wanted);
        let mut new = wanted.clone();
        change(&mut new);
        new.plan = new.trial.limit(&new.given);
        if !wanted.is_known || new.trial.is_settled() != wanted.trial.is_settled() {
            self.save_trial(&new.trial);
        }
        if let Some(reason) = new.trial.problem().filter(|_| !wanted.trial.is_undone) {
            tracing::warn!(reason, "undoing a change of the cluster network");
        }
        // The router must hear of the tunnel at once: after a restart of the agent, a plan without it would end it.
        if let Some(Err(reason)) = new.plan.range.map(|range| self.join(range)) {
            tracing::debug!(reason, "cannot join the cluster network");
        }
        if *wanted != new {
            *wanted = new;
            self.ask();
            self.plan_changed.notify_one();
        }
    }

    /// It exists while the kernel may have the network's rules.
    fn rules_file(&self) -> PathBuf {
        self.data_dir.join("network/rules")
    }

    /// Asks for a pass of the worker, and returns the request's number.
    pub(crate) fn ask(&self) -> u64 {
        let serial = self.serial.fetch_add(1, Ordering::SeqCst) + 1;
        self.wake.notify_one();
        serial
    }

    pub(crate) fn changes(&self) -> watch::Receiver<Outcome> {
        self.outcome.subscribe()
    }

    fn plan(&self) -> Arc<Plan> {
        lock(&self.wanted).plan.clone()
    }

    fn containers(&self) -> Option<&SharedDriver> {
        self.drivers.get(docker::NAME)
    }

    /// The drivers that attach instances to the network.
    fn attaching_drivers(&self) -> Vec<SharedDriver> {
        self.drivers.values().filter(|driver| driver.joins_network()).cloned().collect()
    }

    /// Decides whether the node may act on a plan. Rules and a route for a range that the node already uses would cut
    /// it off from those addresses. A node that has joined stays, also across a restart, so that its traffic continues.
    fn join(&self, range: Cidr) -> Result<(), String> {
        if self.has_joined.load(Ordering::SeqCst) {
            return Ok(());
        }
        host::network_problem().map_or(Ok(()), Err)?;
        self.claim()?;
        if !links::has_tunnel() && !links::bridges().is_ok_and(|all| !all.is_empty()) {
            let routes = links::routes()
                .map_err(|error| format!("cannot read the node's routes: {error}"))?;
            host::overlap(range, &routes).map_or(Ok(()), Err)?;
        }
        self.has_joined.store(true, Ordering::SeqCst);
        Ok(())
    }

    fn claim(&self) -> Result<(), String> {
        let mut claim = lock(&self.claim);
        if claim.is_none() {
            *claim = Some(host::Claim::new()?);
        }
        Ok(())
    }

    fn release(&self) {
        self.has_joined.store(false, Ordering::SeqCst);
        *lock(&self.claim) = None;
    }

    /// Adds the tunnel and the network's names to the router's plan.
    pub(crate) fn add_to(&self, router: &mut control::Plan) {
        router.discovery.repairs =
            self.outcome.borrow().repairs + self.reloads.load(Ordering::SeqCst);
        let plan = self.plan();
        if plan.range.is_none() || !self.has_joined.load(Ordering::SeqCst) {
            return;
        }
        router.tunnel = self.tunnel.config(&plan);
        router.discovery.network.range = plan.range;
        router.discovery.network.instances.clone_from(&plan.instances);
        router.discovery.network.profiles.clone_from(&plan.profiles);
        router.discovery.network.services.clone_from(&plan.services);
        router.discovery.network.domains.clone_from(&plan.domains);
        router.discovery.network.groups.clone_from(&plan.groups);
    }

    /// The report for the control plane; `None` while it is unknown. `router` is its status, or why it is not running.
    pub(crate) fn report(&self, router: Option<Result<&control::Status, &str>>) -> Option<Report> {
        let (outcome, mut report) = (self.outcome.borrow().clone(), Report::default());
        let routes = outcome.routes?;
        // An address inside one of the networks adds nothing.
        let mut covered = None::<Cidr>;
        let widest = routes.iter().filter(|route| {
            let is_new = covered.is_none_or(|wider| !wider.contains(route.first()));
            covered = if is_new { Some(**route) } else { covered };
            is_new || route.prefix() < 32
        });
        report.routes = widest.take(ROUTES_MAX).copied().collect();
        report.routes.extend(self.replicas.named().into_iter().filter_map(
            |address| match address {
                IpAddr::V4(address) if !address.is_loopback() => Some(Cidr::new(address, 32)),
                _ => None,
            },
        ));
        let trial = outcome.wanted.trial;
        report.declined = match outcome.network {
            Some(_) => !self.has_joined.load(Ordering::SeqCst) && !self.rules_file().exists(),
            None => trial.is_undone,
        };
        report.public_key = outcome.public_key;
        let own = [trial.problem(), outcome.lacks, outcome.network, outcome.private];
        let of_drivers = self.drivers.values().map(|driver| driver.network_problem());
        report.problems = own.into_iter().chain(of_drivers).flatten().collect();
        report.problems.dedup();
        let plan = self.plan();
        if plan.range.is_some() && self.has_joined.load(Ordering::SeqCst) {
            match router? {
                Ok(status) => tunnel::report(&status.tunnel, &mut report),
                Err(why) => report.problems.push(why.to_owned()),
            }
        } else {
            // There is no tunnel whose probes a check could wait for.
            report.checked = plan.check;
        }
        Some(report)
    }
}
