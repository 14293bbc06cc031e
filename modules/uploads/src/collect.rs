//! Deletes the uploads that no spec has named for a day.
//!
//! It searches the bytes of the tables that modules list in `Module::spec_tables`, so it needs to know none of their
//! formats. A digest in any field keeps its upload.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::BoxFuture;
use palisade_contract::{Error, ReconcileContext, Reconciler, Registry, Result, Run, ShardBy};
use palisade_state::{Tx, View, packed};

use crate::records::{UPLOADS, UploadRow, save};

/// The reconciler. It runs only while there are uploads.
pub(crate) const KIND: &str = "uploads.collect";
pub(crate) const KEY: &str = "all";
pub(crate) const EVERY_MS: u64 = 900_000;
/// How long an upload is kept although no spec names it.
pub(crate) const KEEP_MS: u64 = 24 * 3_600_000;
/// The most rows that one transaction changes.
const BATCH_MAX: usize = 100;

/// The names of the tables that hold specs.
#[derive(Clone, Debug, Default)]
pub(crate) struct SpecTables(Arc<OnceLock<Vec<&'static str>>>);

impl SpecTables {
    pub(crate) fn learn(&self, registry: &Registry) {
        let tables = registry.modules().iter().flat_map(|module| module.spec_tables());
        self.0.get_or_init(|| tables.map(|table| table.name()).collect());
    }

    /// The digests that specs contain.
    pub(crate) fn digests(&self, view: &View) -> Result<BTreeSet<String>> {
        let tables = self.0.get().ok_or_else(|| Error::internal("uploads is not registered"))?;
        let mut digests = BTreeSet::new();
        for (_, row) in tables.iter().flat_map(|table| view.rows(table, &[], None)) {
            let json = packed::json(row.value()).map_err(Error::internal)?;
            let text = str::from_utf8(&json).map_err(Error::internal)?;
            let found = text.match_indices("sha256:");
            let found = found.filter_map(|(at, prefix)| text.get(at..at + prefix.len() + 64));
            digests.extend(found.map(str::to_owned));
        }
        Ok(digests)
    }
}

/// See the module documentation.
pub(crate) struct Collect(pub(crate) SpecTables);

impl Collect {
    /// Returns whether more is left to do.
    fn step(&self, tx: &mut Tx) -> Result<bool> {
        let view = tx.view().clone();
        let (used, now_ms) = (self.0.digests(&view)?, view.clock().now_ms);
        let mut changed = 0;
        for found in UPLOADS.behind(&view, "") {
            let (id, row) = found?;
            let row = row.value;
            let after = match (used.contains(row.digest.as_str()), row.unused_since_ms) {
                (true, Some(_)) => Some(UploadRow { unused_since_ms: None, ..row }),
                (false, None) => Some(UploadRow { unused_since_ms: Some(now_ms), ..row }),
                (false, Some(since_ms)) if now_ms.saturating_sub(since_ms) >= KEEP_MS => None,
                _ => continue,
            };
            if changed == BATCH_MAX {
                return Ok(true);
            }
            changed += 1;
            save(tx, &id, after.as_ref())?;
        }
        Ok(false)
    }
}

impl Reconciler for Collect {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::None
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let mut has_more = false;
            cx.commit(|tx| {
                has_more = self.step(tx)?;
                Ok(())
            })
            .await?;
            Ok(match cx.view().count(UPLOADS.name()) {
                _ if has_more => Run::Again,
                0 => Run::Done,
                _ => Run::After(Duration::from_millis(EVERY_MS)),
            })
        })
    }
}
