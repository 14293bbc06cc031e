//! The tables, and the keys of the reconcilers that keep them.

mod instance;
pub(crate) mod origins;
mod place;
mod reason;
mod rows;
mod runs;
mod stored;

use std::collections::BTreeSet;

pub use instance::{ImageData, InstanceRow, Ops, OwnJob, Prepared, Trial};
use palisade_contract::{InstanceId, NodeId, WorkloadId, node::Wanted};
use palisade_state::{Index, Table};
pub(crate) use place::{BY_DEPLOY, KeptPlace, PLACES, Places, Transfer};
pub(crate) use rows::{Entry, Rows};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::origins::{Origin, Origins};
pub(crate) use self::reason::VersionReason;
pub use self::runs::{CrashedOn, Crashes, EarlierVersions};
use crate::spec::WorkloadSpec;

/// The reconciler that converges workloads; its keys are their ids.
pub const RECONCILE_KIND: &str = "workloads.reconcile";

/// The reconciler that inspects nodes that changed; its keys are node ids. Inventory wakes it.
pub const NODES_KIND: &str = "workloads.nodes";

/// The reconciler that wakes another when a time has come; its keys are the ids of workloads and nodes.
pub(crate) const TIMER_KIND: &str = "workloads.timer";

/// The reconciler that changes the counts of autoscaled workloads; its keys are pools. The history module has it.
pub(crate) const AUTOSCALE_KIND: &str = "history.autoscale";

/// A workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadRow {
    /// Its id.
    pub id: WorkloadId,
    /// Its newest spec.
    pub spec: WorkloadSpec,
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
    /// With `mode: perNode`, the number of its nodes in the current view.
    #[serde(skip)]
    pub nodes: Option<u32>,
    /// In an app, the deploys that its versions come from.
    #[serde(default, skip_serializing_if = "Origins::is_empty")]
    pub origins: Origins,
}

impl WorkloadRow {
    /// What messages call one of its versions.
    pub fn label(&self, version: u64) -> String {
        self.origins.label(&self.spec, version)
    }

    /// The desired number of instances.
    pub fn count(&self) -> u32 {
        self.nodes.unwrap_or(self.spec.count)
    }

    /// Whether its instances are to run.
    pub fn is_up(&self) -> bool {
        self.spec.wanted == Wanted::Up && !self.removing
    }

    /// Its name in events and quota charges.
    pub fn subject(&self) -> String {
        format!("workload/{}", self.id)
    }

    /// Whether an instance is up to date.
    pub fn is_current(&self, row: &InstanceRow) -> bool {
        row.version >= self.template_version
    }
}

/// One accepted spec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VersionRow {
    /// The spec.
    pub spec: WorkloadSpec,
    /// What created it, for display. Decisions use [`Self::reason`].
    #[serde(rename = "reason")]
    pub reason_text: String,
    /// The same as a code. Rows from before 0.7.0 lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason_code: Option<VersionReason>,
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

impl VersionRow {
    /// What created it, whichever release has written the row.
    pub(crate) fn reason(&self) -> VersionReason {
        self.reason_code.unwrap_or_else(|| stored::version_reason(&self.reason_text))
    }
}

/// The state of a rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RolloutRow {
    /// The last good version before it, if there is one.
    pub fallback: Option<u64>,
    /// If it halts, `fallback` replaces its failed instances. Not so if that would repeat finished work (`WL-4`).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub goes_back: bool,
    /// It has halted because a successor that could run on any node fits on none.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_capacity: bool,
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

/// What an instance has left for a successor that does not exist yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Vacancy {
    /// Its number, or 0 for any.
    pub number: u64,
    /// The name of the node that the successor goes to.
    pub node: Option<String>,
    /// A user had stopped it.
    pub stopped: bool,
    /// It wrote to its node, so the successor waits until it is gone, and then for that node.
    pub writes: bool,
    /// What a successor on the same node takes over.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_data: Option<ImageData>,
}

/// The overall phase of a workload.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "WorkloadPhase")]
pub enum Phase {
    /// Some instances fit on no node, and none is healthy.
    Pending,
    /// The workload is converging to its desired state.
    Progressing,
    /// All desired instances are running and healthy.
    Running,
    /// Some instances have a problem.
    Degraded,
    /// The workload is stopped, is scaled to 0, or all of its instances have exited.
    Stopped,
    /// The workload and its instances are being removed.
    Removing,
}

/// The phase of a workload that was last announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Announced {
    /// The phase.
    pub phase: Phase,
    /// Its nodes were last told to stop its instances.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_offline: bool,
    /// No instance of a later version has had a node. Absent if that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placed_version: Option<u64>,
}

/// What the autoscaler last reported of a workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ScalingRow {
    /// What it is doing, or why it cannot.
    pub message: String,
    /// The load needs more instances than are allowed.
    pub limited: bool,
    /// Its last change of the count, with the reason; empty if there was none.
    pub last_change: String,
    /// Wall-clock milliseconds of that change.
    pub changed_at_ms: u64,
}

/// The index of the workloads with `autoscale`, by pool.
pub(crate) const AUTOSCALED: &str = "autoscaled";
/// The index of workloads and instances by name.
pub(crate) const BY_NAME: &str = "name";
/// The index of instances by workload.
pub(crate) const BY_WORKLOAD: &str = "workload";
/// The index of versions by the secrets that they name.
pub(crate) const BY_SECRET: &str = "secret";
/// The index of the workloads with `mode: perNode`, by pool.
pub(crate) const PER_NODE: &str = "per-node";
/// The index of instances by node.
pub(crate) const BY_NODE: &str = "node";

/// Workloads by id.
pub(crate) const WORKLOADS: Table<String, WorkloadRow> = Table::new(
    "workloads",
    &[
        Index { name: BY_NAME, keys: |row: &WorkloadRow| vec![row.spec.name.clone()] },
        Index {
            name: AUTOSCALED,
            keys: |row: &WorkloadRow| {
                Vec::from_iter(row.spec.autoscale.as_ref().map(|_| row.spec.pool.clone()))
            },
        },
        Index {
            name: PER_NODE,
            keys: |row: &WorkloadRow| {
                Vec::from_iter(row.spec.is_per_node().then(|| row.spec.pool.clone()))
            },
        },
    ],
);

/// Specs by `<workload id>/<version>`, the version in 12 digits.
pub(crate) const VERSIONS: Table<String, VersionRow> = Table::new(
    "workload_versions",
    &[Index { name: BY_SECRET, keys: |row: &VersionRow| secrets_of(&row.spec) }],
);

/// `<tenant>/<name>` of each secret that a spec names.
fn secrets_of(spec: &WorkloadSpec) -> Vec<String> {
    let all = spec.all_secrets().into_iter();
    let mut keys: BTreeSet<String> =
        all.map(|(_, secret)| secret_key(&spec.tenant, &secret.secret)).collect();
    keys.extend(spec.route_secrets().map(|(_, name)| secret_key(&spec.tenant, name)));
    keys.into_iter().collect()
}

/// What the index of secrets knows one by.
pub(crate) fn secret_key(tenant: &str, name: &str) -> String {
    format!("{tenant}/{name}")
}

/// Instances by id.
pub(crate) const INSTANCES: Table<String, InstanceRow> = Table::new(
    "workload_instances",
    &[
        Index { name: BY_NAME, keys: |row: &InstanceRow| vec![row.name.clone()] },
        Index { name: BY_WORKLOAD, keys: |row: &InstanceRow| vec![row.workload.key()] },
        Index {
            name: BY_NODE,
            keys: |row: &InstanceRow| row.node().map(NodeId::key).into_iter().collect(),
        },
    ],
)
.packed();

/// Vacancies by `<workload id>/<id of the instance that left it>`.
pub(crate) const VACANCIES: Table<String, Vacancy> = Table::new("workload_vacancies", &[]);

/// Announced phases by workload id. Apart from the workload, whose revision is the users'.
pub(crate) const ANNOUNCED: Table<String, Announced> = Table::new("workload_phases", &[]);

/// The autoscaler's reports by workload id.
pub(crate) const AUTOSCALING: Table<String, ScalingRow> = Table::new("workload_autoscaling", &[]);

/// The key of a version.
pub(crate) fn version_key(workload: &WorkloadId, version: u64) -> String {
    format!("{workload}/{version:012}")
}

pub use palisade_contract::time::rfc3339;
