//! The service by which other modules cordon a node.

use palisade_contract::{Error, NodeId, Result};
use palisade_state::Tx;

use crate::{lifecycle, records::live_node};

/// Cordons nodes: `cx.service::<dyn Cordon>()`.
pub trait Cordon: Send + Sync {
    /// Keeps new instances off a node.
    ///
    /// # Errors
    /// `NOT_FOUND` if the node was removed.
    fn cordon(&self, tx: &mut Tx, node: &NodeId) -> Result<()>;
}

pub(crate) struct Service;

impl Cordon for Service {
    fn cordon(&self, tx: &mut Tx, node: &NodeId) -> Result<()> {
        let row = live_node(tx, node)?.ok_or_else(|| Error::not_found("node", node.as_str()))?;
        lifecycle::set_schedulable(tx, &row, false).map(drop)
    }
}
