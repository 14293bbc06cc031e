//! The service by which a module moves an instance to another node or evicts it. The workloads module provides it:
//! `cx.service::<dyn Mover>()`.
//!
//! A request is stored with the instance. Its workload's reconciler carries it out as soon as the workload's disruption
//! budget allows, so requests of several modules never exceed the budget together.

use std::fmt;

use palisade_contract::{Context, InstanceId, NodeId, Result};
use palisade_state::{Tx, View};
use serde::{Deserialize, Serialize};

/// A request to take an instance off its node. Start from `default()` and set the fields that you need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Move {
    /// Why, for messages and events: `drain`, `rebalance`, `preempted by db`.
    pub reason: String,
    /// Stop the instance without waiting for a replacement. Otherwise the replacement starts first, and the instance
    /// stops when the replacement is healthy. An exclusive instance stops once its replacement has a place.
    pub evict: bool,
    /// Stop the instance at once, whatever its budget says. If it has a volume, its successor waits for the same node.
    pub force: bool,
    /// The name of the node for the replacement. Absent: any other node.
    pub to: Option<String>,
    /// The reconciler and key to wake when the move makes progress or ends.
    pub wake: Option<(String, String)>,
}

/// Why a move makes no progress. It continues by itself when the cause is gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Blocker {
    /// The instance holds the named volume, or a writable `host path /x`. Neither moves with it.
    Volume(String),
    /// The workload's disruption budget is used up, as the text explains.
    Budget(String),
    /// The replacement fits on no node, as the text explains.
    Capacity(String),
    /// The replacement is failing, as the text explains.
    Unhealthy(String),
    /// The named job holds the instance.
    Job(String),
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // A host path or an image's VOLUME. No volume has a space in its name.
            Self::Volume(path) if path.contains(' ') => {
                write!(f, "it writes to {path}, which cannot leave its node")
            }
            Self::Volume(name) => write!(
                f,
                "it holds volume {name}, which leaves its node only with `volume move` or `drain --move-volumes`"
            ),
            Self::Budget(why) => write!(f, "its disruption budget is used up: {why}"),
            Self::Capacity(why) | Self::Unhealthy(why) => write!(f, "its replacement {why}"),
            Self::Job(job) => write!(f, "job {job} is working on it"),
        }
    }
}

/// How far a move has come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// No move was requested.
    Staying,
    /// The replacement is starting, or the instance is stopping.
    Moving,
    /// The move waits.
    Blocked(Blocker),
    /// The instance is gone: its agent has confirmed that, and its allocation is released.
    Done,
}

/// An instance on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Occupant {
    /// Its id.
    pub id: InstanceId,
    /// Its name.
    pub name: String,
    /// Its tenant.
    pub tenant: String,
    /// Its workload has `mode: perNode`. Such an instance gets no replacement, and returns unless its node is cordoned.
    pub per_node: bool,
    /// It holds a volume or a writable host path.
    pub has_volume: bool,
}

/// Moves and evicts instances. Each method fails if a record cannot be read or written.
pub trait Mover: Send + Sync {
    /// Requests a move, or changes the request. Repeating a request writes nothing, and neither does one for an
    /// instance that is gone or has no node. Make at most 200 requests in one transaction.
    fn request(&self, tx: &mut Tx, instance: &InstanceId, request: &Move) -> Result<()>;

    /// Withdraws the request, and removes the replacement. An instance that is already stopping still goes.
    fn cancel(&self, tx: &mut Tx, instance: &InstanceId) -> Result<()>;

    /// How far the move of an instance has come.
    fn progress(&self, cx: &Context, view: &View, instance: &InstanceId) -> Result<Progress>;

    /// What would block a move that was requested now, apart from a lack of capacity for the replacement. A mover that
    /// cannot predict this returns `None`.
    fn preview(
        &self,
        _cx: &Context,
        _view: &View,
        _instance: &InstanceId,
    ) -> Result<Option<Blocker>> {
        Ok(None)
    }

    /// The name of the node that an instance's volumes would move to, or why they cannot move. `None` if it has none,
    /// or if the mover cannot move volumes.
    fn volume_destination(
        &self,
        _cx: &Context,
        _view: &View,
        _instance: &InstanceId,
    ) -> Result<Option<std::result::Result<String, String>>> {
        Ok(None)
    }

    /// When an instance's process started, in milliseconds of its node's clock. `None` unless it is healthy.
    fn healthy_run(&self, _view: &View, _instance: &InstanceId) -> Result<Option<u64>> {
        Ok(None)
    }

    /// How many more healthy instances of a workload may be evicted now. Evictions that are requested count as done.
    /// `workload` is the workload's id, which is the `group` of its demands. Other groups have an allowance of 0.
    fn allowance(&self, cx: &Context, view: &View, workload: &str) -> Result<usize>;

    /// The instances on a node that have not finished, including those that are stopping.
    fn occupants(&self, view: &View, node: &NodeId) -> Result<Vec<Occupant>>;
}
