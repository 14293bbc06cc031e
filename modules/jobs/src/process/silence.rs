//! What becomes of a process whose node is lost.
//!
//! # Invariants
//! - `JOB-9` A task on a silent node is given up only after as long as it had run, or after ten minutes. Until then, its
//!   real end counts.

use palisade_contract::{Context, Result};
use palisade_instances::{Absence, volumes};
use palisade_state::Tx;
use serde::{Deserialize, Serialize};

use super::{Phase, Process};

/// For how long a process waits for a silent node or container engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Patience {
    /// Only for the usual grace period.
    #[default]
    None,
    /// For as long as it had run, because a retry would follow.
    AsLongAsItRan,
    /// For the longest time, because it has no retry left.
    Longest,
}

impl Patience {
    /// That of a task's attempt.
    #[must_use]
    pub fn of_attempt(is_last: bool) -> Self {
        if is_last { Self::Longest } else { Self::AsLongAsItRan }
    }
}

impl Process {
    /// For how long it waits after a silence has begun, at these logical milliseconds.
    pub(super) fn patience_ms(&self, silent_since_ms: u64) -> u64 {
        let ran_ms =
            self.task_began_ms().map_or(0, |began_ms| silent_since_ms.saturating_sub(began_ms));
        match self.needs.patience {
            Patience::None => 0,
            Patience::AsLongAsItRan => palisade_runner::patience_ms(ran_ms, false),
            Patience::Longest => palisade_runner::patience_ms(ran_ms, true),
        }
    }

    pub(crate) fn set_patience(&mut self, patience: Patience) {
        self.needs.patience = patience;
    }

    /// Logical milliseconds at which it got its present task.
    pub(crate) fn task_began_ms(&self) -> Option<u64> {
        self.runner.as_ref().and_then(|runner| runner.progress_ms).or(self.assigned_ms)
    }
}

/// `SAFE-1`: ends a process whose node is absent, unless it may yet return, or its retry could overlap it where that matters.
pub(super) fn lose(cx: &Context, tx: &mut Tx, row: &mut Process, absence: Absence) -> Result<()> {
    let now_ms = tx.view().clock().now_ms;
    let name = row.node_name.clone();
    row.change(cx, tx, |instance| instance.lose(absence, now_ms))?;
    let fenced_at_ms = row.instance().fenced_at_ms(absence, now_ms);
    // A volume whose standby has taken over is set aside, and the end of its lease has stopped the process.
    let held = volumes::of(tx.view(), &row.instance())?;
    let has_failed_over = held.iter().any(|volume| volume.is_standby() || volume.is_unsent());
    let writes = (!row.needs.volumes.is_empty() && !has_failed_over)
        || (row.needs.writes_host_path && row.phase != Phase::Stopping);

    let since_ms = row.instance().absent_since_ms(absence, now_ms);
    let patience_ms = row.patience_ms(since_ms);
    let may_return = row.is_wanted() && !absence.is_removed && !has_failed_over;
    let wait = match fenced_at_ms {
        Some(at_ms) if at_ms > now_ms => {
            "it is exclusive, so it ends once it must have stopped".to_owned()
        }
        None if writes && !absence.is_removed => {
            format!(
                "it writes there, so it waits until the node returns or `palisade node rm {name}` removes it"
            )
        }
        None if may_return && now_ms < since_ms + patience_ms => {
            format!(
                "it may still run there, so it is given up after {} s of silence",
                patience_ms / 1000
            )
        }
        _ => {
            // A task may have started, and written a log, without a report.
            row.has_log |= row.needs.patience != Patience::None;
            if let Some(runner) = &mut row.runner {
                runner.is_lost = true;
            }
            return row.switch_off(cx, tx, &format!("node {name} was lost"), true);
        }
    };
    if row.phase != Phase::Stopping {
        row.phase = Phase::Assigned;
        row.message = format!("node {name} is lost; {wait}");
    }
    Ok(())
}
