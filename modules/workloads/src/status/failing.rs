//! The `doctor` finding for workloads that should run and do not.

use palisade_contract::{Context, Finding, Result, Severity, node::InstancePhase};
use palisade_state::View;

use super::{condition::crash_loop, responses::condition};
use crate::{
    lookup::instances_of,
    plan::trial::overdue_at,
    records::{InstanceRow, WORKLOADS, WorkloadRow},
    snapshot::Snapshot,
};

const NAMES_MAX: usize = 10;
/// How long an instance may wait for a node.
const UNPLACED_MS_MAX: u64 = 60_000;

/// An instance that is starting, was stopped or has exited with success is not failing. One in a crash loop is, even while
/// it runs.
fn is_failing(cluster: &Snapshot, workload: &WorkloadRow, row: &InstanceRow) -> Result<bool> {
    use InstancePhase::{CrashLoop, Failed, Lost, Pending, Unhealthy};
    if !row.is_counted() || row.ops.stopped {
        return Ok(false);
    }

    let clock = cluster.view.clock();
    let (phase, ..) = condition(cluster, row)?;
    if crash_loop(row, phase, clock.now_ms).is_some() {
        return Ok(true);
    }
    Ok(match phase {
        CrashLoop | Failed | Lost | Unhealthy => true,
        Pending if row.place.is_none() => {
            clock.wall_ms.saturating_sub(row.created_at_ms) > UNPLACED_MS_MAX
        }
        Pending => !row.seen.has_run() && overdue_at(workload, row) <= clock.now_ms,
        _ => false,
    })
}

/// It is a warning, because scripts take `doctor`'s exit code for the health of the cluster itself. The message has no
/// causes, which change with each restart.
pub(crate) fn finding(cx: &Context, view: &View) -> Result<Option<Finding>> {
    let cluster = Snapshot::new(cx, view);
    let (mut down, mut degraded) = (Vec::new(), Vec::new());
    let mut instances = 0;
    let workloads = WORKLOADS.all(view)?.into_iter().map(|(_, row)| row.value);
    for workload in workloads.filter(WorkloadRow::is_up) {
        let (mut failing, mut is_serving) = (0, false);
        for row in instances_of(view, &workload.id)? {
            if is_failing(&cluster, &workload, &row)? {
                failing += 1;
            } else {
                is_serving |= row.is_serving();
            }
        }
        if failing == 0 {
            continue;
        }

        instances += failing;
        let (tenant, name) = (&workload.spec.tenant, &workload.spec.name);
        let slash = if tenant.is_empty() { "" } else { "/" };
        if is_serving {
            degraded.push(format!("{tenant}{slash}{name} is degraded"));
        } else {
            down.push(format!("{tenant}{slash}{name} is down"));
        }
    }
    if instances == 0 {
        return Ok(None);
    }

    let mut named = [down, degraded].concat();
    if named.len() > NAMES_MAX {
        let more = named.split_off(NAMES_MAX).len();
        named.push(format!("and {more} more"));
    }
    Ok(Some(Finding {
        check: "workloads.failing".to_owned(),
        severity: Severity::Warning,
        message: named.join(", "),
        fix: "`palisade why NAME` shows the cause".to_owned(),
        count: Some(instances),
    }))
}
