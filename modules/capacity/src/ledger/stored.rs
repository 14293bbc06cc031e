//! Reads the ledgers of release 0.1.0, which list a node's allocations and do not count them.

use palisade_contract::Result;
use palisade_state::View;

use super::Ledger;

impl Ledger {
    /// The totals that a node's row stands for. If the row has no count, the allocations are added up again.
    pub(super) fn current(view: &View, node: &str, stored: Option<Self>) -> Result<Self> {
        match stored {
            Some(old) if old.count.is_none() => old.recount(view, node),
            stored => Ok(stored.unwrap_or_default()),
        }
    }
}
