//! Whether a workload that has no ready instance is about to have one.

use palisade_contract::node::InstancePhase;
use palisade_instances::{State, Stop};

use crate::records::{InstanceRow, Rows, WorkloadRow};

/// What a workload's instances are doing, apart from those that are ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outlook {
    /// The cluster has taken an instance out, and will start it again or replace it.
    TakenOut,
    /// An instance is about to be created or started.
    Starting,
    /// None is wanted, or each has failed, is lost or was stopped by a user.
    Down,
}

impl Outlook {
    /// It does not depend on whether the workload as a whole is stopped.
    pub(crate) fn of(workload: &WorkloadRow, rows: &Rows) -> Self {
        let is_wanted = workload.spec.count > 0 || workload.spec.is_per_node();
        let live = || rows.values().filter(|row| row.is_live());
        // There is no live instance between the end of one with a volume and the creation of its successor.
        let are_all_down = live().next().is_some() && live().all(is_down);

        if !is_wanted || are_all_down {
            Self::Down
        } else if rows.values().any(is_taken_out) {
            Self::TakenOut
        } else {
            Self::Starting
        }
    }
}

fn is_down(row: &InstanceRow) -> bool {
    use InstancePhase::{CrashLoop, Exited, Failed, Unhealthy};
    let has_failed =
        row.is_reported() && matches!(row.seen.phase, Failed | CrashLoop | Unhealthy | Exited);
    has_failed || row.ops.stopped || matches!(row.state, State::Finished | State::Lost(_))
}

fn is_taken_out(row: &InstanceRow) -> bool {
    match row.state {
        _ if row.ops.stopped => false,
        State::Stopping(Stop::Forget { .. }) => false,
        State::Stopping(_) | State::Stopped => true,
        // It restarts without a delay.
        State::Running | State::Assigned => !row.is_reported(),
        _ => false,
    }
}
