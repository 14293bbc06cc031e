//! The status of workloads and instances, computed whenever it is read.
//!
//! # Invariants
//! - `SAFE-8` An instance counts as healthy only while its agent is connected and reports that. Whatever waits says on what.

pub(crate) mod autoscale;
pub(crate) mod condition;
pub(crate) mod failing;
pub(crate) mod limits;
pub(crate) mod metrics;
pub(crate) mod progress;
pub(crate) mod resize;
pub(crate) mod responses;
pub(crate) mod unreachable;

use palisade_contract::{
    Open, Result,
    node::{InstancePhase, Wanted},
    ports::Misfit,
    released_text::MisfitKind,
};
use palisade_scheduler::placement::summarised;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use self::{
    condition::WorkloadCondition,
    progress::{RolloutState, RolloutStatus},
};
use crate::{
    plan::{Cluster, WAITS, demand::target, trial::overdue_at},
    records::{InstanceRow, Phase, RolloutRow, WorkloadRow},
    snapshot::Snapshot,
};

/// The status of a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadStatus {
    /// The overall phase.
    pub phase: Open<Phase>,
    /// What to show: the phase, or `crashLoop` while an instance keeps crashing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Open<WorkloadCondition>>,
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
    /// The secrets of which a running process has an older value. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced_secrets: Vec<String>,
}

impl Default for WorkloadStatus {
    fn default() -> Self {
        Self {
            phase: Phase::Pending.into(),
            condition: None,
            desired: 0,
            instances: 0,
            healthy: 0,
            up_to_date: 0,
            message: String::new(),
            misfits: Vec::new(),
            pending_since: None,
            rollout: None,
            unresolved: Vec::new(),
            replaced_secrets: Vec::new(),
        }
    }
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// A status has the placement failures of so many of the first waiting instances, and as many of the last.
const SAMPLES: usize = 16;

/// Nodes that a sentence about misfits names.
const NAMED_MAX: usize = 3;

/// The message of a status, followed by why its pending instances fit on no node.
pub(crate) fn explained(status: &WorkloadStatus) -> String {
    if status.misfits.is_empty() {
        return status.message.clone();
    }
    format!("{} ({})", status.message, reasons(&status.misfits)).trim_start().to_owned()
}

/// The misfits in a line; empty: there are none.
pub(crate) fn sentence(misfits: &[Misfit]) -> String {
    if misfits.is_empty() {
        return String::new();
    }
    format!("fits on no node: {}", reasons(misfits))
}

fn reasons(misfits: &[Misfit]) -> String {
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
    let all = match misfits.last().map(Misfit::kind) {
        Some(MisfitKind::MoreNodes(counted)) => misfits.len() - 1 + counted,
        _ => misfits.len(),
    };
    let more = match all.saturating_sub(NAMED_MAX) {
        0 => String::new(),
        more => format!("; and {more} more"),
    };
    format!("{}{more}", named.join("; "))
}

/// The status of a workload.
pub(crate) fn of<'a>(
    cluster: &Snapshot,
    workload: &WorkloadRow,
    rollout: Option<&RolloutRow>,
    rows: impl IntoIterator<Item = &'a InstanceRow>,
) -> Result<WorkloadStatus> {
    let mut rows: Vec<&InstanceRow> = rows.into_iter().collect();
    rows.sort_by_key(|row| row.number);
    let rows = rows.as_slice();
    let live: Vec<&InstanceRow> = rows.iter().copied().filter(|row| row.is_counted()).collect();

    let mut waiting = Vec::new();
    let mut is_blocked = false;
    let has_placed = rows.iter().any(|row| row.place.is_some());
    let places = crate::places::of(&cluster.view, &workload.id)?;
    let mut unplaced = live.iter().filter(|row| row.place.is_none());
    let first: Vec<_> = unplaced.by_ref().take(SAMPLES).collect();
    for row in first.into_iter().chain(unplaced.rev().take(SAMPLES)) {
        let misfits = cluster.misfits(row)?;
        let is_exempt = has_placed && crate::plan::places::lacks_room(workload, &places, row);
        is_blocked |= !misfits.is_empty() && !is_exempt;
        waiting.extend(misfits);
    }
    let waiting = summarised(waiting);

    let now_ms = cluster.view.clock().now_ms;
    let returns_to = match rollout {
        Some(rollout) if waiting.is_empty() => {
            progress::returns_to(workload, rollout, &live, now_ms)
        }
        _ => None,
    };
    let mut rollout = rollout.map(|rollout| RolloutStatus::of(workload, rollout, rows, is_blocked));

    let of_rollout = match &rollout {
        Some(rollout) if workload.is_up() => rolling(workload, rollout, &live),
        _ => None,
    };
    let (mut phase, mut message) =
        of_rollout.unwrap_or_else(|| judge(workload, rows, &live, &waiting, now_ms));
    if matches!(phase, Phase::Running | Phase::Progressing)
        && let Some((worse, why)) = crate::plan::reach::phase(cluster, workload, &live)?
    {
        let separator = if message.is_empty() { "" } else { "; " };
        phase = worse;
        message = format!("{message}{separator}{why}");
    }
    if phase == Phase::Running {
        (phase, message) = resize::phase(&live).unwrap_or((phase, message));
    }
    if phase == Phase::Progressing
        && let Some(wait) = awaited(workload, rows, live.len())
    {
        message = format!("{message}; {wait}");
    }
    if let Some(version) = returns_to {
        message = format!("{message}; going back to {}", workload.label(version));
    }

    if let Some(rollout) = rollout.as_mut().filter(|rollout| rollout.state == RolloutState::Blocked)
        && is_rechecked(cluster, workload, &waiting)
    {
        rollout.state = RolloutState::Progressing.into();
    }

    let up_to_date = live.iter().filter(|row| row.version >= workload.template_version).count();
    let unplaced = live.iter().filter(|row| row.place.is_none() && !waiting.is_empty());
    let since_ms = unplaced.map(|row| row.created_at_ms).min();
    Ok(WorkloadStatus {
        pending_since: since_ms.map(palisade_contract::time::rfc3339),
        phase: phase.into(),
        desired: workload.count(),
        instances: count(rows.len()),
        healthy: count(live.iter().filter(|row| row.is_serving()).count()),
        up_to_date: count(up_to_date),
        message,
        misfits: waiting,
        rollout,
        ..WorkloadStatus::default()
    })
}

/// Whether a resource plugin lacked capacity and is being asked again, as after an old instance has stopped. That can
/// take seconds.
fn is_rechecked(cluster: &Snapshot, workload: &WorkloadRow, misfits: &[Misfit]) -> bool {
    misfits.iter().any(|misfit| misfit.kind() == MisfitKind::PluginIsFull)
        && cluster.view.work(palisade_capacity::PLUGINS_KIND, &workload.spec.pool).is_some()
}

/// What keeps a missing instance from starting.
fn awaited(workload: &WorkloadRow, rows: &[&InstanceRow], counted: usize) -> Option<String> {
    if let Some(row) = rows.iter().find(|row| row.seen.code == WAITS) {
        return Some(format!("{} {}", row.name, row.seen.message));
    }
    let is_short = counted < workload.count() as usize;
    let old = rows.iter().find(|row| is_short && !row.is_live() && row.state.may_run())?;
    Some(format!("waiting for {} on {} to stop", old.name, old.place.as_ref()?.node_name))
}

/// The phase of a workload whose rollout is not complete.
fn rolling(
    workload: &WorkloadRow,
    rollout: &RolloutStatus,
    live: &[&InstanceRow],
) -> Option<(Phase, String)> {
    let (version, desired) = (workload.label(rollout.version), workload.count());
    let progress = format!("{} of {desired} instances are up to date and healthy", rollout.good);
    let message = match (rollout.state.known()?, &rollout.halt) {
        (RolloutState::Complete | RolloutState::Superseded, _) => return None,
        (_, Some(halt)) => {
            let message = format!("the rollout of {version} halted: {}", halt.reason);
            return Some((Phase::Degraded, message));
        }
        (RolloutState::Blocked, _) => {
            let holds_back = |row: &&InstanceRow| row.is_ready() && !workload.is_current(row);
            if target(workload).max_unavailable > 0 || !live.iter().any(holds_back) {
                return None;
            }
            let message = format!(
                "no node can take a new instance of {version} while the old ones run; \
                 if it needs their resources, set update.maxUnavailable to 1"
            );
            return Some((Phase::Degraded, message));
        }
        (RolloutState::Paused, _) => format!("the rollout is paused; {progress}"),
        (RolloutState::AwaitingPromotion, _) => {
            format!("the canaries of {version} are healthy and wait for promotion")
        }
        _ => progress,
    };

    let (new, old): (Vec<&InstanceRow>, Vec<&InstanceRow>) =
        live.iter().filter(|row| !ended_well(row)).partition(|row| workload.is_current(row));
    let of_old = |row: &InstanceRow| {
        let age = if workload.spec.app.is_some() { "still on" } else { "on the earlier" };
        Some(format!("{} ({age} {})", trouble(&[row])?, workload.label(row.version)))
    };
    // An instance that has just gone back still has the failure of the new version as its last report.
    let mut reported =
        old.into_iter().filter(|row| row.is_reported() || row.seen.last_exit.is_none());
    let why = trouble(&new).or_else(|| reported.find_map(of_old));
    Some(why.map_or((Phase::Progressing, message), |why| (Phase::Degraded, why)))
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
        return if workload.spec.is_per_node() {
            (Phase::Pending, "no ready node matches its pool, placement and driver".to_owned())
        } else {
            (Phase::Stopped, "scaled to 0".to_owned())
        };
    }
    if ready_current == desired && live.len() == desired {
        return (Phase::Running, String::new());
    }
    let stopped = live.iter().filter(|row| row.ops.stopped && row.is_off).count();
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
            || row.has_finished()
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
        return Some(format!("{} is unreachable: {}", row.name, unreachable::MESSAGE));
    }
    if let Some(row) = live.iter().find(|row| !row.ops.build_error.is_empty()) {
        return Some(format!("the build of {} failed: {}", row.name, row.ops.build_error));
    }

    let word = |row: &InstanceRow| match row.seen.phase {
        _ if row.lacks_engine() => Some("does not serve"),
        InstancePhase::Failed => Some("has failed"),
        InstancePhase::CrashLoop => Some("is in a crash loop"),
        InstancePhase::Unhealthy => Some("fails its health check"),
        InstancePhase::Exited => Some("has exited"),
        InstancePhase::Lost => Some("is on a lost node"),
        _ => None,
    };
    let (row, word) = live.iter().find_map(|row| Some((row, word(row)?)))?;
    Some(match row.seen.message.as_str() {
        "" => format!("{} {word}", row.name),
        why => format!("{} {word}: {why}", row.name),
    })
}
