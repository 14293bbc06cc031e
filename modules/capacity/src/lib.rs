//! The capacity module: pools, the allocations on each node, and the placement of pending allocation requests.
//!
//! # Invariants
//! - `C1` The total in a node's ledger is the sum of its allocations, and each allocation is a
//!   placed request. The placer never allocates more than the node offered in the view that the
//!   transaction was checked against, of any plugin.

pub mod api;
mod assignments;
mod check;
mod cli;
mod fit;
mod images;
pub mod kept;
mod ledger;
mod metrics;
mod mirror;
pub mod moves;
mod node_methods;
mod nodes;
mod pending;
mod per_node;
mod placer;
pub mod plugins;
pub mod pools;
mod port;
mod queue;
pub mod realloc;
mod rebalance;
mod reconnecting;
mod relocate;
mod replace_port;
mod request;
pub mod reserved;
mod resize;
pub mod service;
pub mod succession;
#[cfg(test)]
mod tests;
mod waits;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use futures::future::{BoxFuture, ready};
use palisade_contract::{
    Catalog, Context, Finding, Method, Module, Reconciler, Result, Sweep, cli::CliGroup,
    node::Node, node_spec::NodeSpecPart, ports::Nodes,
};
use palisade_scheduler::{placement::rules, resources::Manager};
use palisade_state::{Declared, SharedStore, Tx, View, past::Kept};

pub use images::ImageLocality;
pub use nodes::NodeWatch;
pub(crate) use placer::Placer;
pub use request::admit_counted;

/// The reconciler that places pending demands; its keys are pools.
pub const PLACER_KIND: &str = "capacity.placer";

/// The reconciler that looks at nodes that changed; its keys are node ids. Inventory wakes it.
pub const NODES_KIND: &str = "capacity.nodes";

/// The revision at which an allocation or its request last changed. Nothing is decoded.
#[must_use]
pub fn allocation_revision(view: &View, id: &palisade_contract::InstanceId) -> Option<u64> {
    let record = view.row(ledger::DEMANDS.name(), id.as_str().as_bytes())?;
    Some(record.stamp().modified_rev)
}

/// The reconciler that calls resource plugins; its keys are pools.
pub const PLUGINS_KIND: &str = "capacity.plugins";

/// The reconciler that wakes the placer when a time has come; its keys are pools.
const TIMER_KIND: &str = "capacity.timer";

/// What the module keeps in memory on one replica.
struct Engine {
    store: SharedStore,
    nodes: Arc<dyn Nodes>,
    manager: Arc<Manager>,
    mirror: Mutex<mirror::Mirror>,
    ledgers: Mutex<plugins::Synced>,
    reserved: OnceLock<Box<dyn reserved::Source>>,
    subscribers: Mutex<Vec<&'static str>>,
}

impl Engine {
    fn of(cx: &Context) -> Result<Arc<Self>> {
        cx.service()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The module. It uses the resource plugins of the [`Manager`] that is provided as a service before it starts.
#[derive(Debug, Default)]
pub struct CapacityModule;

impl Module for CapacityModule {
    fn name(&self) -> &'static str {
        "capacity"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory"]
    }

    fn tables(&self) -> Vec<Declared> {
        let own = [
            ledger::DEMANDS.declared(),
            ledger::LEDGERS.declared(),
            ledger::RESOURCES.declared(),
            realloc::REALLOCATIONS.declared(),
            waits::WAITS.declared(),
            pools::gate::NEEDS.declared(),
            plugins::INSTALLED.declared(),
        ];
        own.into_iter().chain(pools::tables()).collect()
    }

    fn kept(&self) -> Vec<Kept> {
        use ledger::{DEMANDS, LEDGERS, RESOURCES};
        vec![
            DEMANDS.kept(),
            LEDGERS.kept(),
            RESOURCES.kept(),
            realloc::REALLOCATIONS.kept(),
            waits::WAITS.kept(),
            pools::POOLS.kept(),
        ]
    }

    fn owner(&self, _: &Context, view: &View, kind: &str, id: &str) -> Result<Option<String>> {
        pools::owner(view, kind, id)
    }

    fn methods(&self) -> Vec<Method> {
        [pools::methods(), vec![fit::method()], node_methods::all(), rebalance::methods()].concat()
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        cli::groups()
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![
                "compute:capacity:read",
                "compute:capacity:write",
                "compute:pools:read",
                "compute:pools:write",
                "compute:reservations:read",
                "compute:reservations:write",
                "compute:offers:read",
                "compute:offers:write",
            ],
            resource_types: vec!["pool", "reservation", "offer"],
        }
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![
            Arc::new(Placer),
            Arc::new(NodeWatch),
            Arc::new(plugins::Caller),
            Arc::new(placer::Timer),
        ]
    }

    fn node_spec(&self, _: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        Ok(NodeSpecPart { devices: assignments::of(view, node)?, ..NodeSpecPart::default() })
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(fill(cx)))
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        check::findings(cx, view)
    }

    fn tenant_deleted(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        pools::tenant_deleted(tx, tenant)
    }
}

fn fill(cx: &Context) -> Result<()> {
    if cx.ports.capacity.get().is_ok() {
        return Ok(());
    }
    cx.extensions::<dyn rules::PlacementExtension>(rules::EXTENSION)?;
    cx.extensions::<dyn pools::PolicyValidator>(pools::POLICY_EXTENSION)?;
    let engine = Arc::new(Engine {
        store: cx.store.clone(),
        nodes: cx.ports.nodes.get()?.clone(),
        manager: cx.optional_service().unwrap_or_default(),
        mirror: Mutex::default(),
        ledgers: Mutex::default(),
        reserved: OnceLock::new(),
        subscribers: Mutex::default(),
    });
    metrics::register(cx, engine.clone());
    cx.provide(engine.clone())?;
    cx.provide::<dyn service::Pools>(engine.clone())?;
    cx.ports.capacity.fill(engine)
}
