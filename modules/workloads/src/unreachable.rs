//! Instances whose agent has left are listed as unhealthy until it returns or their node is lost.

use std::time::Duration;

use palisade_contract::{Context, NodeId, Result, node::InstancePhase};
use palisade_state::{Tx, View};

use crate::{
    NODES_KIND, RECONCILE_KIND,
    records::{BY_NODE, INSTANCES, InstanceRow},
    report,
};

/// The code of such an instance.
pub(crate) const CODE: &str = "NODE_UNREACHABLE";

/// Its message.
pub(crate) const MESSAGE: &str = "the agent of its node is disconnected; see `palisade node ls`";

/// An agent that restarts or moves to another replica is back sooner.
const AFTER_MS: u64 = 2000;

/// Instances that one transaction changes at most.
const BATCH_MAX: usize = 200;

/// Milliseconds until the node's instances count as unreachable; nothing if its agent has not left.
fn left_ms(cx: &Context, view: &View, key: &str) -> Result<Option<u64>> {
    let Some(node) = NodeId::parse(key) else { return Ok(None) };
    let left_at = cx.ports.nodes.get()?.agent_left_at(view, &node)?;
    Ok(left_at.map(|at_ms| (at_ms + AFTER_MS).saturating_sub(view.clock().now_ms)))
}

/// Whether the node's agent has been gone for longer than a restart takes.
pub(crate) fn is_away(cx: &Context, view: &View, node: &NodeId) -> Result<bool> {
    Ok(left_ms(cx, view, node.as_str())? == Some(0))
}

/// How long to wait for an agent that has just left.
pub(crate) fn wait(cx: &Context, view: &View, key: &str) -> Result<Option<Duration>> {
    Ok(left_ms(cx, view, key)?.filter(|ms| *ms > 0).map(Duration::from_millis))
}

/// Sets or clears the flag of the node's instances.
pub(crate) fn mark(cx: &Context, tx: &mut Tx, key: &str) -> Result<()> {
    let view = tx.view().clone();
    let is_away = left_ms(cx, &view, key)? == Some(0);
    let flag = |row: &InstanceRow| is_away && row.is_live() && row.seen.pid > 0;
    let mut rows = INSTANCES.by_index(&view, BY_NODE, key)?;
    rows.retain(|(_, row)| row.value.unreachable != flag(&row.value));
    if rows.len() > BATCH_MAX {
        tx.enqueue(NODES_KIND, key)?;
    }
    for (id, row) in rows.into_iter().take(BATCH_MAX) {
        let row = InstanceRow { unreachable: flag(&row.value), ..row.value };
        tx.put(&INSTANCES, &id, &row)?;
        tx.enqueue(RECONCILE_KIND, row.workload.as_str())?;
        if row.is_ready() {
            let mut listed = row;
            if listed.unreachable {
                listed.seen.phase = InstancePhase::Unhealthy;
                (listed.seen.code, listed.seen.message) = (CODE.to_owned(), MESSAGE.to_owned());
            }
            report::publish(
                tx,
                if is_away { "instance.unhealthy" } else { "instance.healthy" },
                &listed,
            );
        }
    }
    Ok(())
}
