//! Records what agents report about the instances of workloads.
//!
//! # Invariants
//! - `WL-7` A restart of its agent does not take a healthy instance out of service.

use palisade_contract::{
    Context, NodeId, Result,
    node::{InstancePhase, NodeStatus},
};
use palisade_instances::{Report, Seen};
use palisade_node_config::released_text::Remark;
use palisade_state::{Tx, View, planted};

use super::digest::Pins;
use crate::{
    cache::Cache,
    discovery, ops,
    records::{Crashes, InstanceRow, RECONCILE_KIND},
    status::resize,
    store, versions,
};

/// The most instances that one transaction changes. The gateway presents the report again after so large a change.
const BATCH_MAX: usize = 200;

/// Records a report. One that says nothing new leaves the transaction empty.
pub(crate) fn take_in(cx: &Context, tx: &mut Tx, node: &NodeId, status: &NodeStatus) -> Result<()> {
    let view = tx.view().clone();
    let report = Report::new(&view, status);
    let mut pins = Pins::default();
    let mut changed = 0;
    let rows = Cache::of(cx).on_node(&view, node)?;
    let precedes_resize = rows.values().any(|row| resize::is_awaited(&row.seen))
        && !resize::is_covered(&view, (node, status), rows.values())?;

    for row in rows.values() {
        if changed >= BATCH_MAX {
            break;
        }
        let Some(mut seen) = report.seen(&row.id).map(|seen| row.without_earlier_end(seen)) else {
            if report.confirms_gone(row)? {
                store::save(cx, tx, row, None)?;
                tx.enqueue(RECONCILE_KIND, row.workload.as_str())?;
                changed += 1;
            }
            continue;
        };

        if let Some(instance) = row.avoid_taken_port(cx, tx, &seen)? {
            if instance != row.instance {
                store::save(cx, tx, row, Some(&InstanceRow { instance, ..row.clone() }))?;
                tx.enqueue(RECONCILE_KIND, row.workload.as_str())?;
                changed = tx.changed_rows().count();
            }
            continue;
        }

        if is_healthy_at_start(&view, row, &seen)? {
            seen.phase = InstancePhase::Healthy;
        }
        // `SAFE-4`: a spec that the agent has yet to get may start it again.
        let is_new_stop =
            seen.phase == InstancePhase::Stopped && row.seen.phase != InstancePhase::Stopped;
        if is_new_stop && !report.is_current(node)? && !planted::named("earlier-stop-believed") {
            seen.phase = InstancePhase::Stopping;
        }
        if precedes_resize && resize::is_awaited(&row.seen) && seen.phase == InstancePhase::Healthy
        {
            seen.await_resize();
        }
        if row.seen != seen && !is_being_checked_again(&row.seen, &seen) {
            changed += usize::from(record(cx, tx, &mut pins, row, seen)?);
        }
    }
    Ok(())
}

/// `WL-7`: a restarted agent reports the runs that it finds as starting until it has checked them. One that was
/// healthy keeps its traffic until the agent reports that it is not.
fn is_being_checked_again(before: &Seen, now: &Seen) -> bool {
    let run = |seen: &Seen| (seen.pid, seen.started_at_ms, seen.restarts, seen.generation);
    (before.phase, now.phase) == (InstancePhase::Healthy, InstancePhase::Starting)
        && run(before) == run(now)
}

/// Without a health check, an agent calls a process healthy after one second. `minHealthy: 0s` waives that for its first run.
fn is_healthy_at_start(view: &View, row: &InstanceRow, seen: &Seen) -> Result<bool> {
    if seen.phase != InstancePhase::Starting || seen.pid == 0 || seen.restarts > 0 {
        return Ok(false);
    }
    let version = versions::get(view, &row.workload, row.version)?;
    Ok(version.is_some_and(|version| {
        let has_check = seen.code == palisade_node_config::instance::IMAGE_HEALTH_CHECK
            || !version.spec.task.container.post_start.is_empty();
        version.spec.health.is_none() && !has_check && version.spec.update.min_healthy.ms() == 0
    }))
}

/// Returns whether the instance changed.
fn record(
    cx: &Context,
    tx: &mut Tx,
    pins: &mut Pins,
    stored: &InstanceRow,
    seen: Seen,
) -> Result<bool> {
    let (mut row, now_ms) = (stored.clone(), tx.view().clock().now_ms);
    row.note_image_data();
    let Some(before) = row.instance.observe(seen) else { return Ok(false) };
    // The loss of its node overwrites the report too.
    row.note_image_data();

    row.ops.crashes = Crashes::after(row.ops.crashes, &before, &row.seen, now_ms);

    let affects_rollout =
        row.trial.as_mut().is_some_and(|trial| trial.observe(&before, &row.instance, now_ms));
    // `update.healthDeadline` begins again for an instance that was healthy or stopped. A trial has its own record of that.
    if row.trial.is_none()
        && matches!(before.phase, InstancePhase::Healthy | InstancePhase::Stopped)
    {
        row.instance.expect_health_from(now_ms);
    }

    pins.enforce(tx, &mut row, &before)?;
    ops::reported(cx, tx, &row, &before)?;
    store::save(cx, tx, stored, Some(&row))?;

    let is_new_phase = before.phase != row.seen.phase;
    let is_resized = resize::is_awaited(&before) || resize::failure(&before).is_some();
    let is_new_run = before.generation != row.seen.generation;
    if is_new_phase || is_new_run || affects_rollout || is_resized || row.lacks_engine() {
        tx.enqueue(RECONCILE_KIND, row.workload.as_str())?;
    }

    publish_hidden_failures(tx, &row, &before);
    if is_new_phase {
        discovery::reported(cx, tx, &row)?;
        let kind = match row.seen.phase {
            InstancePhase::Healthy => "instance.healthy",
            InstancePhase::Unhealthy => "instance.unhealthy",
            InstancePhase::Failed | InstancePhase::CrashLoop => "instance.failed",
            _ => return Ok(true),
        };
        store::publish(tx, kind, &row, &row.seen);
    }
    Ok(true)
}

/// Publishes the failures that an agent reports only in the message of an instance that still runs.
fn publish_hidden_failures(tx: &mut Tx, row: &InstanceRow, before: &Seen) {
    let mut publish = |kind, message| {
        let mut seen = row.seen.clone();
        seen.message = message;
        store::publish(tx, kind, row, &seen);
    };

    let is_new_run = before.restarts != row.seen.restarts;
    let (earlier, now) = (before.remarks(), row.seen.remarks());
    if let Some(count) = now.oom_kills
        && (is_new_run || earlier.oom_kills != Some(count))
    {
        publish("instance.oom", Remark::OomKills(count).to_string());
    }
    if let Some(output) = now.failed_check
        && (is_new_run || earlier.failed_check.is_none())
    {
        publish("instance.check.failed", output.to_owned());
    }
}
