//! Response types for workloads and instances.

use std::collections::{BTreeMap, btree_map::Entry};

use palisade_contract::{
    Context, InstanceId, NodeId, Open, Result, WorkloadId,
    node::{Exit, InstancePhase, Wanted},
    ports::Misfit,
};
use palisade_instances::{Loss, State, Stop};
use palisade_inventory::NodeQuestions;
use palisade_node_config::disks::AWAITED;
use palisade_scheduler::rehearsal;
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    WorkloadStatus,
    autoscale::{self, AutoscaleStatus},
    unreachable,
};
use crate::{
    discovery,
    plan::Cluster,
    records::{InstanceRow, Origin, Origins, RolloutRow, WORKLOADS, WorkloadRow, rfc3339},
    routing::{self, RouteStatus},
    snapshot::Snapshot,
    spec::WorkloadSpec,
    versions,
};

/// A workload: a spec and the instances that run it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "WorkloadRecord")]
pub struct WorkloadResponse {
    /// The unique ID.
    pub id: WorkloadId,
    /// The workload name, unique within its tenant: 1 to 63 lower-case letters, digits and hyphens,
    /// beginning and ending with a letter or digit.
    pub name: String,
    /// The owning tenant. Empty for cluster-scoped resources.
    pub tenant: String,
    /// The node pool.
    pub pool: String,
    /// The version number of the latest spec.
    pub version: u64,
    /// The deploy that its version comes from.
    #[serde(flatten)]
    pub origin: Origin,
    #[serde(skip)]
    pub(crate) origins: Origins,
    /// The desired run state.
    pub wanted: Wanted,
    /// The desired number of instances.
    pub count: u32,
    /// The latest spec.
    #[serde(deserialize_with = "palisade_state::json::newer")]
    pub spec: WorkloadSpec,
    /// Creation time.
    pub created_at: String,
    /// When the spec last changed.
    pub updated_at: String,
    /// The current status.
    pub status: WorkloadStatus,
    /// The state of each route, in the order of the spec. Absent if it has none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<RouteStatus>,
    /// What the autoscaler is doing. Absent without `autoscale` in the spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<AutoscaleStatus>,
    /// The revision of the record. It is 0 in the response to a call that changes the record; use
    /// the revision of the response instead.
    pub revision: u64,
}

/// An instance: one running copy of a workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct InstanceRecord {
    /// The unique ID.
    pub id: InstanceId,
    /// The name.
    pub name: String,
    /// The workload name.
    pub workload: String,
    /// The workload ID.
    pub workload_id: WorkloadId,
    /// The owning tenant. Empty for cluster-scoped resources.
    pub tenant: String,
    /// The ID of the instance's node.
    pub node: Option<NodeId>,
    /// The name of the instance's node. Empty if it is not placed yet.
    pub node_name: String,
    /// The address at which the instance is reachable: its node's, or its own on the cluster network if it publishes no
    /// port. Empty if it is not placed yet.
    pub address: String,
    /// Ports by name.
    pub ports: BTreeMap<String, u16>,
    /// The spec version that the instance runs.
    pub version: u64,
    /// Creation time.
    pub created_at: String,
    /// The current status.
    pub status: InstanceCondition,
    /// The revision of the record.
    pub revision: u64,
}

/// The status of an instance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct InstanceCondition {
    /// The current phase.
    pub phase: Open<InstancePhase>,
    /// What to show: the phase, or `crashLoop` while it keeps crashing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Open<InstancePhase>>,
    /// Number of restarts.
    pub restarts: u32,
    /// Details about the phase. Empty if there are none.
    pub message: String,
    /// A machine-readable code for the current problem. Empty if there is none.
    pub code: String,
    /// The process ID. Absent if no process is running.
    pub pid: Option<u32>,
    /// Start time of the process, by the node's clock.
    pub started_at: Option<String>,
    /// The most recent exit of the process.
    pub last_exit: Option<ExitRecord>,
    /// The image that the container was started from: `repository@sha256:…`, or the ID of an image
    /// without a registry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_digest: Option<String>,
    /// The downtime of the update in place that brought the instance to its version, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub downtime_ms: Option<u64>,
    /// Why nodes cannot take the instance while it is pending.
    pub misfits: Vec<Misfit>,
}

impl InstanceCondition {
    /// Its condition, or its phase if the status has none.
    #[must_use]
    pub fn condition(&self) -> Open<InstancePhase> {
        self.condition.unwrap_or(self.phase)
    }
}

impl Default for InstanceCondition {
    fn default() -> Self {
        Self {
            phase: InstancePhase::Pending.into(),
            condition: None,
            restarts: 0,
            message: String::new(),
            code: String::new(),
            pid: None,
            started_at: None,
            last_exit: None,
            image_digest: None,
            downtime_ms: None,
            misfits: Vec::new(),
        }
    }
}

/// How a process exited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExitRecord {
    /// Exit code.
    pub code: i32,
    /// The signal that ended the process, or 0.
    pub signal: i32,
    /// Exit time, by the node's clock.
    pub at: String,
    /// Whether the process exceeded its memory limit.
    pub out_of_memory: bool,
}

impl From<&Exit> for ExitRecord {
    fn from(exit: &Exit) -> Self {
        Self {
            code: exit.code,
            signal: exit.signal,
            at: rfc3339(exit.at_ms),
            out_of_memory: exit.out_of_memory,
        }
    }
}

/// A workload as REST shows it.
///
/// # Errors
/// A record cannot be read.
pub(crate) fn workload<'a>(
    cx: &Context,
    view: &View,
    row: WorkloadRow,
    rows: impl IntoIterator<Item = &'a InstanceRow> + Clone,
    revision: u64,
) -> Result<WorkloadResponse> {
    let rollout = versions::rollout(view, &row)?;
    workload_with(cx, view, (row, rollout.as_ref()), rows, revision)
}

/// As [`workload`], with a rollout that the view does not have yet.
///
/// # Errors
/// A record cannot be read.
pub(crate) fn workload_with<'a>(
    cx: &Context,
    view: &View,
    (row, rollout): (WorkloadRow, Option<&RolloutRow>),
    rows: impl IntoIterator<Item = &'a InstanceRow> + Clone,
    revision: u64,
) -> Result<WorkloadResponse> {
    let cluster = Snapshot::new(cx, view);
    let row = cluster.fill_size(row, rows.clone())?;
    let mut status = super::of(&cluster, &row, rollout, rows.clone())?;
    super::condition::add(cx, view, &row, &Vec::from_iter(rows), &mut status)?;
    status.unresolved = discovery::unresolved(cx, view, &row.spec)?;
    if let Some(first) = status.unresolved.first().cloned() {
        status.remark(&first);
    }

    Ok(WorkloadResponse {
        id: row.id.clone(),
        name: row.spec.name.clone(),
        tenant: row.spec.tenant.clone(),
        pool: row.spec.pool.clone(),
        version: row.version,
        origin: row.origins.of(row.version),
        wanted: row.spec.wanted,
        count: row.count(),
        created_at: rfc3339(row.created_at_ms),
        updated_at: rfc3339(row.updated_at_ms),
        status,
        routes: routing::status(cx, view, &row.spec)?,
        autoscale: autoscale::of(view, &row)?,
        origins: row.origins,
        spec: row.spec,
        revision,
    })
}

/// One copy of a workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "InstanceRecord")]
pub struct InstanceResponse {
    /// The instance.
    #[serde(flatten)]
    pub record: InstanceRecord,
    /// The deploy that it runs.
    #[serde(flatten)]
    pub origin: Origin,
    /// Present if a rehearsal of a rebuild does not start it, because it could reach something outside the cluster.
    #[serde(rename = "refusedByRehearsal", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_refused_by_rehearsal: bool,
}

/// Gives instances their origins. It reads each workload once.
#[derive(Default)]
pub(crate) struct OriginReader(BTreeMap<WorkloadId, Origins>);

impl OriginReader {
    pub(crate) fn add_to(
        &mut self,
        view: &View,
        record: InstanceRecord,
    ) -> Result<InstanceResponse> {
        let origins = match self.0.entry(record.workload_id.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let workload = WORKLOADS.get(view, &record.workload_id.key())?;
                new.insert(workload.map(|row| row.value.origins).unwrap_or_default())
            }
        };
        // An agent reports such an instance with the same code as one that waits for its volume.
        let is_refused_by_rehearsal = match &record.node {
            Some(node) if record.status.code == AWAITED => {
                rehearsal::refuses(view, node, &record.id)?
            }
            _ => false,
        };
        Ok(InstanceResponse { origin: origins.of(record.version), is_refused_by_rehearsal, record })
    }
}

/// An instance as REST shows it.
///
/// # Errors
/// A record cannot be read.
pub fn instance(
    cx: &Context,
    view: &View,
    row: &InstanceRow,
    revision: u64,
) -> Result<InstanceRecord> {
    let cluster = Snapshot::new(cx, view);
    let node = cluster.node_of(row)?;
    let (phase, mut code, mut message) = condition(&cluster, row)?;
    let misfits = cluster.misfits(row)?;
    if message.is_empty() {
        message = super::sentence(&misfits);
    }

    let is_unexplained = message.is_empty() || !row.is_live();
    if is_unexplained
        && let Some(node) = &node
        && node.needs_recovery()
        && let Some(problem) = cx.ports.nodes.get()?.problem(view, &node.id)?
    {
        code = problem.code;
        message = format!("node {} cannot start or stop instances: {}", node.name, problem.message);
    }

    let crash_loop = super::condition::crash_loop(row, phase, view.clock().now_ms);
    let place = row.place.clone();
    let (node_name, ports) = place.map(|place| (place.node_name, place.ports)).unwrap_or_default();
    let on_node = node.as_ref().map(|node| node.facts.address.clone()).unwrap_or_default();
    let (address, ports) = crate::network::unpublished(cx, view, row)?.unwrap_or((on_node, ports));
    Ok(InstanceRecord {
        id: row.id.clone(),
        name: row.name.clone(),
        workload: row.workload_name.clone(),
        workload_id: row.workload.clone(),
        tenant: row.tenant.clone(),
        node: row.node().cloned(),
        node_name: node.as_ref().map_or(node_name, |node| node.name.clone()),
        address,
        ports,
        version: row.version,
        created_at: rfc3339(row.created_at_ms),
        status: InstanceCondition {
            phase: phase.into(),
            condition: Some(Open::Known(if crash_loop.is_some() {
                InstancePhase::CrashLoop
            } else {
                phase
            })),
            restarts: row.seen.restarts,
            message,
            code,
            pid: Some(row.seen.pid).filter(|pid| *pid > 0),
            started_at: Some(row.seen.started_at_ms).filter(|ms| *ms > 0).map(rfc3339),
            last_exit: row.seen.last_exit.as_ref().map(ExitRecord::from),
            image_digest: Some(row.seen.image_digest.clone()).filter(|digest| !digest.is_empty()),
            downtime_ms: row.ops.downtime_ms,
            misfits,
        },
        revision,
    })
}

/// The phase, code and message of an instance, given what is known of its node.
pub(crate) fn condition(
    cluster: &Snapshot,
    row: &InstanceRow,
) -> Result<(InstancePhase, String, String)> {
    let lost = cluster.node_of(row)?.is_some_and(|node| node.may_write_unobserved());
    let is_away = match row.node() {
        Some(node) if !lost && !row.is_live() => {
            unreachable::is_away(cluster.cx, &cluster.view, node)?
        }
        _ => lost,
    };
    let (phase, code, mut message) = shown(row, lost, is_away);
    if row.lacks_engine()
        && let Some(workload) = WORKLOADS.get(&cluster.view, &row.workload.key())?
        && let Some(fate) = crate::plan::engine::fate(cluster, &workload.value, row)?
    {
        message = format!("{message}; {}", fate.describe(cluster.view.clock().now_ms));
    }
    Ok((phase, code, message))
}

/// The phase that [`instance`] reports, given the state of the instance's node.
pub(crate) fn listed_phase(row: &InstanceRow, lost: bool, is_away: bool) -> InstancePhase {
    shown(row, lost, is_away).0
}

/// The phase, code and message of an instance.
fn shown(row: &InstanceRow, lost: bool, is_away: bool) -> (InstancePhase, String, String) {
    use InstancePhase::{Failed, Lost, Pending, Stopping, Unhealthy};
    const DELAYED: &str = "keeps running until its shutdownDelay and its requests end";
    let (ops, seen) = (&row.ops, &row.seen);
    let is_stopped = row.state == State::Stopped;
    let (phase, code, message): (_, &str, &str) = match row.state {
        state if state.delay_ends_ms().is_some() => (Stopping, &seen.code, DELAYED),
        State::Lost(Loss::Spared) => {
            (Lost, "", "its node is lost; it may be kept if the node returns")
        }
        State::Lost(_) if !row.is_live() && !lost && row.has_lost_engine() => (
            Lost,
            &seen.code,
            "replaced, because its node's container engine was down; it may still run",
        ),
        State::Lost(_) if !row.is_live() => {
            (Lost, "", "its node was lost, and another instance replaced it")
        }
        _ if !row.is_live() && is_away => {
            (Lost, "", "its node is disconnected; it is stopped when the node returns")
        }
        _ if !row.is_live() => (Stopping, "", "waiting for its agent to confirm that it stopped"),
        State::Lost(_) if !seen.message.is_empty() => (Lost, &seen.code, &seen.message),
        _ if lost && !row.has_finished() => (Lost, "", "its node is lost"),
        _ if row.unreachable => (Unhealthy, unreachable::CODE, unreachable::MESSAGE),
        _ if !ops.preparing.is_empty() => (
            if is_stopped && !ops.stopped { Pending } else { seen.phase },
            "PREPARING",
            &ops.preparing,
        ),
        State::Stopping(Stop::Unlisted) => (Stopping, "", DELAYED),
        State::Stopped if ops.stopped => {
            (seen.phase, "INSTANCE_STOPPED", "stopped by `palisade instance stop`")
        }
        _ if !ops.build_error.is_empty() => (Failed, "BUILD_FAILED", &ops.build_error),
        State::Stopped if ops.job.is_some() && row.generation == 1 => {
            (Pending, "", "waits for its build")
        }
        _ => (seen.phase, &seen.code, &seen.message),
    };
    (phase, code.to_owned(), message.to_owned())
}
