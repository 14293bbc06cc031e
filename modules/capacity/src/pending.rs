//! Stores pending requests, and finds the pools that have any.
//!
//! Most requests are placed at once, so an index of pending ones costs two writes for each and is never read. From
//! [`FORMAT`] on, only requests for the resources of plugins enter it.
//!
//! # Invariants
//! - `PEND-1` While a request is pending, it is in the index, or its pool has a [wait](crate::waits), or its pool's
//!   placer is queued.

use palisade_contract::Result;
use palisade_state::{
    Table, Tx, View,
    key::{after_prefix, joined},
};

use crate::{
    PLACER_KIND,
    ledger::{BY_NODE, DEMANDS, DemandRow, PENDING},
    request,
    waits::WAITS,
};

/// The active format from which no replica relies on the index alone.
const FORMAT: u32 = 5;

/// The same rows as [`DEMANDS`], without the index of pending ones.
const UNINDEXED: Table<String, DemandRow> = Table::new(DEMANDS.name(), &[BY_NODE]).packed();

/// The table of the index. Its keys are a pool, a zero byte and a request's id.
pub(crate) fn index() -> String {
    format!("{}#{PENDING}", DEMANDS.name())
}

/// Stores a new request, and wakes its placer.
pub(crate) fn add(tx: &mut Tx, row: &DemandRow) -> Result<()> {
    let is_indexed = tx.view().format() < FORMAT || !request::for_plugins(&row.demand).is_empty();
    tx.put(if is_indexed { &DEMANDS } else { &UNINDEXED }, &row.demand.id.key(), row)?;
    Ok(tx.enqueue(PLACER_KIND, &row.demand.pool)?)
}

/// Stores a request that has just been placed.
pub(crate) fn placed(tx: &mut Tx, row: &DemandRow) -> Result<()> {
    let id = row.demand.id.key();
    let entry = joined(&[row.demand.pool.as_bytes(), id.as_bytes()]);
    let is_indexed = tx.view().row(&index(), &entry).is_some();
    Ok(tx.put(if is_indexed { &DEMANDS } else { &UNINDEXED }, &id, row)?)
}

/// Whether a pool may have a pending request (`PEND-1`).
pub(crate) fn is_possible(view: &View, pool: &str) -> bool {
    let has_rows = |table: &str, separator: char| {
        let prefix = format!("{pool}{separator}");
        let end = after_prefix(prefix.as_bytes());
        view.rows(table, prefix.as_bytes(), end.as_deref()).next().is_some()
    };
    view.work(PLACER_KIND, pool).is_some()
        || has_rows(WAITS.name(), '/')
        || has_rows(&index(), '\0')
}
