//! The next step while a rollout is on hold: paused, halted, or waiting for its canaries to be promoted. Pure.
//!
//! # Invariants
//! - `ROLL-3` On hold, no instance is updated. Scaling still works, and lost instances come back on the last good version.

use palisade_contract::Result;
use palisade_state::planted;

use super::{
    Cluster,
    demand::{copies, target},
};
use crate::{
    records::{InstanceRow, RolloutRow, WorkloadRow},
    rollout::{self, Step},
};

/// A step on hold. `step.create` counts new canaries.
#[derive(Debug, Default)]
pub(crate) struct HeldStep {
    /// What to do.
    pub step: Step,
    /// Instances to create from the last good version.
    pub restore: usize,
}

/// How many canaries a rollout runs until it is promoted. 0 if it needs no promotion.
pub(crate) fn canaries(workload: &WorkloadRow, rollout: &RolloutRow) -> usize {
    let spec = &workload.spec;
    if rollout.promoted { 0 } else { spec.canaries().min(spec.count) as usize }
}

/// Whether a rollout must not replace instances now.
pub(crate) fn is_held(workload: &WorkloadRow, rollout: &RolloutRow) -> bool {
    (rollout.paused || rollout.halt.is_some() || canaries(workload, rollout) > 0)
        && !planted::named("replace-while-held")
}

/// The count of the last scale after a version. A count that came with a new template goes back with that template.
pub(super) fn last_scale(
    cluster: &dyn Cluster,
    workload: &WorkloadRow,
    since: u64,
) -> Result<Option<u32>> {
    let mut later = std::rc::Rc::new(workload.spec.clone());
    for version in (since..workload.version).rev() {
        match cluster.version(workload, version)? {
            Some(earlier) if earlier.count == later.count || !earlier.same_template(&later) => {
                later = earlier;
            }
            // A version that is no longer kept may have been a scale too.
            _ => return Ok(Some(later.count)),
        }
    }
    Ok(None)
}

/// How many old instances stay. A lower count that came with canaries applies only once they are promoted.
pub(crate) fn kept_count(
    cluster: &dyn Cluster,
    workload: &WorkloadRow,
    rollout: &RolloutRow,
) -> Result<u32> {
    let count = workload.spec.count;
    let waits =
        !rollout.complete && canaries(workload, rollout) > 0 && workload.spec.autoscale.is_none();
    if !waits {
        return Ok(count);
    }
    let Some(good) = rollout.fallback else { return Ok(count) };

    let before = cluster.version(workload, good)?.map(|spec| spec.count);
    Ok(last_scale(cluster, workload, good)?.or(before).unwrap_or(0).max(count))
}

/// The ids of the rows beyond the first `keep`, preferring to keep good instances and low numbers.
fn surplus(rows: &[&InstanceRow], keep: usize) -> Vec<String> {
    let mut rows = rows.to_vec();
    rows.sort_by_key(|row| (!row.is_good(), row.trial.is_some(), row.number));
    rows.iter().skip(keep).map(|row| row.id.key()).collect()
}

/// The next step for the live instances of a workload whose rollout is on hold.
pub(crate) fn next(
    cluster: &dyn Cluster,
    workload: &WorkloadRow,
    rollout: &RolloutRow,
    live: &[&InstanceRow],
) -> Result<HeldStep> {
    let target = target(workload);
    let (new, rest): (Vec<&InstanceRow>, Vec<&InstanceRow>) =
        live.iter().partition(|row| row.trial.is_some() && workload.is_current(row));

    let mut held = HeldStep::default();
    let canaries = canaries(workload, rollout);
    if canaries > 0 {
        if !rollout.paused && rollout.halt.is_none() {
            held.step.create = canaries.saturating_sub(new.len());
        }
        held.restore = target.count.saturating_sub(rest.len());
        let kept = kept_count(cluster, workload, rollout)? as usize;
        held.step.remove = [surplus(&new, canaries), surplus(&rest, kept)].concat();
    } else {
        let extra = (workload.spec.canaries() as usize).max(target.max_surge);
        let extra = extra.min(target.count);
        // A new instance that runs in addition to the old ones does not make up for a missing one until it is good.
        let unproven = new.iter().filter(|row| rollout.surges && !row.is_good()).count();
        held.restore = (target.count + unproven.min(extra)).saturating_sub(live.len());
        held.step.remove = surplus(live, target.count + new.len().min(extra));
    }

    if held.step.remove.is_empty() {
        let copies = copies(workload, live.iter().copied());
        held.step.restart = rollout::restarting(&target, &copies.iter().collect::<Vec<_>>());
    }
    Ok(held)
}
