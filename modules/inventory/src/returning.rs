//! A node that was lost takes no new instances for a moment after its return.
//!
//! Its own instances are taken back first. After a mass loss the other nodes also get time to return, so that their
//! instances do not all move to the first one.

use std::time::Duration;

use palisade_contract::{NodeId, Result, node::NodePhase};
use palisade_state::{Tx, View, key::after_prefix};

use crate::{
    lifecycle::{NODES_KIND, millis, wake_capacity},
    records::{NodeRow, live_node, phase_word, store},
};

/// How long a node waits when no other one is lost.
const ALONE_MS: u64 = 2000;

/// Starts the wait of a lost node whose agent has connected. The caller stores the row.
pub(crate) fn begin(tx: &mut Tx, row: &mut NodeRow, lost_grace: Duration) -> Result<()> {
    let for_others_ms = if several_are_lost(tx.view()) { millis(lost_grace) / 2 } else { 0 };
    let wait_ms = for_others_ms.max(ALONE_MS);
    row.returning_until_ms = Some(tx.view().clock().now_ms + wait_ms);
    Ok(tx.enqueue_after(NODES_KIND, row.node.id.as_str(), wait_ms)?)
}

/// Reads two index rows, however many nodes are lost.
fn several_are_lost(view: &View) -> bool {
    let prefix = [phase_word(NodePhase::Lost).as_bytes(), &[0]].concat();
    view.rows("nodes#phase", &prefix, after_prefix(&prefix).as_deref()).nth(1).is_some()
}

/// Ends the wait if it is over. Otherwise returns the milliseconds that are left.
pub(crate) fn end(tx: &mut Tx, id: &NodeId) -> Result<Option<u64>> {
    let Some(before) = live_node(tx, id)? else { return Ok(None) };
    let Some(until_ms) = before.returning_until_ms else { return Ok(None) };
    let left_ms = until_ms.saturating_sub(tx.view().clock().now_ms);
    if left_ms > 0 {
        return Ok(Some(left_ms));
    }
    store(tx, &before, &NodeRow { returning_until_ms: None, ..before.clone() })?;
    wake_capacity(tx, &before.node)?;
    Ok(None)
}
