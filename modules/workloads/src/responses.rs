//! Response types for workloads and instances.

use std::collections::BTreeMap;

use palisade_contract::{
    Context, InstanceId, NodeId, Result, WorkloadId,
    node::{Exit, InstancePhase, NodePhase, Wanted},
    ports::{Allocation, Misfit},
};
use palisade_state::View;
use schemars::JsonSchema;
use serde::Serialize;

use crate::{
    records::{InstanceRow, Life, RolloutRow, Why, WorkloadRow, rfc3339},
    spec::Spec,
    status::{self, WorkloadStatus},
    unreachable, versions,
};

/// A workload: a spec and the instances that run it.
#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadRecord {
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
    /// The desired run state.
    pub wanted: Wanted,
    /// The desired number of instances.
    pub count: u32,
    /// The latest spec.
    pub spec: Spec,
    /// Creation time.
    pub created_at: String,
    /// When the spec last changed.
    pub updated_at: String,
    /// The current status.
    pub status: WorkloadStatus,
    /// The revision of the record. It is 0 in the response to a call that changes the record; use
    /// the revision of the response instead.
    pub revision: u64,
}

/// An instance: one running copy of a workload.
#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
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
    /// The address at which the instance is reachable. Empty if it is not placed yet.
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
#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct InstanceCondition {
    /// The current phase.
    pub phase: InstancePhase,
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

/// How a process exited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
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
pub fn workload<'a>(
    cx: &Context,
    view: &View,
    row: &WorkloadRow,
    rows: impl IntoIterator<Item = &'a InstanceRow> + Clone,
    revision: u64,
) -> Result<WorkloadRecord> {
    let rollout = versions::rollout(view, row)?;
    workload_with(cx, view, (row, rollout.as_ref()), rows, revision)
}

/// As [`workload`], with a rollout that the view does not have yet.
///
/// # Errors
/// A record cannot be read.
pub fn workload_with<'a>(
    cx: &Context,
    view: &View,
    (row, rollout): (&WorkloadRow, Option<&RolloutRow>),
    rows: impl IntoIterator<Item = &'a InstanceRow> + Clone,
    revision: u64,
) -> Result<WorkloadRecord> {
    let row = &crate::per_node::sized(cx, view, row, rows.clone())?;
    let mut status = status::of(&**cx.ports.capacity.get()?, view, row, rollout, rows)?;
    status.unresolved = crate::directory::unresolved(cx, view, &row.spec)?;
    if let Some(first) = status.unresolved.first() {
        let separator = if status.message.is_empty() { "" } else { "; " };
        status.message.extend([separator, first]);
    }
    Ok(WorkloadRecord {
        id: row.id.clone(),
        name: row.spec.name.clone(),
        tenant: row.spec.tenant.clone(),
        pool: row.spec.pool.clone(),
        version: row.version,
        wanted: row.spec.wanted,
        count: row.count(),
        spec: row.spec.clone(),
        created_at: rfc3339(row.created_at_ms),
        updated_at: rfc3339(row.updated_at_ms),
        status,
        revision,
    })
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
    let node = match row.node() {
        Some(id) => cx.ports.nodes.get()?.find(view, id.as_str())?,
        None => None,
    };
    let lost = node.as_ref().is_some_and(|node| node.phase == NodePhase::Lost);
    let (phase, message) = phase(cx, view, row, lost)?;
    let misfits = status::misfits(&**cx.ports.capacity.get()?, view, row)?;
    let message = if message.is_empty() { status::sentence(&misfits) } else { message };
    let (code, message) = match crate::blocked::reason(cx, view, node.as_ref())? {
        Some(reason) if message.is_empty() || !row.is_live() => (reason.code, reason.message),
        _ if row.unreachable => (unreachable::CODE.to_owned(), message),
        _ => (row.seen.code.clone(), message),
    };
    let of_job = of_job(row, phase, lost);
    let (phase, code, message) =
        of_job.map_or((phase, code, message), |(phase, code, text)| (phase, code.to_owned(), text));
    let place = row.place.clone();
    let (node_name, ports) = place.map(|place| (place.node_name, place.ports)).unwrap_or_default();
    Ok(InstanceRecord {
        id: row.id.clone(),
        name: row.name.clone(),
        workload: row.workload_name.clone(),
        workload_id: row.workload.clone(),
        tenant: row.tenant.clone(),
        node: row.node().cloned(),
        node_name: node.as_ref().map_or(node_name, |node| node.name.clone()),
        address: node.map(|node| node.facts.address).unwrap_or_default(),
        ports,
        version: row.version,
        created_at: rfc3339(row.created_at_ms),
        status: InstanceCondition {
            phase,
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

/// The phase that is shown for an instance, and its message.
fn phase(
    cx: &Context,
    view: &View,
    row: &InstanceRow,
    lost: bool,
) -> Result<(InstancePhase, String)> {
    let is_away = || match row.node() {
        Some(node) if !lost => unreachable::is_away(cx, view, node),
        _ => Ok(lost),
    };
    let is_held_back = || -> Result<bool> {
        let waits =
            row.place.is_none() && (row.stops_within_ms.is_some() || row.replaces.is_some());
        let capacity = cx.ports.capacity.get()?;
        Ok(waits && matches!(capacity.allocation(view, &row.id)?, Some(Allocation::Placed { .. })))
    };
    let is_away = !row.is_live() && is_away()?;
    Ok(phase_given(row, lost, is_away, is_held_back()?))
}

/// The phase that [`instance`] reports, given the state of the instance's node.
pub(crate) fn listed_phase(row: &InstanceRow, lost: bool, is_away: bool) -> InstancePhase {
    let (phase, _) = phase_given(row, lost, is_away, false);
    of_job(row, phase, lost).map_or(phase, |(phase, ..)| phase)
}

/// The phase, code and message that a job puts in place of the instance's own.
fn of_job(
    row: &InstanceRow,
    phase: InstancePhase,
    lost: bool,
) -> Option<(InstancePhase, &'static str, String)> {
    row.ops.shown(phase, row.generation == 1).filter(|_| row.is_live() && !lost && !row.unreachable)
}

fn phase_given(
    row: &InstanceRow,
    lost: bool,
    is_away: bool,
    is_held_back: bool,
) -> (InstancePhase, String) {
    match row.life {
        _ if row.stop_at_ms.is_some() => {
            (InstancePhase::Stopping, "keeps running until its shutdownDelay ends".to_owned())
        }
        _ if row.spared => {
            (InstancePhase::Lost, "its node is lost; it may be kept if the node returns".to_owned())
        }
        Life::Leaving { why: Why::Replaced, .. } => {
            (InstancePhase::Lost, "its node was lost, and another instance replaced it".to_owned())
        }
        Life::Leaving { why: Why::Removed, .. } if is_away => (
            InstancePhase::Lost,
            "its node is disconnected; it is stopped when the node returns".to_owned(),
        ),
        Life::Leaving { why: Why::Removed, .. } => {
            (InstancePhase::Stopping, "waiting for its agent to confirm that it stopped".to_owned())
        }
        Life::Live if lost && !row.finished => {
            let waiting = (row.seen.phase == InstancePhase::Lost).then(|| row.seen.message.clone());
            (InstancePhase::Lost, waiting.unwrap_or_else(|| "its node is lost".to_owned()))
        }
        Life::Live if row.unreachable => {
            (InstancePhase::Unhealthy, unreachable::MESSAGE.to_owned())
        }
        Life::Live if is_held_back => {
            (row.seen.phase, "waits until the instance that it replaces has stopped".to_owned())
        }
        Life::Live => (row.seen.phase, row.seen.message.clone()),
    }
}
