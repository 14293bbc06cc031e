//! Deletes the uploads that no spec has named for a day.
//!
//! It searches the bytes of the tables that modules list in `Module::spec_tables`, so it needs to know none of their
//! formats. A digest in any field keeps its upload.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::BoxFuture;
use palisade_contract::{
    Error, Module, ReconcileContext, Reconciler, Registry, Result, Run, ShardBy,
};
use palisade_state::{Tx, Versioned, View, packed};

use crate::records::{UPLOADS, UploadRow, save};

/// The reconciler. It runs only while there are uploads.
pub(crate) const KIND: &str = "uploads.collect";
pub(crate) const KEY: &str = "all";
pub(crate) const EVERY_MS: u64 = 900_000;
/// How long an upload is kept although no spec names it.
pub(crate) const KEEP_MS: u64 = 24 * 3_600_000;
/// The most rows that one transaction changes.
pub(crate) const BATCH_MAX: usize = 100;

/// The modules that have tables with specs.
#[derive(Clone, Default)]
pub(crate) struct SpecTables(Arc<OnceLock<Vec<Arc<dyn Module>>>>);

impl std::fmt::Debug for SpecTables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SpecTables")
    }
}

impl SpecTables {
    pub(crate) fn learn(&self, registry: &Registry) {
        let modules = registry.modules().iter().filter(|module| !module.spec_tables().is_empty());
        self.0.get_or_init(|| modules.cloned().collect());
    }

    /// The digests that specs contain, each with whether all of those specs are past ones.
    pub(crate) fn digests(&self, view: &View) -> Result<BTreeMap<String, bool>> {
        let modules = self.0.get().ok_or_else(|| Error::internal("uploads is not registered"))?;
        let tables = modules.iter().flat_map(|module| {
            module.spec_tables().into_iter().map(move |table| (module, table.name()))
        });
        let mut digests = BTreeMap::new();
        for (module, table) in tables {
            for (key, row) in view.rows(table, &[], None) {
                let json = packed::json(row.value()).map_err(Error::internal)?;
                let text = str::from_utf8(&json).map_err(Error::internal)?;
                let found = text.match_indices("sha256:");
                let mut found = found
                    .filter_map(|(at, prefix)| text.get(at..at + prefix.len() + 64))
                    .peekable();
                let is_past = found.peek().is_some()
                    && module.is_past_spec(
                        view,
                        table,
                        &String::from_utf8_lossy(key.as_slice()),
                    )?;
                found.for_each(|digest| {
                    *digests.entry(digest.to_owned()).or_insert(true) &= is_past
                });
            }
        }
        Ok(digests)
    }
}

/// Marks the uploads that no present spec names as spare, except the two of each name that were sent last: a deploy may
/// be about to use one, and to go back to the other. `sent` is being sent now. Returns whether more is left to do.
pub(crate) fn mark_spares(
    tx: &mut Tx,
    used: &BTreeMap<String, bool>,
    mut rows: Vec<(String, Versioned<UploadRow>)>,
    sent: Option<&UploadRow>,
) -> Result<bool> {
    rows.retain(|(_, row)| sent.is_none_or(|sent| sent.digest != row.value.digest));
    rows.sort_by_key(|(_, row)| Reverse(row.value.sent_rev.unwrap_or(row.stamp.created_rev)));
    let (mut newer, mut changed) = (BTreeMap::from_iter(sent.map(|row| (row.family(), 1))), 0);
    for (id, Versioned { value: row, .. }) in rows {
        let count = newer.entry(row.family()).or_insert(0);
        let is_spare = *count >= 2 && used.get(&row.digest) != Some(&false);
        *count += 1;
        if is_spare != row.is_spare
            && let Some(row) = tx.get(&UPLOADS, &id)?
        {
            save(tx, &id, Some(&UploadRow { is_spare, ..row }))?;
            tx.enqueue(crate::copies::KIND, &id)?;
            changed += 1;
        }
        if changed == BATCH_MAX {
            return Ok(true);
        }
    }
    Ok(false)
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
            let after = match (used.contains_key(row.digest.as_str()), row.unused_since_ms) {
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
        mark_spares(tx, &used, UPLOADS.all(&view)?, None)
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
