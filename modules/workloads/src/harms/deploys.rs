//! Counts a call as a deploy by what it has changed, so that an approval policy holds it whatever its method.
//!
//! # Invariants
//! - `QUO-8` Under a policy for deploys, no call creates or changes a workload or a schedule without approval, unless it
//!   only stops or starts one.

use palisade_contract::{
    Context, Result,
    effects::{DEPLOYS, Effect},
    harms::{self, Harm},
};
use palisade_state::{Changes, Tx};

use super::{SpecChange, changed_specs};
use crate::{effects, spec::WorkloadSpec};

/// Adds a change to the plan of the call that has made it. A job has passed its own approval step.
pub fn record(cx: &Context, tx: &mut Tx, change: Effect) {
    if !harms::is_real_call(cx) {
        return;
    }
    change.counting_as(DEPLOYS).record(tx);
}

/// As [`record`], for the removal of a member of an app. `up` without that member would do the same.
pub fn record_removal(cx: &Context, tx: &mut Tx, app: &str) {
    record(cx, tx, Effect::new("update", format!("app/{app}")));
}

pub(super) fn of_specs(cx: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    if !harms::is_real_call(cx) {
        return Ok(Vec::new());
    }

    for SpecChange { id, before, after } in changed_specs(changes)? {
        match (&before, &after) {
            (Some(before), None) => {
                if let Some(app) = &before.app {
                    record_removal(cx, tx, &app.name);
                }
            }
            (Some(before), Some(after)) if only_stops_or_starts(before, after) => {}
            (before, after) => {
                // A new workload gets another id when the call runs again at its release.
                let id = if before.is_some() { id.as_str() } else { "" };
                record(cx, tx, effects::of_workload(id, (before.as_ref(), after.as_ref())));
            }
        }
    }
    Ok(Vec::new())
}

/// An emergency must not wait for an approver, and a start runs only what was approved. Scaling to 0 is a stop.
fn only_stops_or_starts(before: &WorkloadSpec, after: &WorkloadSpec) -> bool {
    let count = if after.count == 0 { before.count } else { after.count };
    before.same_meaning(&WorkloadSpec { count, wanted: before.wanted, ..after.clone() })
}
