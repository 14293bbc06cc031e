//! What backups need from this module: which uploads are in use, where they are, and a way to take one back.

use std::collections::BTreeMap;

use palisade_contract::{Context, NodeId, Result};
use palisade_inventory::NodeQuestions;
use palisade_node_config::uploads::UploadId;
use palisade_state::{Tx, View};

use crate::{
    collect::{self, SpecTables},
    copies, methods,
    records::{UPLOADS, UploadRow, save},
};

/// The cluster's uploads: `cx.service::<Inventory>()`.
#[derive(Debug)]
pub struct Inventory(pub(crate) SpecTables);

/// An upload that a spec names.
#[derive(Clone, Debug)]
pub struct UsedUpload {
    /// Its tenant and digest.
    pub id: UploadId,
    /// Its name.
    pub name: String,
    /// Only past specs name it, such as a version that is kept for rollback.
    pub is_past: bool,
}

/// What has come of [`Inventory::adopt`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Adoption {
    /// The node has not confirmed its copy yet.
    Pending,
    /// Instances can use the upload.
    Confirmed,
    /// The copy does not count, for this reason.
    Failed(String),
}

#[expect(clippy::missing_errors_doc, reason = "each fails if a record cannot be read or written")]
impl Inventory {
    /// The tenants that have uploads, each with the wall-clock milliseconds at which its oldest was created.
    pub fn tenants(&self, view: &View) -> Result<BTreeMap<String, u64>> {
        let mut tenants = BTreeMap::new();
        for (_, row) in UPLOADS.all(view)? {
            let oldest_ms = tenants.entry(row.value.tenant).or_insert(u64::MAX);
            *oldest_ms = row.value.created_at_ms.min(*oldest_ms);
        }
        Ok(tenants)
    }

    /// The uploads of all tenants that have been complete, and that a spec names. This reads all specs.
    pub fn used(&self, view: &View) -> Result<Vec<UsedUpload>> {
        let rows = UPLOADS.all(view)?;
        if rows.is_empty() {
            return Ok(Vec::new());
        }

        let digests = self.0.digests(view)?;
        let mut used = Vec::new();
        for (key, row) in rows {
            if row.value.bytes > 0
                && let Some(&is_past) = digests.get(&row.value.digest)
                && let Some(id) = UploadId::parse(&key)
            {
                used.push(UsedUpload { id, name: row.value.name, is_past });
            }
        }
        Ok(used)
    }

    /// The connected nodes that keep an upload, according to the records.
    pub fn holders(&self, cx: &Context, view: &View, id: &UploadId) -> Result<Vec<NodeId>> {
        let Some(row) = UPLOADS.get(view, &id.to_string())? else { return Ok(Vec::new()) };
        let holders = methods::holders(cx, view, &row.value)?;
        Ok(holders.into_iter().filter(NodeQuestions::can_be_asked).map(|node| node.id).collect())
    }

    /// Has a node confirm an upload that it has got from elsewhere (`UPL-2`). One without a record gets `name`, and is
    /// charged to its tenant's quota as a new one is.
    pub fn adopt(
        &self,
        cx: &Context,
        tx: &mut Tx,
        (id, name): (&UploadId, &str),
        node: &NodeId,
    ) -> Result<()> {
        let key = id.to_string();
        let mut row = if let Some(row) = tx.get(&UPLOADS, &key)? {
            UploadRow { unused_since_ms: None, is_spare: false, ..row }
        } else {
            cx.ports.tenant_open(tx, id.tenant())?;
            tx.enqueue_after(collect::KIND, collect::KEY, collect::EVERY_MS)?;
            methods::new_row(cx, tx.view(), id, name.to_owned(), String::new())?
        };
        copies::start_fetch(cx, tx, (&key, &mut row), node.clone())?;
        save(tx, &key, Some(&row))
    }

    /// See [`Adoption`].
    pub fn adoption(&self, cx: &Context, tx: &mut Tx, id: &UploadId) -> Result<Adoption> {
        let row = tx.get(&UPLOADS, &id.to_string())?.unwrap_or_default();
        if methods::holders(cx, tx.view(), &row)?.iter().any(NodeQuestions::can_be_asked) {
            return Ok(Adoption::Confirmed);
        }
        Ok(match (row.fetch, row.failure) {
            (Some(_), _) => Adoption::Pending,
            (None, Some(failure)) => Adoption::Failed(failure.message),
            (None, None) => Adoption::Failed("no connected node has it".to_owned()),
        })
    }
}
