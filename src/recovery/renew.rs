//! What a new life must look at again.

use palisade_client::edge;
use palisade_contract::{
    Error, Result,
    node_spec::{self, NODE_SPEC_KIND},
};
use palisade_raft::offline::Reborn;
use palisade_state::Tx;

/// Wake-ups of one transaction.
const BATCH: usize = 1000;
/// Node records of one transaction, few enough that large ones fit.
const NODES_BATCH: usize = 10;

/// Wakes the node controllers for each node that has a spec (`SPEC-2`): a node that acted on the old life's fences hears
/// of nothing until its spec has a fence of this one.
pub(super) fn renew_specs(reborn: &mut Reborn) -> Result<()> {
    let nodes = node_spec::nodes(&reborn.view());
    for batch in nodes.chunks(BATCH) {
        let mut tx = Tx::new(reborn.view());
        for node in batch {
            tx.enqueue(NODE_SPEC_KIND, node)?;
        }
        reborn.commit(edge::wall_ms(), tx).map_err(Error::internal)?;
    }
    Ok(())
}

/// Gives every agent time to find the restored cluster before its node is lost.
pub(super) fn await_agents(reborn: &mut Reborn) -> Result<()> {
    for batch in palisade_inventory::nodes_to_await(&reborn.view())?.chunks(NODES_BATCH) {
        let mut tx = Tx::new(reborn.view());
        for node in batch {
            palisade_inventory::await_agent(&mut tx, node)?;
        }
        reborn.commit(edge::wall_ms(), tx).map_err(Error::internal)?;
    }
    Ok(())
}
