//! Whose data is on a machine's disks. That outlives the machine's record and its tenant.
//!
//! # Invariants
//! - `METAL-5` A machine is not powered on or installed for one owner while its disks hold another's data.

use palisade_contract::{Code, Error, Result};
use palisade_state::{Table, Tx};
use serde::{Deserialize, Serialize};

use crate::Machine;

/// By the machine's canonical UUID. A machine without a row has had only its present owner.
pub(crate) const DISKS: Table<String, Disks> = Table::new("metal_disks", &[]);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Disks {
    /// The tenant whose data they may hold. Empty for the cluster.
    owner: String,
}

#[expect(clippy::missing_errors_doc, reason = "each fails if a record cannot be read or written")]
impl Machine {
    /// `None` until the machine is identified.
    fn disks_key(&self) -> Option<String> {
        self.product_uuid().map(|uuid| uuid.canonical())
    }

    /// Whether its disks may hold the data of an earlier owner.
    pub fn holds_others_data(&self, tx: &mut Tx) -> Result<bool> {
        let Some(key) = self.disks_key() else { return Ok(false) };
        Ok(tx.get(&DISKS, &key)?.is_some_and(|disks| disks.owner != self.spec.owner))
    }

    /// Fails with `INVALID_STATE` if its disks may hold the data of an earlier owner (`METAL-5`).
    pub fn require_no_others_data(&self, tx: &mut Tx) -> Result<()> {
        if !self.holds_others_data(tx)? {
            return Ok(());
        }
        let name = &self.spec.name;
        Err(Error::new(Code::InvalidState, self.others_data_message()).hint(format!(
            "erase them with `palisade provision start {name} --profile PROFILE --erase-all-disks`"
        )))
    }

    /// It names no tenant, because the new owner reads it.
    pub(crate) fn others_data_message(&self) -> String {
        format!("the disks of machine {} hold the data of an earlier owner", self.spec.name)
    }

    /// Records that all its disks were erased, so that they hold only what its present owner writes.
    pub fn note_erased(&self, tx: &mut Tx) -> Result<()> {
        let Some(key) = self.disks_key() else { return Ok(()) };
        Ok(tx.put(&DISKS, &key, &Disks { owner: self.spec.owner.clone() })?)
    }

    /// Records whose data stays on the disks. Call it before the machine loses its owner or its record.
    pub(crate) fn note_data(&self, tx: &mut Tx) -> Result<()> {
        let Some(key) = self.disks_key() else { return Ok(()) };
        if tx.get(&DISKS, &key)?.is_none() {
            tx.put(&DISKS, &key, &Disks { owner: self.spec.owner.clone() })?;
        }
        Ok(())
    }

    /// Frees it for any owner, because an administrator has erased its disks by other means.
    pub(crate) fn forget_data(&self, tx: &mut Tx) -> Result<()> {
        let Some(key) = self.disks_key() else { return Ok(()) };
        Ok(tx.delete(&DISKS, &key)?)
    }
}
