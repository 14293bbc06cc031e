//! What this module needs to know of the rest of the cluster. [`crate::cluster`] implements it.

use std::{collections::BTreeMap, time::Duration};

use palisade_contract::{Context, NodeId, Result};
use palisade_inventory::LabelGuard;
use palisade_provider::Offer;
use palisade_state::{Tx, View};

use crate::{
    records::MachineRow,
    spec::{Flavor, PoolSpec},
};

/// Why the cluster needs a node, given that some of these machines are being removed or are off.
pub(crate) fn needed(
    cx: &Context,
    view: &View,
    node: &NodeId,
    machines: &[MachineRow],
) -> Result<Option<String>> {
    let Some(guard) = cx.optional_service::<dyn LabelGuard>() else { return Ok(None) };
    guard.needs(cx, view, node, &going(machines))
}

/// The nodes of those machines that are being removed or are off.
pub(crate) fn going(machines: &[MachineRow]) -> Vec<NodeId> {
    let going = machines.iter().filter(|row| row.removal.is_some() || row.is_off());
    going.filter_map(|row| row.node.clone()).collect()
}

/// An amount of CPU and memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Size {
    pub memory_bytes: u64,
    pub cpu_milli: u64,
}

impl Size {
    /// What an agent offers on such a machine: 80% of the memory that the kernel leaves.
    pub(crate) fn of(offer: &Offer) -> Self {
        Self {
            cpu_milli: offer.vcpu.saturating_mul(1000),
            memory_bytes: offer.memory_bytes / 4 * 3,
        }
    }

    pub(crate) fn holds(self, other: Self) -> bool {
        self.cpu_milli >= other.cpu_milli && self.memory_bytes >= other.memory_bytes
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_sub(other.cpu_milli),
            memory_bytes: self.memory_bytes.saturating_sub(other.memory_bytes),
        }
    }
}

/// Equal instances that fit on no node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Need {
    /// Their workload.
    pub group: String,
    pub size: Size,
    pub count: u64,
    /// The flavors that could run them, and how many fit on an empty node of each.
    pub fits: BTreeMap<String, u64>,
}

#[derive(Clone, Debug)]
pub(crate) struct NodeLoad {
    pub id: NodeId,
    /// Whether it is ready and takes new instances.
    pub is_open: bool,
    /// Since when it has had no agent. 0 if it never had one.
    pub away_since_ms: Option<u64>,
    pub size: Size,
    pub used: Size,
    /// Its allocations, apart from instances of `mode: perNode`, which exist only because the node does.
    pub instances: u64,
    /// Whether deleting it would destroy a volume or an instance's writable host path.
    pub has_data: bool,
}

pub(crate) enum Drain {
    Running(String),
    Done,
    Failed(String),
}

pub(crate) trait Fleet: Send + Sync {
    /// Gives a provider pool's nodes a node pool.
    fn ensure_pool(&self, cx: &Context, tx: &mut Tx, pool: &PoolSpec) -> Result<()>;
    fn pending(
        &self,
        cx: &Context,
        view: &View,
        pool: &PoolSpec,
        choices: &[(Flavor, Offer)],
    ) -> Result<Vec<Need>>;
    fn nodes(&self, cx: &Context, view: &View, pool: &str) -> Result<Vec<NodeLoad>>;
    /// [`NodeLoad::has_data`] of one node, which may have been removed.
    fn has_data(&self, cx: &Context, view: &View, node: &NodeId) -> Result<bool>;
    /// Whether the instances that a drain of this node would move may move now, and other nodes could run them.
    fn can_vacate(&self, cx: &Context, view: &View, node: &NodeId) -> Result<bool>;
    /// Returns the ID of the drain, or `None` if the node is gone or lost. `wake` is woken when it ends.
    fn start_drain(
        &self,
        cx: &Context,
        tx: &mut Tx,
        node: &NodeId,
        limit: Duration,
        wake: &str,
    ) -> Result<Option<String>>;
    /// A drain counts as failed if the node was uncordoned after it.
    fn drain(&self, cx: &Context, tx: &mut Tx, node: &NodeId, id: &str) -> Result<Drain>;
    /// The pins of the cluster's CA.
    fn pins(&self, cx: &Context, view: &View) -> Result<Vec<String>>;
}
