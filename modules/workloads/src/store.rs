//! Writes instances: see [`save`].

use palisade_contract::{Context, Result, node::InstancePhase, node_spec};
use palisade_instances::{commit, commit_keeping_allocation, frees_allocation};
use palisade_state::{Tx, planted};
use serde_json::json;

use crate::{
    plan::BATCH_MAX,
    records::{INSTANCES, InstanceRow, WorkloadRow},
};

/// Writes or deletes an instance, and does what the change means for its node, its allocation and its volumes.
pub(crate) fn save(
    cx: &Context,
    tx: &mut Tx,
    before: &InstanceRow,
    after: Option<&InstanceRow>,
) -> Result<()> {
    let instance = after.map(|after| &after.instance);
    if frees_allocation(before, instance) && crate::places::outlives(tx, before)? {
        commit_keeping_allocation(tx, before, instance)?;
    } else {
        commit(cx, tx, before, instance)?;
    }
    crate::network::saved(cx, tx, before, after)?;
    crate::known::saved(cx, tx, before, after)?;
    if after.is_none_or(|after| after.state != before.state) {
        wake_mover(tx, before)?;
    }

    let Some(after) = after else { return Ok(tx.delete(&INSTANCES, &before.id.key())?) };
    let (old, new) = (&before.ops, &after.ops);
    if (before.version, &old.build, &old.prepared) != (after.version, &new.build, &new.prepared) {
        invalidate_all(tx, std::slice::from_ref(after))?;
    }
    if before.version == after.version || !before.seen.has_run() {
        return Ok(tx.put(&INSTANCES, &after.id.key(), after)?);
    }

    // The times of its log are by the node's clock, which can be ahead.
    let ended_ms = before.seen.last_exit.as_ref().map_or(0, |exit| exit.at_ms);
    let mut updated = after.clone();
    updated.ops.earlier_versions.add(before.version, tx.view().clock().wall_ms.max(ended_ms));
    Ok(tx.put(&INSTANCES, &after.id.key(), &updated)?)
}

/// Has the specs of the nodes of these instances merged again.
pub(crate) fn invalidate_all(tx: &mut Tx, rows: &[InstanceRow]) -> Result<()> {
    for node in rows.iter().filter_map(|row| row.node()) {
        node_spec::invalidate(tx, node)?;
    }
    Ok(())
}

/// Tells the nodes of these instances if their workload has been started or stopped.
///
/// `SAFE-4`, `SAFE-8`: a report that already shows what is now wanted is from before the opposite order, which may
/// still reach the node. So the agent must report again. A transaction has room for [`BATCH_MAX`] such instances.
pub(crate) fn start_or_stop(
    cx: &Context,
    tx: &mut Tx,
    (before, after): (&WorkloadRow, &WorkloadRow),
    rows: &[InstanceRow],
) -> Result<()> {
    if before.is_up() == after.is_up() {
        return Ok(());
    }
    if !planted::named("earlier-stop-believed") {
        let wanted = if after.is_up() { InstancePhase::Healthy } else { InstancePhase::Stopped };
        let is_outdated =
            |row: &&InstanceRow| row.is_live() && !row.is_off && row.seen.phase == wanted;
        for row in rows.iter().filter(is_outdated).take(BATCH_MAX) {
            let mut asked = row.clone();
            asked.instance.ask_again(tx.view().clock().now_ms);
            save(cx, tx, row, Some(&asked))?;
        }
    }
    invalidate_all(tx, rows)
}

/// Wakes the reconciler that requested the move of this instance.
pub(crate) fn wake_mover(tx: &mut Tx, row: &InstanceRow) -> Result<()> {
    match row.moving.as_ref().and_then(|request| request.wake.as_ref()) {
        Some((kind, key)) => Ok(tx.enqueue(kind, key)?),
        None => Ok(()),
    }
}

/// Publishes an event of an instance.
pub(crate) fn publish(tx: &mut Tx, kind: &str, row: &InstanceRow, seen: &palisade_instances::Seen) {
    let mut data = json!({
        "instance": row.id, "name": row.name, "workload": row.workload_name, "node": row.node(),
        "phase": seen.phase, "message": seen.message, "code": seen.code, "version": row.version,
        "nodeName": row.place.as_ref().map(|place| &place.node_name),
    });

    if kind == "instance.failed"
        && let Some(exit) = &seen.last_exit
    {
        data["exitedAtMs"] = exit.at_ms.into();
    }
    let was_killed =
        kind == "instance.failed" && seen.last_exit.as_ref().is_some_and(|exit| exit.out_of_memory);
    let limit = row.place.as_ref().map_or(0, |place| place.limits.memory_limit_bytes);
    if limit > 0 && (was_killed || kind == "instance.oom") {
        data["memoryLimitBytes"] = limit.into();
    }
    tx.publish(kind, &row.tenant, format!("instance/{}", row.id), &data);
}
