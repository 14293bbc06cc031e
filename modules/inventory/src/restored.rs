//! Nodes of a cluster that was restored from a backup.
//!
//! # Invariants
//! - `PKI-10` A restored cluster accepts a node's unrecorded key once, before its first session, if the CA certified it
//!   beyond the time of the backup.

use std::time::Duration;

use palisade_contract::{
    NodeId, Result,
    node::NodePhase,
    restored::{Change, Trust},
};
use palisade_state::{Tx, View};

use crate::{
    NodeQuestions,
    lifecycle::{NODES_KIND, millis},
    records::{JOIN_TOKENS, NODES, NodeRow, Revocation, TokenRow, live_node, store},
    token::is_used_up,
};

/// How long a restored cluster waits for an agent before its node is lost.
pub const RESTORE_GRACE: Duration = Duration::from_secs(10 * 60);

/// The nodes that a backup shows as connected or only briefly away.
///
/// # Errors
/// A record cannot be read.
pub fn nodes_to_await(view: &View) -> Result<Vec<NodeId>> {
    let nodes = NODES.all(view)?.into_iter().map(|(_, found)| found.value.node);
    Ok(nodes.filter(NodeQuestions::is_in_service).map(|node| node.id).collect())
}

/// Ends the session that a backup recorded for a node, and gives its agent [`RESTORE_GRACE`] to connect. The grace is in
/// logical time, so it passes only while the restored cluster has a leader.
///
/// # Errors
/// A record cannot be read.
pub fn await_agent(tx: &mut Tx, id: &NodeId) -> Result<()> {
    let Some(before) = live_node(tx, id)? else { return Ok(()) };
    let now_ms = tx.view().clock().now_ms;
    let mut after = before.clone();
    after.node.session = None;
    after.node.phase = NodePhase::Unhealthy;
    after.node.disconnected_at_ms = Some(now_ms);
    after.problem = None;
    after.agent_left = false;
    after.returning_until_ms = None;
    after.awaited_until_ms = Some(now_ms.saturating_add(millis(RESTORE_GRACE)));
    store(tx, &before, &after)?;
    Ok(tx.enqueue_after(NODES_KIND, id.as_str(), millis(RESTORE_GRACE))?)
}

/// Seconds that are left for the node's agent to connect, if it has not since a restore.
pub(crate) fn seconds_left(row: &NodeRow, now_ms: u64) -> Option<u64> {
    row.awaited_until_ms.map(|until_ms| until_ms.saturating_sub(now_ms) / 1000)
}

/// The nodes that have not been removed.
///
/// # Errors
/// A record cannot be read.
pub fn remaining_nodes(view: &View) -> Result<Vec<NodeId>> {
    let nodes = NODES.all(view)?.into_iter().map(|(_, found)| found.value.node);
    Ok(nodes.filter(NodeQuestions::is_member).map(|node| node.id).collect())
}

/// Records that a node may have renewed its certificate after `as_of_ms`, the time of the restored records.
///
/// # Errors
/// A record cannot be read.
pub fn expect_newer_key(tx: &mut Tx, id: &NodeId, as_of_ms: u64) -> Result<()> {
    let Some(before) = live_node(tx, id)? else { return Ok(()) };
    let keys_as_of_ms = before.keys_as_of_ms.or(Some(as_of_ms));
    store(tx, &before, &NodeRow { keys_as_of_ms, may_return_until_ms: None, ..before.clone() })
}

/// `PKI-10`: only before the node's first session, and not for a certificate that had expired by the time of the backup.
pub(crate) fn recover_key(
    tx: &mut Tx,
    id: &NodeId,
    leaf: &palisade_contract::pki::Leaf,
) -> Result<()> {
    let Some(before) = live_node(tx, id)? else { return Ok(()) };
    let is_newer = before.keys_as_of_ms.is_some_and(|as_of_ms| leaf.not_after_ms > as_of_ms);
    if !is_newer || !tx.by_index(&NODES, "key", &leaf.key)?.is_empty() {
        return Ok(());
    }
    let mut after = before.clone();
    (after.node.keys, after.keys_as_of_ms) = (vec![leaf.key.clone()], None);
    store(tx, &before, &after)
}

/// The changes that revoke the join tokens which `trust` does not cover at the wall-clock time `now_ms`.
///
/// # Errors
/// A record cannot be read.
pub fn revocations(view: &View, trust: Trust<'_>, now_ms: u64) -> Result<Vec<Change>> {
    let is_open = |row: &TokenRow| row.revoked.is_none() && !is_used_up(row);
    let mut all = Vec::new();
    for (id, found) in JOIN_TOKENS.all(view)? {
        let mut row = found.value;
        let is_kept = now_ms < row.created_at_ms.saturating_add(row.ttl_ms)
            && trust.keeps(|newer| {
                Ok(JOIN_TOKENS.get(newer, &id)?.is_some_and(|now| is_open(&now.value)))
            })?;
        if !is_kept && is_open(&row) && view.clock().now_ms < row.expires_ms {
            row.revoked = Some(Revocation { by: "restore".to_owned(), at_ms: now_ms });
            let summary = format!("join-token/{id} revoked");
            all.push(Change::new(summary, move |tx| Ok(tx.put(&JOIN_TOKENS, &id, &row)?)));
        }
    }
    Ok(all)
}
