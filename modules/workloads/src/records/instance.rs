//! An instance of a workload: the lifecycle that all instances share, and what its workload and jobs keep about it.

use std::ops::Deref;

use palisade_capacity::moves::Move;
use palisade_contract::{InstanceId, NodeId, WorkloadId, node::InstancePhase};
use palisade_instances::{Instance, State, Stop};
use palisade_jobs::StepRef;
use serde::{Deserialize, Serialize};

use super::{Crashes, EarlierVersions};

/// An instance of a workload. [`super::stored`] has its form in the table.
#[derive(Clone, Debug, PartialEq)]
pub struct InstanceRow {
    pub instance: Instance,
    /// `<workload>-<number>`.
    pub name: String,
    /// Unique within its workload.
    pub number: u64,
    pub workload: WorkloadId,
    pub workload_name: String,
    pub tenant: String,
    /// The version of the spec that it runs.
    pub version: u64,
    /// The restarts of the workload that it has seen.
    pub restarts: u64,
    /// Present from its creation by a rollout until a rollout completes.
    pub trial: Option<Trial>,
    /// The job that holds its lifecycle lease. Until that is released, the planner does not restart, replace, move or
    /// finish it. Removing the workload and losing the node still end it.
    pub lease: Option<String>,
    pub ops: Ops,
    /// The request to take it off its node.
    pub moving: Option<Move>,
    /// The moving instance whose place it is to take. Until then it does not count.
    pub replaces: Option<InstanceId>,
    /// The instance whose place it takes, until it has a node and no rollout is under way.
    pub succeeds: Option<InstanceId>,
    /// The name of the only node that it may be placed on.
    pub bound_to: Option<String>,
    /// The priority that its allocation has.
    pub priority: i64,
    /// Wall-clock milliseconds.
    pub created_at_ms: u64,
}

impl Deref for InstanceRow {
    type Target = Instance;

    fn deref(&self) -> &Instance {
        &self.instance
    }
}

impl InstanceRow {
    /// Whether its process has exited, so that its restart mode decides whether it has finished.
    pub(crate) fn may_have_finished(&self) -> bool {
        matches!(self.state, State::Assigned | State::Running)
            && self.seen.has_ended(palisade_contract::node::RestartMode::Never)
            && self.is_reported()
            && self.lease.is_none()
    }

    /// Whether it is one of its workload's `count`: live, and not the replacement in a move that is under way.
    pub(crate) fn is_counted(&self) -> bool {
        self.is_live() && self.replaces.is_none()
    }

    pub(crate) fn has_finished(&self) -> bool {
        self.state.has_finished()
    }

    /// Whether it has finished, or has ended for good under this spec and still has its allocation.
    pub(crate) fn has_ended(&self, spec: &crate::spec::WorkloadSpec) -> bool {
        self.has_finished() || (self.may_have_finished() && self.stays_down_under(spec))
    }

    /// Whether its process has exited, and an agent with this spec does not start it again.
    pub(crate) fn stays_down_under(&self, spec: &crate::spec::WorkloadSpec) -> bool {
        self.seen.has_ended(spec.restart_mode_after(self.seen.restarts))
    }

    /// Whether it is off only for a backup, a restart or an update. Its agent may start it without the control plane
    /// (`ENG-3`), so clients that have no other instance must keep its address.
    pub(crate) fn is_paused(&self) -> bool {
        self.ops.paused == Some(self.generation)
            && matches!(self.state, State::Stopped | State::Stopping(Stop::SwitchedOff))
    }

    /// Whether a job has taken it out of service discovery.
    pub fn is_unlisted(&self) -> bool {
        self.state == State::Stopping(Stop::Unlisted)
    }

    /// Whether it is ready and, if a rollout started it, has been so for `update.minHealthy`.
    pub fn is_good(&self) -> bool {
        self.is_ready() && self.trial.is_none_or(|trial| trial.passed)
    }

    /// Whether a rollout has nothing more to expect of it: it is good, or it exited with success.
    pub fn is_done(&self) -> bool {
        self.is_good() || self.seen.phase == InstancePhase::Exited
    }
}

/// How an instance has behaved since a rollout started it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Trial {
    /// It has been healthy for `update.minHealthy` without a restart, and still is.
    pub passed: bool,
    /// Logical milliseconds at which its phase or process last changed.
    pub changed_at_ms: u64,
    /// Logical milliseconds at which it was created, last stopped being good, or was started after `workload stop`.
    pub reset_at_ms: u64,
    /// How often its process exited without being asked to.
    pub crashes: u32,
}

/// What jobs keep about an instance.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Ops {
    /// A user wants it stopped. A job then switches it off.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// It has finished, and a user wants a new instance to run in its place.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub rerun: bool,
    /// The step that waits for its agent's reports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiter: Option<StepRef>,
    /// The job that the reconciler submitted for it, until the reconciler has seen its end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<OwnJob>,
    /// The volume that holds its build.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub build: String,
    /// What unfinished jobs have prepared for it. After a swap, what it had before.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prepared: Vec<Prepared>,
    /// The progress of a pull or a build.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub preparing: String,
    /// The version whose image its node has pulled for its replacement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pulled: Option<u64>,
    /// Why its first build failed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub build_error: String,
    /// Logical milliseconds at which it was stopped for a restart or an update, until it is healthy again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub down_at_ms: Option<u64>,
    /// The generation in which it is off only for a backup, a restart or an update.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused: Option<u64>,
    /// The downtime of the swap to its version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub downtime_ms: Option<u64>,
    /// Where its data at a `VOLUME` of its image is, once it or a predecessor may have any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_data: Option<ImageData>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crashes: Option<Crashes>,
    /// The nodes that it or its predecessors have left because of a crash loop.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub crashed_on: Vec<super::CrashedOn>,
    #[serde(skip_serializing_if = "EarlierVersions::is_empty")]
    pub earlier_versions: EarlierVersions,
}

/// The data at the `VOLUME` paths of an image, which passes from an instance to its successors on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageData {
    pub node: NodeId,
    /// A machine that joins again has this name and a new id.
    #[serde(rename = "nodeName", default, skip_serializing_if = "String::is_empty")]
    pub node_name: String,
    /// The instance that had it first. The agent keeps it under this id.
    pub first: InstanceId,
    /// An agent has reported it.
    pub reported: bool,
}

/// A job that the reconciler submitted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnJob {
    pub id: String,
    /// The version that it is to bring the instance to.
    pub version: u64,
}

/// A version that a job has prepared, or is preparing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Prepared {
    pub job: String,
    /// 0 for the version of a deploy that is not committed yet.
    pub version: u64,
    /// The volume of its build; empty if it has none.
    pub build: String,
}
