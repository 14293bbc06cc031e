//! How a workload is, computed from its instances whenever somebody asks.

use palisade_contract::{
    Result,
    node::{InstancePhase, Wanted},
    ports::{Allocation, Capacity, Misfit},
};
use palisade_scheduler::placement::summarised;
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    progress::{RolloutState, RolloutStatus},
    records::{InstanceRow, RolloutRow, WorkloadRow},
    volumes,
};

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

/// The status of a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadStatus {
    /// The overall phase.
    pub phase: Phase,
    /// Desired number of instances.
    pub desired: u32,
    /// Current number of instances, including those being removed.
    pub instances: u32,
    /// Number of healthy instances.
    pub healthy: u32,
    /// Number of instances that run the latest version.
    pub up_to_date: u32,
    /// Details about the phase. Empty if there are none.
    pub message: String,
    /// Why nodes cannot take the pending instances.
    pub misfits: Vec<Misfit>,
    /// Since when the oldest of them has been pending, in RFC 3339. Absent if none is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pending_since: Option<String>,
    /// The latest rollout. Absent if the current instances came from none, as after the first deployment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutStatus>,
    /// Why requirements have no provider, or keep their last good one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unresolved: Vec<String>,
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Why nodes do not take an instance that waits; empty: it does not wait, or nobody has looked yet.
///
/// # Errors
/// A record cannot be read.
pub fn misfits(capacity: &dyn Capacity, view: &View, row: &InstanceRow) -> Result<Vec<Misfit>> {
    if row.place.is_some() || !row.is_live() {
        return Ok(vec![]);
    }
    match capacity.allocation(view, &row.id)? {
        Some(Allocation::Pending { misfits }) => {
            Ok(volumes::explain(&volumes::of(view, row)?, misfits))
        }
        _ => Ok(vec![]),
    }
}

/// A status has the placement failures of so many of the first waiting instances, and as many of the last.
const SAMPLES: usize = 16;

/// Nodes that a sentence about misfits names.
const NAMED_MAX: usize = 3;

/// The misfits in a line; empty: there are none.
pub fn sentence(misfits: &[Misfit]) -> String {
    if misfits.is_empty() {
        return String::new();
    }
    let named: Vec<String> = misfits
        .iter()
        .take(NAMED_MAX)
        .map(|misfit| match misfit.node.as_str() {
            // It stands for no node in particular.
            "*" => misfit.reason.clone(),
            node => format!("{node}: {}", misfit.reason),
        })
        .collect();
    // The last one may stand for those that were counted instead of listed.
    let counted = misfits.last().and_then(|last| {
        last.reason.strip_prefix("and ")?.split_once(" more nodes: ")?.0.parse::<usize>().ok()
    });
    let all = counted.map_or(misfits.len(), |counted| misfits.len() - 1 + counted);
    let more = match all.saturating_sub(NAMED_MAX) {
        0 => String::new(),
        more => format!("; and {more} more"),
    };
    format!("fits on no node: {}{more}", named.join("; "))
}

/// How a workload is.
///
/// # Errors
/// A record cannot be read.
pub fn of<'a>(
    capacity: &dyn Capacity,
    view: &View,
    workload: &WorkloadRow,
    rollout: Option<&RolloutRow>,
    rows: impl IntoIterator<Item = &'a InstanceRow>,
) -> Result<WorkloadStatus> {
    let mut rows: Vec<&InstanceRow> = rows.into_iter().collect();
    rows.sort_by_key(|row| row.number);
    let rows = rows.as_slice();
    let live: Vec<&InstanceRow> = rows.iter().copied().filter(|row| row.is_counted()).collect();
    let mut waiting = Vec::new();
    let mut unplaced = live.iter().filter(|row| row.place.is_none());
    let first: Vec<_> = unplaced.by_ref().take(SAMPLES).collect();
    for row in first.into_iter().chain(unplaced.rev().take(SAMPLES)) {
        waiting.extend(misfits(capacity, view, row)?);
    }
    let waiting = summarised(waiting);
    let now_ms = view.clock().now_ms;
    let rollout =
        rollout.map(|rollout| RolloutStatus::of(workload, rollout, rows, !waiting.is_empty()));
    let (phase, message) = rollout
        .as_ref()
        .filter(|_| workload.is_up())
        .and_then(|rollout| rolling(workload, rollout, &live))
        .unwrap_or_else(|| judge(workload, rows, &live, &waiting, now_ms));
    let up_to_date = live.iter().filter(|row| row.version >= workload.template_version).count();
    let unplaced = live.iter().filter(|row| row.place.is_none() && !waiting.is_empty());
    let since_ms = unplaced.map(|row| row.created_at_ms).min();
    Ok(WorkloadStatus {
        pending_since: since_ms.map(palisade_contract::time::rfc3339),
        phase,
        desired: workload.count(),
        instances: count(rows.len()),
        healthy: count(live.iter().filter(|row| row.is_serving()).count()),
        up_to_date: count(up_to_date),
        message,
        misfits: waiting,
        rollout,
        unresolved: Vec::new(),
    })
}

/// The phase of a workload whose rollout is not complete.
fn rolling(
    workload: &WorkloadRow,
    rollout: &RolloutStatus,
    live: &[&InstanceRow],
) -> Option<(Phase, String)> {
    let (version, desired) = (rollout.version, workload.count());
    let progress = format!("{} of {desired} instances are up to date and healthy", rollout.good);
    let message = match (rollout.state, &rollout.halt) {
        (RolloutState::Complete | RolloutState::Superseded, _) => return None,
        (_, Some(halt)) => {
            let message = format!("the rollout of version {version} halted: {}", halt.reason);
            return Some((Phase::Degraded, message));
        }
        (RolloutState::Blocked, _) => {
            let holds_back = |row: &&InstanceRow| row.is_ready() && !workload.is_current(row);
            if crate::reconcile::target(workload).max_unavailable > 0
                || !live.iter().any(holds_back)
            {
                return None;
            }
            let message = format!(
                "no node can take a new instance of version {version} while the old ones run; \
                 if it needs their resources, set update.maxUnavailable to 1"
            );
            return Some((Phase::Degraded, message));
        }
        (RolloutState::Paused, _) => format!("the rollout is paused; {progress}"),
        (RolloutState::AwaitingPromotion, _) => {
            format!("the canaries of version {version} are healthy and wait for promotion")
        }
        _ => progress,
    };
    let troubled: Vec<&InstanceRow> = live.iter().copied().filter(|row| !ended_well(row)).collect();
    Some(trouble(&troubled).map_or((Phase::Progressing, message), |why| (Phase::Degraded, why)))
}

fn judge(
    workload: &WorkloadRow,
    rows: &[&InstanceRow],
    live: &[&InstanceRow],
    waiting: &[Misfit],
    now_ms: u64,
) -> (Phase, String) {
    let desired = usize::try_from(workload.count()).unwrap_or(usize::MAX);
    if workload.removing {
        return (Phase::Removing, format!("{} instances are still being removed", rows.len()));
    }
    if workload.spec.wanted == Wanted::Offline {
        return offline(live);
    }
    let is_current = |row: &&&InstanceRow| row.version >= workload.template_version;
    let ready = live.iter().filter(|row| row.is_serving()).count();
    let ready_current = live.iter().filter(is_current).filter(|row| row.is_serving()).count();
    if desired == 0 && live.is_empty() {
        return match workload.spec.is_per_node() {
            true => {
                (Phase::Pending, "no ready node matches its pool, placement and driver".to_owned())
            }
            false => (Phase::Stopped, "scaled to 0".to_owned()),
        };
    }
    if ready_current == desired && live.len() == desired {
        return (Phase::Running, String::new());
    }
    let stopped = live.iter().filter(|row| row.ops.stopped && row.ops.down).count();
    if stopped > 0 && ready_current + stopped == desired && live.len() == desired {
        let phase = if stopped == desired { Phase::Stopped } else { Phase::Running };
        return (phase, format!("{stopped} of {desired} instances are stopped"));
    }
    if let Some(message) = trouble(live) {
        let ended = |row: &&InstanceRow| ended_well(row);
        if !live.is_empty() && live.iter().all(ended) {
            return (Phase::Stopped, "all instances have exited".to_owned());
        }
        return (Phase::Degraded, message);
    }
    if !waiting.is_empty() {
        let phase = if ready > 0 { Phase::Degraded } else { Phase::Pending };
        let unplaced = live.iter().filter(|row| row.place.is_none()).count();
        return (phase, format!("{unplaced} of {desired} instances fit on no node"));
    }
    if let Some(late) = live.iter().find(|row| overdue_at(workload, row) <= now_ms) {
        return (
            Phase::Degraded,
            format!(
                "{} has not become healthy within update.healthDeadline; see its log",
                late.name
            ),
        );
    }
    let old = live.iter().filter(|row| row.version < workload.template_version).count();
    let message = if old > 0 {
        format!("{ready_current} of {desired} instances are up to date and healthy")
    } else {
        format!("{ready} of {desired} instances are healthy")
    };
    (Phase::Progressing, message)
}

fn offline(live: &[&InstanceRow]) -> (Phase, String) {
    let down = |row: &&&InstanceRow| {
        row.place.is_none()
            || row.finished
            || matches!(row.seen.phase, InstancePhase::Stopped | InstancePhase::Exited)
    };
    let up = live.len() - live.iter().filter(down).count();
    if up == 0 {
        (Phase::Stopped, String::new())
    } else {
        (Phase::Progressing, format!("{up} of {} instances have not stopped yet", live.len()))
    }
}

fn ended_well(row: &InstanceRow) -> bool {
    row.seen.phase == InstancePhase::Exited
}

/// What is wrong with the first of these instances that has a problem.
pub(crate) fn trouble(live: &[&InstanceRow]) -> Option<String> {
    if let Some(row) = live.iter().find(|row| row.unreachable) {
        return Some(format!("{} is unreachable: {}", row.name, crate::unreachable::MESSAGE));
    }
    if let Some(row) = live.iter().find(|row| !row.ops.build_error.is_empty()) {
        return Some(format!("the build of {} failed: {}", row.name, row.ops.build_error));
    }
    let word = |phase: InstancePhase| match phase {
        InstancePhase::Failed => Some("has failed"),
        InstancePhase::CrashLoop => Some("is in a crash loop"),
        InstancePhase::Unhealthy => Some("fails its health check"),
        InstancePhase::Exited => Some("has exited"),
        InstancePhase::Lost => Some("is on a lost node"),
        _ => None,
    };
    let (row, word) = live.iter().find_map(|row| Some((row, word(row.seen.phase)?)))?;
    Some(match row.seen.message.as_str() {
        "" => format!("{} {word}", row.name),
        why => format!("{} {word}: {why}", row.name),
    })
}

/// Logical milliseconds at which an instance that is not ready counts as stuck.
pub fn overdue_at(workload: &WorkloadRow, row: &InstanceRow) -> u64 {
    match &row.place {
        _ if row.seen.phase == InstancePhase::Stopped => u64::MAX,
        Some(place) if row.is_live() && !row.is_ready() && row.stop_at_ms.is_none() => {
            place.since_ms.saturating_add(workload.spec.update.health_deadline.ms())
        }
        _ => u64::MAX,
    }
}
