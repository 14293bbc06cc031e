//! The first step of the drains that earlier releases stored. Such a job would fail without it.

use palisade_contract::Result;
use palisade_inventory::Cordon;
use palisade_jobs::{Outcome, Step};
use palisade_state::Tx;

use crate::steps::node;

pub(crate) const CORDON: &str = "node.cordon";

pub(crate) fn cordon(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    if let Some(outcome) = step.after_commit(tx)? {
        return Ok(outcome);
    }
    let id = node(step, tx)?.id;
    step.cx.service::<dyn Cordon>()?.cordon(tx, &id)?;
    // The next step reads the node, so it starts once this is committed.
    step.await_commit(tx)
}
