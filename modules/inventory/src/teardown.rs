//! Tenants' nodes and join tokens, for the tenancy migration and for tenant teardown.

use std::collections::BTreeSet;

use palisade_contract::{
    Context, Result, Sweep,
    removal::Loss,
    tenants::{rows_of, sweep},
};
use palisade_state::{Tx, View};

use crate::{
    NodeQuestions, lifecycle,
    records::{JOIN_TOKENS, NODES},
};

/// Removes a deleted tenant's join tokens and nodes. A node is retired once it has no instances. The next step deletes
/// its record, without the usual month of retention.
pub(crate) fn removed(cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
    let tokens = sweep(tx, &JOIN_TOKENS, |row| row.tenant == tenant)?;
    let view = tx.view().clone();
    let (nodes, _) = rows_of(&view, &NODES, |row| row.node.tenant == tenant)?;
    for id in &nodes {
        let Some(row) = tx.get(&NODES, id)? else { continue };
        if held(cx, &view, &row.node.id)? > 0 {
            continue;
        }
        if !row.node.is_member() {
            tx.delete(&NODES, id)?;
        } else {
            lifecycle::retire(tx, &row, false, 0)?;
        }
    }
    Ok(if nodes.is_empty() { tokens } else { Sweep::Again })
}

/// The nodes that the deletion of a tenant would remove.
pub(crate) fn losses(view: &View, tenant: &str) -> Result<Vec<Loss>> {
    let nodes = Loss::of_rows("node", view, &NODES, |row| {
        (row.node.tenant == tenant && row.node.is_member()).then_some(row.node.name)
    })?;
    Ok(Vec::from_iter(nodes))
}

/// The number of instances on a node. Zero if no module provides the allocation ledger.
fn held(cx: &Context, view: &View, node: &palisade_contract::NodeId) -> Result<u64> {
    cx.ports.capacity.filled().map_or(Ok(0), |books| Ok(books.node(view, node)?.allocations))
}

/// The tenants of all nodes and join tokens.
pub(crate) fn in_use(view: &View) -> Result<BTreeSet<String>> {
    let nodes = NODES.all(view)?.into_iter().map(|(_, row)| row.value.node.tenant);
    let tokens = JOIN_TOKENS.all(view)?.into_iter().map(|(_, row)| row.value.tenant);
    Ok(nodes.chain(tokens).filter(|tenant| !tenant.is_empty()).collect())
}
