//! How a workload or an instance is, as every client shows it.
//!
//! A phase says what is so at this moment, and rollouts and waits decide by it. A condition also knows the last minutes.

use palisade_contract::{Context, Open, Result, node::InstancePhase};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::WorkloadStatus;
use crate::{
    records::{InstanceRow, Phase, WorkloadRow},
    secrets,
};

/// How a workload is.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum WorkloadCondition {
    /// Some instances fit on no node, and none is healthy.
    Pending,
    /// It is starting, stopping, scaling or updating.
    Progressing,
    /// All desired instances are running and healthy.
    Running,
    /// Some instances have a problem.
    Degraded,
    /// An instance keeps crashing, even if it runs at this moment.
    CrashLoop,
    /// It is stopped, is scaled to 0, or all of its instances have exited.
    Stopped,
    /// It is being removed.
    Removing,
}

impl From<Phase> for WorkloadCondition {
    fn from(phase: Phase) -> Self {
        match phase {
            Phase::Pending => Self::Pending,
            Phase::Progressing => Self::Progressing,
            Phase::Running => Self::Running,
            Phase::Degraded => Self::Degraded,
            Phase::Stopped => Self::Stopped,
            Phase::Removing => Self::Removing,
        }
    }
}

impl WorkloadStatus {
    /// Its condition, or its phase if the status has none.
    #[must_use]
    pub fn condition(&self) -> Open<WorkloadCondition> {
        self.condition.unwrap_or_else(|| self.phase.map(WorkloadCondition::from))
    }

    /// Adds a clause to its message.
    pub(super) fn remark(&mut self, clause: &str) {
        let separator = if self.message.is_empty() { "" } else { "; " };
        self.message.extend([separator, clause]);
    }
}

/// For an instance in a crash loop, what it has done, such as "has crashed 4 times in a row". `phase` is the one that it
/// is shown with.
pub(super) fn crash_loop(row: &InstanceRow, phase: InstancePhase, now_ms: u64) -> Option<String> {
    use InstancePhase::{CrashLoop, Failed, Healthy, Pending, Starting, Unhealthy};
    let runs_again = row.is_live() && !row.has_finished() && !row.is_off && !row.unreachable;
    if !runs_again
        || !matches!(phase, Pending | Starting | Healthy | Unhealthy | Failed | CrashLoop)
    {
        return None;
    }

    let crashes = row.ops.crashes.filter(|crashes| crashes.is_loop(&row.seen, now_ms))?;
    let cause = match row.seen.last_exit.as_ref() {
        None => String::new(),
        Some(exit) if exit.out_of_memory => ", last for lack of memory".to_owned(),
        Some(exit) if exit.signal != 0 => format!(", last by signal {}", exit.signal),
        Some(exit) => format!(", last with exit code {}", exit.code),
    };
    Some(format!("has crashed {} times in a row{cause}", crashes.count))
}

/// Gives a status its condition, and the secrets of which its processes have an older value.
pub(super) fn add(
    cx: &Context,
    view: &View,
    workload: &WorkloadRow,
    rows: &[&InstanceRow],
    status: &mut WorkloadStatus,
) -> Result<()> {
    let mut condition = status.phase.map(WorkloadCondition::from);
    if workload.is_up() {
        let now_ms = view.clock().now_ms;
        let looping =
            rows.iter().find_map(|row| Some((row, crash_loop(row, row.seen.phase, now_ms)?)));
        // The agent also counts exits with code 0.
        let is_waiting =
            |row: &&InstanceRow| row.is_live() && row.seen.phase == InstancePhase::CrashLoop;
        if looping.is_some() || rows.iter().any(is_waiting) {
            condition = WorkloadCondition::CrashLoop.into();
        }
        // A workload that is degraded at this moment has its failure in the message already.
        if let Some((row, history)) = looping.filter(|_| status.phase != Phase::Degraded) {
            status.remark(&format!("{} {history}", row.name));
        }
    }
    status.condition = Some(condition);

    let replaced = secrets::replaced(cx, view, &workload.spec, rows.iter().copied())?;
    status.replaced_secrets = replaced.into_keys().collect();
    if !status.replaced_secrets.is_empty() {
        let names = status.replaced_secrets.join(", ");
        status.remark(&format!("it has an older value of the secret {names} until it restarts"));
    }
    Ok(())
}
