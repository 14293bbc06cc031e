//! The tables.

use std::collections::{BTreeMap, BTreeSet};

use palisade_capacity::moves::Move;
use palisade_contract::{
    InstanceId, NodeId, WorkloadId,
    node::{Exit, InstancePhase, InstanceResources, InstanceStatus, Wanted},
};
use palisade_state::{Fence, Index, Table};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{ops::Ops, spec::Spec, trial::Trial};

/// A workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadRow {
    /// Its id.
    pub id: WorkloadId,
    /// Its newest spec.
    pub spec: Spec,
    /// The number of that spec: 1, 2, 3 …
    pub version: u64,
    /// The version at which what an instance is last changed; instances of older ones are replaced.
    pub template_version: u64,
    /// How often a restart was asked for.
    #[serde(default)]
    pub restarts: u64,
    /// Wall-clock milliseconds.
    pub created_at_ms: u64,
    /// Wall-clock milliseconds.
    pub updated_at_ms: u64,
    /// It is being removed.
    #[serde(default)]
    pub removing: bool,
    /// With `mode: perNode`, the number of its nodes in the current view; see [`crate::per_node::sized`].
    #[serde(skip)]
    pub nodes: Option<u32>,
}

impl WorkloadRow {
    /// The desired number of instances.
    pub fn count(&self) -> u32 {
        self.nodes.unwrap_or(self.spec.count)
    }

    /// Whether its instances are to run.
    pub fn is_up(&self) -> bool {
        self.spec.wanted == Wanted::Up && !self.removing
    }

    /// Whether an instance is up to date.
    pub fn is_current(&self, row: &InstanceRow) -> bool {
        row.version >= self.template_version
    }
}

/// One accepted spec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VersionRow {
    /// The spec.
    pub spec: Spec,
    /// What made it: `apply`, `scale` …
    pub reason: String,
    /// Who made it.
    pub by: String,
    /// Wall-clock milliseconds.
    pub at_ms: u64,
    /// The rollout that it started, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutRow>,
    /// The image that all its instances run; empty until one has reported it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub image_digest: String,
}

/// The state of a rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RolloutRow {
    /// The last good version before it, if there is one.
    pub fallback: Option<u64>,
    /// New instances run in addition to old ones that still serve.
    pub surges: bool,
    /// Its canaries were promoted, or it has none.
    pub promoted: bool,
    /// A user paused it.
    pub paused: bool,
    /// All instances are up to date and were good.
    pub complete: bool,
    /// Why it halted.
    pub halt: Option<Halt>,
    /// The rollout that it reverts.
    pub revert: Option<Revert>,
    /// Whether it updates instances in place, once the reconciler has decided that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_place: Option<bool>,
    /// The step of the deploy that started it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deploy: Option<palisade_jobs::StepRef>,
}

/// Why a rollout halted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "RolloutHalt")]
pub struct Halt {
    /// The instance that failed.
    pub instance: InstanceId,
    /// What happened to it.
    pub reason: String,
}

/// An automatic return to the last good version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "RolloutRevert")]
pub struct Revert {
    /// The version that failed.
    pub from: u64,
    /// The version whose spec was restored.
    pub to: u64,
    /// Why the failed version's rollout halted.
    pub halt: Halt,
}

/// Why an instance is on its way out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Why {
    /// Nobody wants it any more.
    Removed,
    /// Its node was lost, and another instance took its place.
    Replaced,
}

/// Where an instance is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
pub enum Life {
    /// It counts.
    Live,
    /// It is out of its node's spec, and goes when the node's agent no longer has it.
    #[serde(rename_all = "camelCase")]
    Leaving {
        /// Why.
        why: Why,
        /// Its node's spec held it at that moment, so the agent may have been told of it.
        told: bool,
    },
}

/// What an instance's agent said of it last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Seen {
    /// What it does.
    pub phase: InstancePhase,
    /// Its process; 0: none.
    pub pid: u32,
    /// Wall-clock milliseconds of the node.
    pub started_at_ms: u64,
    /// How often its process was started again.
    pub restarts: u32,
    /// How its process last ended.
    pub last_exit: Option<Exit>,
    /// What is wrong; empty: nothing.
    pub message: String,
    /// A word for what is wrong.
    pub code: String,
    /// The generation that its process was started from; 0: not said.
    pub generation: u64,
    /// The image that its container was started from.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub image_digest: String,
}

impl Default for Seen {
    fn default() -> Self {
        Self {
            phase: InstancePhase::Pending,
            pid: 0,
            started_at_ms: 0,
            restarts: 0,
            last_exit: None,
            message: String::new(),
            code: String::new(),
            generation: 0,
            image_digest: String::new(),
        }
    }
}

impl From<&InstanceStatus> for Seen {
    fn from(status: &InstanceStatus) -> Self {
        Self {
            phase: status.phase,
            pid: status.pid,
            started_at_ms: status.started_at_ms,
            restarts: status.restarts,
            last_exit: status.last_exit.clone(),
            message: status.message.clone(),
            code: status.code.clone(),
            generation: status.spec_version,
            image_digest: String::new(),
        }
    }
}

/// Where an instance is.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Place {
    /// Its node.
    pub node: NodeId,
    /// The node's name when it was placed, for when the node is gone.
    pub node_name: String,
    /// Ports by name.
    #[serde(default)]
    pub ports: BTreeMap<String, u16>,
    /// Limits.
    #[serde(default)]
    pub limits: InstanceResources,
    /// The placer's fence.
    #[serde(default)]
    pub fence: Fence,
    /// The generation of the node's spec when it was placed.
    #[serde(default)]
    pub spec_generation: u64,
    /// Logical milliseconds since which it should become healthy.
    #[serde(default)]
    pub since_ms: u64,
}

/// An instance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InstanceRow {
    /// Its id.
    pub id: InstanceId,
    /// `<workload>-<number>`.
    pub name: String,
    /// Unique within its workload.
    pub number: u64,
    /// Its workload.
    pub workload: WorkloadId,
    /// The workload's name.
    pub workload_name: String,
    /// The workload's tenant.
    #[serde(default)]
    pub tenant: String,
    /// The spec version that it was made from.
    pub version: u64,
    /// Rises when its process must be replaced where it is; told to the agent.
    pub generation: u64,
    /// Restarts of the workload that it has seen.
    #[serde(default)]
    pub restarts: u64,
    /// Where it is in its life.
    pub life: Life,
    /// Where it is; absent: not placed yet.
    #[serde(default)]
    pub place: Option<Place>,
    /// What its agent said last.
    #[serde(default)]
    pub seen: Seen,
    /// Present from its creation by a rollout until a rollout completes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Trial>,
    /// Logical milliseconds at which its `shutdownDelay` ends. Until then it runs but is listed as stopping. Then a leaving
    /// instance is taken out of its node's spec, and a live one is restarted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_at_ms: Option<u64>,
    /// Its process ended for good, and its reservation was released.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub finished: bool,
    /// Its node's agent has left, so `seen` may be out of date.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unreachable: bool,
    /// Its node was lost, and it stays in the node's spec until a replacement is placed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spared: bool,
    /// How often it got another automatic port since it last ran.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_changes: Option<u32>,
    /// The ids of the volumes that it holds, by their names in the spec.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, String>,
    /// The job that holds its lifecycle lease. Until that is released, the reconciler does not restart, replace, move
    /// or finish it. Removing the workload and losing the node still end it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
    /// What jobs keep about it.
    #[serde(default, skip_serializing_if = "Ops::is_default")]
    pub ops: Ops,
    /// The request to take it off its node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<Move>,
    /// The moving instance whose place it is to take. Until then it does not count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<InstanceId>,
    /// The name of the only node that it may be placed on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bound_to: Option<String>,
    /// It is exclusive, and has stopped so many milliseconds after its node's disconnection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stops_within_ms: Option<u64>,
    /// Logical milliseconds at which its node was found gone, if the node has no time of disconnection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut_off_at_ms: Option<u64>,
    /// It is exclusive, out of its node's spec, and has stopped by its node's own clock.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fenced: bool,
    /// The priority that its allocation has.
    #[serde(default, skip_serializing_if = "crate::spec::is_zero")]
    pub priority: i64,
    /// Wall-clock milliseconds.
    pub created_at_ms: u64,
}

impl InstanceRow {
    /// Whether it counts.
    pub fn is_live(&self) -> bool {
        self.life == Life::Live
    }

    /// Whether it is one of its workload's `count`: live, and not the replacement in a move that is under way.
    pub fn is_counted(&self) -> bool {
        self.is_live() && self.replaces.is_none()
    }

    /// Whether a process of it may exist.
    pub fn may_run(&self) -> bool {
        self.place.is_some() && !self.finished && !self.fenced
    }

    /// Whether it belongs in its node's spec.
    pub fn is_assigned(&self) -> bool {
        self.is_live() || self.stop_at_ms.is_some() || self.spared
    }

    /// Whether the last report is about its current generation. An agent that does not say from which
    /// generation a process was started is believed for the first one alone.
    pub fn is_reported(&self) -> bool {
        self.seen.generation == self.generation
            || (self.seen.generation == 0 && self.generation == 1)
    }

    /// Whether it runs what it should and is healthy.
    pub fn is_ready(&self) -> bool {
        self.is_live()
            && self.place.is_some()
            && self.seen.phase == InstancePhase::Healthy
            && self.is_reported()
            && self.stop_at_ms.is_none()
            && !self.ops.down
            && !self.ops.draining
    }

    /// Whether it is ready and its node responds. Rollouts use [`Self::is_ready`]: a short outage replaces nothing.
    pub fn is_serving(&self) -> bool {
        self.is_ready() && !self.unreachable
    }

    /// Whether it is ready and, if a rollout started it, has been so for `update.minHealthy`.
    pub fn is_good(&self) -> bool {
        self.is_ready() && self.trial.is_none_or(|trial| trial.passed)
    }

    /// Whether a rollout has nothing more to expect of it: it is good, or it exited with success.
    pub fn is_done(&self) -> bool {
        self.is_good() || self.seen.phase == InstancePhase::Exited
    }

    /// Its node.
    pub fn node(&self) -> Option<&NodeId> {
        self.place.as_ref().map(|place| &place.node)
    }
}

/// The phase of a workload that was last announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Announced {
    /// The phase.
    pub phase: crate::status::Phase,
}

/// The index of workloads and instances by name.
pub const BY_NAME: &str = "name";
/// The index of instances by workload.
pub const BY_WORKLOAD: &str = "workload";
/// The index of versions by the secrets that they name.
pub const BY_SECRET: &str = "secret";
/// The index of the workloads with `mode: perNode`, by pool.
pub const PER_NODE: &str = "per-node";
/// The index of instances by node.
pub const BY_NODE: &str = "node";

/// Workloads by id.
pub const WORKLOADS: Table<String, WorkloadRow> = Table::new(
    "workloads",
    &[
        Index { name: BY_NAME, keys: |row: &WorkloadRow| vec![row.spec.name.clone()] },
        Index {
            name: PER_NODE,
            keys: |row: &WorkloadRow| {
                Vec::from_iter(row.spec.is_per_node().then(|| row.spec.pool.clone()))
            },
        },
    ],
);

/// Specs by `<workload id>/<version>`, the version in 12 digits.
pub const VERSIONS: Table<String, VersionRow> = Table::new(
    "workload_versions",
    &[Index { name: BY_SECRET, keys: |row: &VersionRow| secrets_of(&row.spec) }],
);

/// `<tenant>/<name>` of each secret that a spec names.
fn secrets_of(spec: &Spec) -> Vec<String> {
    let all = spec.task.all_secrets().into_iter();
    let keys: BTreeSet<String> =
        all.map(|(_, secret)| secret_key(&spec.tenant, &secret.secret)).collect();
    keys.into_iter().collect()
}

/// What the index of secrets knows one by.
pub fn secret_key(tenant: &str, name: &str) -> String {
    format!("{tenant}/{name}")
}

/// Instances by id.
pub const INSTANCES: Table<String, InstanceRow> = Table::new(
    "workload_instances",
    &[
        Index { name: BY_NAME, keys: |row: &InstanceRow| vec![row.name.clone()] },
        Index { name: BY_WORKLOAD, keys: |row: &InstanceRow| vec![row.workload.key()] },
        Index {
            name: BY_NODE,
            keys: |row: &InstanceRow| row.node().map(NodeId::key).into_iter().collect(),
        },
    ],
);

/// Announced phases by workload id. Apart from the workload, whose revision is the users'.
pub const ANNOUNCED: Table<String, Announced> = Table::new("workload_phases", &[]);

/// The key of a version.
pub fn version_key(workload: &WorkloadId, version: u64) -> String {
    format!("{workload}/{version:012}")
}

pub use palisade_contract::time::rfc3339;
