//! What agents report of instances, taken in.
//!
//! # Invariants
//! - `WL-1` see [`crate::reconcile`].

use std::collections::BTreeMap;

use palisade_contract::{
    Context, InstanceId, NodeId, Result,
    node::{InstancePhase, InstanceStatus, NodeStatus},
};
use palisade_state::{Tx, View};
use serde_json::json;

use crate::{
    RECONCILE_KIND,
    cache::Cache,
    digest,
    node_specs::Told,
    port_conflict,
    records::{INSTANCES, InstanceRow, Life, Seen},
    versions,
};

/// Instances that one transaction changes at most. The gateway presents the report again after so large a change.
const BATCH_MAX: usize = 200;

/// Takes a report in. One that says nothing new leaves the transaction empty.
///
/// # Errors
/// A record cannot be read.
pub fn take_in(cx: &Context, tx: &mut Tx, node: &NodeId, status: &NodeStatus) -> Result<()> {
    let view = tx.view().clone();
    let mut told = Told::new(view.clone());
    let mut pins = digest::Pins::default();
    let reported: BTreeMap<&InstanceId, &InstanceStatus> =
        status.instances.iter().map(|instance| (&instance.id, instance)).collect();
    let mut changed = 0;
    for row in Cache::of(cx).on_node(&view, node)?.values() {
        if changed >= BATCH_MAX {
            break;
        }
        let seen = reported.get(&row.id).copied();
        match (row.life, seen) {
            (Life::Live, Some(seen)) if port_conflict::resolve(cx, tx, row, seen)? => {
                changed = tx.changed_rows().count();
            }
            (_, Some(seen)) if row.is_live() || row.spared => {
                let image_digest = digest::reported(status, &row.id);
                let mut seen = Seen { image_digest, ..Seen::from(seen) };
                if is_healthy_at_start(&view, row, &seen)? {
                    seen.phase = InstancePhase::Healthy;
                }
                if row.seen != seen {
                    note(cx, tx, &mut pins, row.clone(), seen)?;
                    changed += 1;
                }
            }
            (Life::Live, None) | (_, Some(_)) => {}
            (Life::Leaving { told: was_told, .. }, None) => {
                // The agent follows a spec without it and does not have it. One that was never
                // told may still be in a spec that is being merged.
                let follows = status.generation >= told.generation(node)?
                    && !told.holds(node, &row.id)?
                    && (was_told || told.is_settled(node));
                if follows {
                    cx.ports.capacity.get()?.release(tx, &row.id)?;
                    tx.delete(&INSTANCES, &row.id.key())?;
                    crate::moves::wake(tx, row)?;
                    changed += 1;
                    tx.enqueue(RECONCILE_KIND, row.workload.as_str())?;
                }
            }
        }
    }
    Ok(())
}

/// Without a health check, an agent calls a process healthy after one second. `minHealthy: 0s` waives that for its first run.
fn is_healthy_at_start(view: &View, row: &InstanceRow, seen: &Seen) -> Result<bool> {
    if seen.phase != InstancePhase::Starting || seen.pid == 0 || seen.restarts > 0 {
        return Ok(false);
    }
    let version = versions::get(view, &row.workload, row.version)?;
    Ok(version.is_some_and(|version| {
        version.spec.health.is_none() && version.spec.update.min_healthy.ms() == 0
    }))
}

fn note(
    cx: &Context,
    tx: &mut Tx,
    pins: &mut digest::Pins,
    mut row: InstanceRow,
    seen: Seen,
) -> Result<()> {
    row.cut_off_at_ms = None;
    if seen.pid > 0 {
        row.port_changes = None;
    }
    let before = std::mem::replace(&mut row.seen, seen);
    let now_ms = tx.view().clock().now_ms;
    let affects_rollout =
        row.trial.as_mut().is_some_and(|trial| trial.observe(&before, &row.seen, now_ms));
    // `update.healthDeadline` begins again for an instance that was healthy or stopped. A trial has its own record of that.
    if let (None, Some(place)) = (row.trial, &mut row.place)
        && matches!(before.phase, InstancePhase::Healthy | InstancePhase::Stopped)
    {
        place.since_ms = now_ms;
    }
    pins.enforce(tx, &mut row, &before)?;
    crate::ops::reported(cx, tx, &row, &before)?;
    tx.put(&INSTANCES, &row.id.key(), &row)?;
    if before.phase == row.seen.phase
        && before.generation == row.seen.generation
        && !affects_rollout
    {
        return Ok(());
    }
    tx.enqueue(RECONCILE_KIND, row.workload.as_str())?;
    if before.phase == row.seen.phase {
        return Ok(());
    }
    crate::directory::reported(cx, tx, &row)?;
    match row.seen.phase {
        InstancePhase::Healthy => publish(tx, "instance.healthy", &row),
        InstancePhase::Unhealthy => publish(tx, "instance.unhealthy", &row),
        InstancePhase::Failed | InstancePhase::CrashLoop => publish(tx, "instance.failed", &row),
        _ => {}
    }
    Ok(())
}

/// Publishes an event of an instance.
pub(crate) fn publish(tx: &mut Tx, kind: &str, row: &InstanceRow) {
    let data = json!({
        "instance": row.id, "name": row.name, "workload": row.workload_name, "node": row.node(),
        "phase": row.seen.phase, "message": row.seen.message, "code": row.seen.code,
    });
    tx.publish(kind, &row.tenant, format!("instance/{}", row.id), &data);
}
