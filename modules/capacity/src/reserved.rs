//! How the ingress keeps its ports from being allocated.

use palisade_contract::{Context, Error, Reconciler, Result, node::Node};
pub use palisade_scheduler::placement::reserved::ReservedPorts;
use palisade_state::{Tx, View};

use crate::{Engine, PLACER_KIND, Placer};

/// What each node keeps.
pub type ByNode = Box<dyn Fn(&Node) -> ReservedPorts + Send>;

/// Derives the reserved ports from the cluster's state.
pub trait Source: Send + Sync {
    /// The revisions of the rows that [`Source::read`] uses. It is called before each placement.
    fn revisions(&self, view: &View) -> Vec<u64>;

    /// The reserved ports.
    ///
    /// # Errors
    /// A record cannot be read.
    fn read(&self, view: &View) -> Result<ByNode>;
}

/// Sets the source. Call it in `start`. It has no effect if another module provides capacity.
///
/// # Errors
/// There is a source already.
pub fn provide(cx: &Context, source: Box<dyn Source>) -> Result<()> {
    let Some(engine) = cx.optional_service::<Engine>() else { return Ok(()) };
    engine.reserved.set(source).map_err(|_| Error::internal("two modules reserve ports"))
}

/// Tries the pending requests again. Call it in a transaction that may free a port.
///
/// # Errors
/// A record cannot be read or written.
pub fn changed(tx: &mut Tx) -> Result<()> {
    Placer.keys(tx.view())?.iter().try_for_each(|pool| Ok(tx.enqueue(PLACER_KIND, pool)?))
}

impl Engine {
    pub(crate) fn reserved_on(&self, view: &View, node: &Node) -> Result<ReservedPorts> {
        let by_node = self.reserved.get().map(|source| source.read(view)).transpose()?;
        Ok(by_node.map(|of| of(node)).unwrap_or_default())
    }
}
