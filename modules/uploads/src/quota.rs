//! A tenant's quota for uploads. It is checked with the size that an agent has measured, when the first copy is confirmed.

use palisade_contract::{Code, Error, Result};
use palisade_state::{Tx, View};
use palisade_tenancy::Limits;
use palisade_values::size::rounded;

use crate::{
    collect::{BATCH_MAX, SpecTables},
    records::{BY_TENANT, UPLOADS, UploadRow, save},
};

/// A quota, and what counts against it beside one new upload.
pub(crate) struct Quota {
    tenant: String,
    bytes: u64,
    /// The size of the uploads that must stay.
    used: u64,
    /// The others, oldest first.
    spare: Vec<(String, UploadRow)>,
}

fn total(rows: &[(String, UploadRow)]) -> u64 {
    rows.iter().fold(0, |sum, (_, row)| sum.saturating_add(row.bytes))
}

/// The most bytes of a tenant that a receiving node may have, including data that is never confirmed: the quota, and as
/// much again for uploads that are arriving or have just been deleted.
pub(crate) fn node_limit(view: &View, tenant: &str) -> Result<Option<u64>> {
    let Some(quota) = Limits::of(view, tenant)?.upload_bytes else { return Ok(None) };
    let rows = UPLOADS.by_index(view, BY_TENANT, &format!("{tenant}/"))?;
    // This exceeds a quota that was lowered.
    let stored = rows.iter().map(|(_, row)| row.value.bytes).fold(0, u64::saturating_add);
    Ok(Some(quota.max(stored).saturating_add(quota)))
}

impl Quota {
    /// `None` if the upload's tenant has no quota.
    pub(crate) fn of(tables: &SpecTables, tx: &mut Tx, new: &UploadRow) -> Result<Option<Self>> {
        let Some(bytes) = Limits::of(tx.view(), &new.tenant)?.upload_bytes else { return Ok(None) };
        let mut rows = tx.by_index(&UPLOADS, BY_TENANT, &format!("{}/", new.tenant))?;
        rows.retain(|(_, row)| row.digest != new.digest && row.bytes > 0);
        rows.sort_by_key(|(_, row)| row.created_at_ms);
        // A rollback may have returned to an upload since it was marked.
        let named = tables.digests(tx.view())?;
        let (spare, needed): (Vec<_>, Vec<_>) = rows
            .into_iter()
            .partition(|(_, row)| row.is_spare && named.get(&row.digest) != Some(&false));
        Ok(Some(Self { tenant: new.tenant.clone(), bytes, used: total(&needed), spare }))
    }

    /// The most that the new upload may have.
    pub(crate) fn left(&self) -> u64 {
        self.bytes.saturating_sub(self.used)
    }

    pub(crate) fn refusal(&self) -> Error {
        let (tenant, left, all) = (&self.tenant, rounded(self.left()), rounded(self.bytes));
        let detail = format!("tenant {tenant} has {left} left of its quota of {all} for uploads");
        Error::new(Code::QuotaExceeded, detail).hint(format!(
            "delete some (see `palisade upload ls --tenant {tenant}`), or ask an admin to run \
             `palisade tenant set-limits {tenant} --upload-quota SIZE`"
        ))
    }

    /// Deletes spare uploads until so many more bytes fit. The next upload continues if one transaction is not enough.
    pub(crate) fn free(&self, tx: &mut Tx, bytes: u64) -> Result<()> {
        let mut excess = total(&self.spare).saturating_add(bytes).saturating_sub(self.left());
        for (id, row) in self.spare.iter().take(BATCH_MAX) {
            if excess == 0 {
                break;
            }
            save(tx, id, None)?;
            excess = excess.saturating_sub(row.bytes);
        }
        Ok(())
    }
}
