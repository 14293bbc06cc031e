//! Instances on a node whose agent is connected and cannot apply its spec.

use palisade_contract::{
    Context, NodeId, Result,
    node::{Condition, Node, NodePhase},
    node_spec,
};
use palisade_state::{Tx, View};

use crate::{
    NODES_KIND, RECONCILE_KIND,
    node_specs::Told,
    records::{BY_NODE, INSTANCES, Life, Seen, Why},
};

/// Instances that one transaction changes at most.
const BATCH_MAX: usize = 200;

/// Why a node cannot start or stop instances, worded for one of them.
pub(crate) fn reason(cx: &Context, view: &View, node: Option<&Node>) -> Result<Option<Condition>> {
    let Some(node) = node.filter(|node| node.phase == NodePhase::Unhealthy) else {
        return Ok(None);
    };
    let problem = cx.ports.nodes.get()?.problem(view, &node.id)?;
    Ok(problem.map(|Condition { code, message }| Condition {
        code,
        message: format!("node {} cannot start or stop instances: {message}", node.name),
    }))
}

/// Gives up the instances that such a node's agent has never reported, so that they are placed elsewhere. Those that it
/// runs stay.
pub(crate) fn move_unstarted(cx: &Context, tx: &mut Tx, key: &str) -> Result<()> {
    let view = tx.view().clone();
    let Some(node) = NodeId::parse(key) else { return Ok(()) };
    if cx.ports.nodes.get()?.problem(&view, &node)?.is_none() {
        return Ok(());
    }
    let mut told = Told::new(view.clone());
    let mut rows = INSTANCES.by_index(&view, BY_NODE, key)?;
    rows.retain(|(_, row)| row.value.is_live() && row.value.seen == Seen::default());
    rows.retain(|(_, row)| row.value.volumes.is_empty());
    if rows.len() > BATCH_MAX {
        tx.enqueue(NODES_KIND, key)?;
    }
    for (id, row) in rows.into_iter().take(BATCH_MAX) {
        let mut row = row.value;
        // As on a lost node, neither a rollout nor a client waits for it to go.
        row.life = Life::Leaving { why: Why::Replaced, told: told.holds(&node, &row.id)? };
        tx.put(&INSTANCES, &id, &row)?;
        tx.enqueue(RECONCILE_KIND, row.workload.as_str())?;
        node_spec::invalidate(tx, &node)?;
    }
    Ok(())
}
