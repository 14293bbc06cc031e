//! The services by which other modules cordon and uncordon a node.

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

/// Makes nodes schedulable again: `cx.service::<dyn Uncordon>()`.
pub trait Uncordon: Send + Sync {
    /// Lets a node take new instances. Nothing happens if it was removed.
    ///
    /// # Errors
    /// A record cannot be read or written.
    fn uncordon(&self, tx: &mut Tx, node: &NodeId) -> Result<()>;
}

pub(crate) struct Service;

impl Uncordon for Service {
    fn uncordon(&self, tx: &mut Tx, node: &NodeId) -> Result<()> {
        let Some(row) = live_node(tx, node)? else { return Ok(()) };
        lifecycle::set_schedulable(tx, &row, true).map(drop)
    }
}

impl Cordon for Service {
    fn cordon(&self, tx: &mut Tx, node: &NodeId) -> Result<()> {
        let row = live_node(tx, node)?.ok_or_else(|| Error::not_found("node", node.as_str()))?;
        lifecycle::set_schedulable(tx, &row, false).map(drop)
    }
}
