//! Decides whether an instance that a rollout started is good or has failed.

use palisade_contract::node::InstancePhase;
use palisade_instances::{Instance, Seen};
use palisade_state::planted;

use crate::{
    records::{InstanceRow, Trial, WorkloadRow},
    spec::UpdateSpec,
};

/// Crashes of one instance that halt a rollout. A single crash only restarts its `minHealthy` period.
const CRASHES_MAX: u32 = 2;

/// How long an instance may stay failed without a restart before it halts a rollout.
const FAILED_MS_MAX: u64 = 3000;

/// The same, if the failure may be that of the version before, because the agent has not reported on this one yet.
const UNATTRIBUTED_MS_MAX: u64 = 30_000;

/// Exits of the process within one generation, including one that no restart has followed yet.
fn exits(seen: &Seen) -> u32 {
    let is_down = matches!(seen.phase, InstancePhase::Failed | InstancePhase::CrashLoop);
    seen.restarts.saturating_add(u32::from(is_down && seen.last_exit.is_some()))
}

impl Trial {
    /// Records a report from the agent. Returns whether the phase or the process changed.
    pub fn observe(&mut self, before: &Seen, instance: &Instance, now_ms: u64) -> bool {
        let after = &instance.seen;
        let run = |seen: &Seen| (seen.phase, seen.restarts, seen.generation);
        if run(before) == run(after) {
            return false;
        }

        let counted = if before.generation == after.generation { exits(before) } else { 0 };
        if instance.is_reported() {
            self.crashes = self.crashes.saturating_add(exits(after).saturating_sub(counted));
        }

        if self.passed || before.phase == InstancePhase::Stopped {
            self.reset_at_ms = now_ms;
        }
        self.passed = false;
        self.changed_at_ms = now_ms;
        true
    }
}

/// Logical milliseconds at which an instance passes its trial if it stays healthy. If another instance has
/// [proven](super::waves::is_proven) its version, it waits only after a crash of its own.
pub(crate) fn passes_at(row: &InstanceRow, update: &UpdateSpec, is_proven: bool) -> Option<u64> {
    let trial = row.trial.filter(|trial| !trial.passed && row.is_ready())?;
    let is_exempt = (is_proven && trial.crashes == 0) || planted::named("skip-min-healthy");
    let wait_ms = if is_exempt { 0 } else { update.min_healthy.ms() };
    Some(trial.changed_at_ms.saturating_add(wait_ms))
}

/// Why an instance halts its rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// It crashed repeatedly.
    Crashes,
    /// It cannot start, or failed and is not restarted.
    Failed,
    /// It exited with success and is not restarted.
    Exited,
    /// It was not healthy at `update.healthDeadline`.
    Deadline,
}

/// Logical milliseconds at which an instance halts its rollout if nothing changes, and why.
pub(crate) fn fails_at(row: &InstanceRow, update: &UpdateSpec) -> Option<(u64, Fault)> {
    let trial = row.trial.filter(|trial| !trial.passed)?;
    let place = row.place.as_ref()?;
    match row.seen.phase {
        _ if trial.crashes >= CRASHES_MAX => Some((0, Fault::Crashes)),
        InstancePhase::Failed | InstancePhase::CrashLoop
            if !row.is_reported() && row.seen.has_run() =>
        {
            let patience_ms = UNATTRIBUTED_MS_MAX.min(update.health_deadline.ms());
            Some((trial.changed_at_ms.max(place.since_ms) + patience_ms, Fault::Failed))
        }
        InstancePhase::CrashLoop => Some((0, Fault::Crashes)),
        InstancePhase::Failed => Some((trial.changed_at_ms + FAILED_MS_MAX, Fault::Failed)),
        InstancePhase::Exited => Some((trial.changed_at_ms + FAILED_MS_MAX, Fault::Exited)),
        // The workload was just started, and the agent has not reported since.
        InstancePhase::Stopped => None,
        _ if row.is_ready() || row.state.delay_ends_ms().is_some() => None,
        _ => {
            let since_ms = place.since_ms.max(trial.reset_at_ms);
            Some((since_ms.saturating_add(update.health_deadline.ms()), Fault::Deadline))
        }
    }
}

impl Fault {
    /// A sentence for the user.
    pub(crate) fn describe(self, row: &InstanceRow) -> String {
        let what = match self {
            Self::Crashes => "keeps crashing",
            Self::Failed => "failed",
            Self::Exited => "exited",
            Self::Deadline => "did not become healthy within update.healthDeadline",
        };
        match row.seen.message.as_str() {
            "" => format!("{} {what}", row.name),
            why => format!("{} {what}: {why}", row.name),
        }
    }
}

/// Logical milliseconds at which an instance that is not ready counts as stuck.
pub(crate) fn overdue_at(workload: &WorkloadRow, row: &InstanceRow) -> u64 {
    match &row.place {
        _ if row.seen.phase == InstancePhase::Stopped => u64::MAX,
        Some(place)
            if row.is_live()
                && !row.is_ready()
                && row.state.delay_ends_ms().is_none()
                && !row.has_finished() =>
        {
            place.since_ms.saturating_add(workload.spec.update.health_deadline.ms())
        }
        _ => u64::MAX,
    }
}
