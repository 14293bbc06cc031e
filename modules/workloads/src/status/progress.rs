//! The progress of a rollout as the API reports it.

use palisade_contract::{Open, node::InstancePhase};
use palisade_instances::State;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    plan::{hold, trial::overdue_at},
    records::{Halt, InstanceRow, Revert, RolloutRow, WorkloadRow},
};

/// The state of a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum RolloutState {
    /// Instances are being replaced.
    Progressing,
    /// No node can take the next instance.
    Blocked,
    /// The canaries are good and wait for `promote`.
    AwaitingPromotion,
    /// A user paused it.
    Paused,
    /// The new version failed. No more instances are replaced.
    Halted,
    /// All instances run the new version and stayed healthy for `update.minHealthy`.
    Complete,
    /// A later version took over before it completed. Only in the list of versions.
    Superseded,
}

/// The latest rollout of a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RolloutStatus {
    /// The version that started it.
    pub version: u64,
    /// The current state.
    pub state: Open<RolloutState>,
    /// Up-to-date instances that have stayed healthy for `update.minHealthy`.
    pub good: u32,
    /// Why it halted, if it did.
    pub halt: Option<Halt>,
    /// The failed rollout that this one reverts, if `update.autoRevert` started it.
    pub revert: Option<Revert>,
}

impl RolloutStatus {
    /// `has_misfits`: an instance that the rollout waits for fits on no node.
    pub(crate) fn of(
        workload: &WorkloadRow,
        rollout: &RolloutRow,
        rows: &[&InstanceRow],
        has_misfits: bool,
    ) -> Self {
        let good =
            rows.iter().filter(|row| row.is_counted() && row.is_good() && workload.is_current(row));
        let good_canaries = good.clone().filter(|row| row.trial.is_some()).count();
        let canaries = hold::canaries(workload, rollout);
        let is_moving = |row: &InstanceRow| {
            if row.is_live() {
                row.place.is_some()
                    && (row.ops.job.is_some() || (row.trial.is_some() && !row.is_done()))
            } else {
                matches!(row.state, State::Stopping(_))
            }
        };

        let state = match rollout {
            RolloutRow { complete: true, .. } => RolloutState::Complete,
            RolloutRow { halt: Some(_), .. } => RolloutState::Halted,
            RolloutRow { paused: true, .. } => RolloutState::Paused,
            _ if canaries > 0 && good_canaries >= canaries => RolloutState::AwaitingPromotion,
            _ if has_misfits && !rows.iter().copied().any(is_moving) => RolloutState::Blocked,
            _ => RolloutState::Progressing,
        };
        Self {
            version: workload.template_version,
            state: state.into(),
            good: u32::try_from(good.count()).unwrap_or(u32::MAX),
            halt: rollout.halt.clone(),
            revert: rollout.revert.clone(),
        }
    }
}

/// The last good version, while a halted rollout is still bringing it back. `counted` are the instances that count.
pub(crate) fn returns_to(
    workload: &WorkloadRow,
    rollout: &RolloutRow,
    counted: &[&InstanceRow],
    now_ms: u64,
) -> Option<u64> {
    if !rollout.goes_back || rollout.halt.is_none() || !workload.is_up() {
        return None;
    }

    let good = rollout.fallback?;
    let is_starting = |row: &&InstanceRow| {
        matches!(row.seen.phase, InstancePhase::Pending | InstancePhase::Starting)
            && (row.version, row.seen.restarts) == (good, 0)
            && overdue_at(workload, row) > now_ms
    };
    (counted.len() < workload.count() as usize || counted.iter().any(is_starting)).then_some(good)
}
