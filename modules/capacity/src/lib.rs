//! The capacity module: tracks the allocations on each node and places pending allocation requests.
//!
//! # Invariants
//! - `C1` The total in a node's ledger is the sum of its allocations, and each allocation is a
//!   placed request. The placer never allocates more than the node offered in the view that the
//!   transaction was checked against.

mod check;
mod ledger;
pub mod moves;
mod nodes;
mod placer;
mod port;
mod replace_port;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use futures::future::{BoxFuture, ready};
use palisade_contract::{Context, Finding, Module, Reconciler, Result};
use palisade_state::{Declared, View, past::Kept};

pub use nodes::NodeWatch;
pub use placer::Placer;

/// The reconciler that places pending demands; its keys are pools.
pub const PLACER_KIND: &str = "capacity.placer";

/// The reconciler that looks at nodes that changed; its keys are node ids. Inventory wakes it.
pub const NODES_KIND: &str = "capacity.nodes";

/// The revision at which an allocation or its request last changed. Nothing is decoded.
#[must_use]
pub fn allocation_revision(view: &View, id: &palisade_contract::InstanceId) -> Option<u64> {
    let record = view.row(ledger::DEMANDS.name(), id.as_str().as_bytes())?;
    Some(record.stamp().modified_rev)
}

/// The module.
#[derive(Debug, Default)]
pub struct CapacityModule;

impl Module for CapacityModule {
    fn name(&self) -> &'static str {
        "capacity"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![ledger::DEMANDS.declared(), ledger::BOOKS.declared()]
    }

    fn kept(&self) -> Vec<Kept> {
        vec![ledger::DEMANDS.kept(), ledger::BOOKS.kept()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(Placer), Arc::new(NodeWatch)]
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(fill(cx)))
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        check::books(&**cx.ports.nodes.get()?, view)
    }
}

fn fill(cx: &Context) -> Result<()> {
    if cx.ports.capacity.get().is_ok() {
        return Ok(());
    }
    let nodes = cx.ports.nodes.get()?.clone();
    cx.ports.capacity.fill(Arc::new(port::Books::new(nodes)))
}
