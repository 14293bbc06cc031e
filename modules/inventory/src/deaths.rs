//! Which nodes watch which machines, and the early loss of a node whose machine has died. The gateway weighs the reports.

use std::{net::IpAddr, time::Duration};

use palisade_contract::{
    NodeId, Result, SessionId,
    node::{Node, NodePhase},
};
use palisade_state::{Tx, View, key::after_prefix};

use crate::{
    LOST_GRACE,
    lifecycle::{mark_lost, millis},
    records::{NODES, NodeRow, live_node, phase_word},
};

/// With two, any fault that cuts off several nodes shows as at least two silent machines.
const WATCHED: usize = 2;
/// How many nodes are read to find them.
const CANDIDATES_MAX: usize = 32;
/// How long after a death the agents of a replica on that machine may still be moving to other replicas.
const MOVE_MS: u64 = 5000;

/// An operator who has chosen a grace period gets exactly that.
fn is_enabled(lost_grace: Duration) -> bool {
    lost_grace == LOST_GRACE
}

/// See [`palisade_contract::ports::Nodes::watched_by`]. A pool's nodes form a ring in the order of their ids.
pub(crate) fn watched_by(view: &View, witness: &Node, lost_grace: Duration) -> Result<Vec<Node>> {
    let mut watched = Vec::new();
    if !is_enabled(lost_grace) {
        return Ok(watched);
    }

    let first = [witness.pool.as_bytes(), &[0]].concat();
    let own = [first.as_slice(), witness.id.as_str().as_bytes()].concat();
    let end = after_prefix(&first);
    let later = view.rows("nodes#pool", &own, end.as_deref());
    let earlier = view.rows("nodes#pool", &first, Some(own.as_slice()));

    for (key, _) in later.chain(earlier).take(CANDIDATES_MAX) {
        let id = String::from_utf8_lossy(key.get(first.len()..).unwrap_or_default()).into_owned();
        let node = NODES.get(view, &id)?.map(|found| found.value.node);
        watched.extend(node.filter(|node| can_watch(witness, node)));
        if watched.len() == WATCHED {
            break;
        }
    }
    Ok(watched)
}

fn can_watch(witness: &Node, node: &Node) -> bool {
    let address = &node.facts.address;
    let is_other_machine = !address.is_empty()
        && *address != witness.facts.address
        && !address.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    is_other_machine && node.session.is_some() && node.tenant == witness.tenant
}

/// See [`palisade_contract::ports::Nodes::machine_died`].
pub(crate) fn machine_died(
    tx: &mut Tx,
    id: &NodeId,
    session: &SessionId,
    lost_grace: Duration,
) -> Result<()> {
    let Some(before) = live_node(tx, id)? else { return Ok(()) };
    let is_current = match &before.node.session {
        Some(held) => held.id == *session,
        // The session may have ended with its replica, on the same machine.
        None => before.node.phase == NodePhase::Unhealthy && !before.agent_left,
    };
    if !is_current || !is_enabled(lost_grace) {
        return Ok(());
    }

    // Exclusive instances are fenced from this time on, so it is never dated back to the start of the silence.
    let since_ms = before.node.disconnected_at_ms.unwrap_or(tx.view().clock().now_ms);
    let mut after = before.clone();
    after.node.session = None;
    after.node.disconnected_at_ms = Some(since_ms);
    after.returning_until_ms = None;
    after.machine_died = true;
    mark_lost(tx, &before, after)
}

/// See [`palisade_contract::ports::Nodes::grace_ends_at`].
pub(crate) fn grace_ends_at(row: &NodeRow) -> Option<u64> {
    Some(died_at(row)? + millis(LOST_GRACE))
}

fn died_at(row: &NodeRow) -> Option<u64> {
    row.node.disconnected_at_ms.filter(|_| row.machine_died && row.node.phase == NodePhase::Lost)
}

/// Whether a machine has only just died.
pub(crate) fn is_recent(view: &View) -> Result<bool> {
    let lost = NODES.by_index(view, "phase", phase_word(NodePhase::Lost))?;
    let last_ms = lost.iter().filter_map(|(_, found)| died_at(&found.value)).max();
    Ok(last_ms.is_some_and(|at_ms| view.clock().now_ms < at_ms + MOVE_MS))
}
