//! Starts the instances of a workload that are down, and leaves the others alone.

use palisade_contract::{Context, Result, node::InstancePhase};
use palisade_instances::Event;
use palisade_state::Tx;

use crate::{
    lookup::instances_of,
    ops,
    plan::{BATCH_MAX, Cluster, image_data, needs_build},
    records::{InstanceRow, RECONCILE_KIND, WorkloadRow},
    snapshot::Snapshot,
    spec::WorkloadSpec,
};

/// Whether an instance was stopped, has finished, or waits for another attempt after a failure.
fn is_down(row: &InstanceRow) -> bool {
    let has_failed = matches!(row.seen.phase, InstancePhase::Failed | InstancePhase::CrashLoop);
    // It may have crashed before its workload was stopped, and its agent would then leave it down.
    let has_failed = has_failed
        || (row.seen.phase == InstancePhase::Stopped
            && !row.is_off
            && row.seen.last_exit.is_some());
    row.is_counted()
        && (row.ops.stopped || row.has_finished() || has_failed || !row.ops.build_error.is_empty())
}

/// Starts up to [`BATCH_MAX`] instances that are down, and returns whether there were any. One that has ended runs again
/// only if its spec `is_wanted`, because an update is about to replace the others.
pub(crate) fn instances(
    cx: &Context,
    tx: &mut Tx,
    workload: &WorkloadRow,
    is_wanted: impl Fn(&WorkloadSpec) -> bool,
) -> Result<bool> {
    let (cluster, mut revived) = (Snapshot::new(cx, tx.view()), 0);
    let now_ms = cluster.view.clock().now_ms;
    for before in instances_of(&cluster.view, &workload.id)?.iter().filter(|row| is_down(row)) {
        if revived == BATCH_MAX {
            break;
        }
        if !before.ops.stopped && !is_wanted(&*cluster.spec_of(before, workload)?) {
            continue;
        }
        if before.has_finished() {
            image_data::admit(&cluster, (workload, None), [before].into_iter())?;
        }

        let mut row = before.clone();
        row.ops.stopped = false;
        row.ops.rerun = before.has_finished();
        row.ops.build_error.clear();
        // A job that has it, or builds it, starts it at its end.
        if row.lease.is_none() && !needs_build(&cluster, &row, workload)? {
            let event = if row.is_off { Event::SwitchOn } else { Event::Restart(None) };
            row.instance.apply(event, now_ms);
            row.restarts = workload.restarts;
        }
        ops::save(cx, tx, workload, before, &row)?;
        revived += 1;
    }

    if revived > 0 {
        tx.enqueue(RECONCILE_KIND, workload.id.as_str())?;
    }
    Ok(revived > 0)
}
