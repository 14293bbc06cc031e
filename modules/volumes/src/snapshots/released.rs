//! Methods that release 0.6.0 has made public, and that our own code no longer calls.

use palisade_contract::Result;
use palisade_jobs::Step;
use palisade_state::{Tx, View};
use palisade_workloads::volume_users::Users;

use super::{BackupChoice, NewestBackups, Part, Replacing};
use crate::proof;

impl NewestBackups {
    /// As [`Self::choose`], but each volume gets its own newest backup, even if that is part of no whole snapshot.
    #[deprecated(since = "0.7.0", note = "use `choose`")]
    pub fn find(
        view: &View,
        tenant: &str,
        choice: BackupChoice,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Self> {
        Self::grouped(view, tenant, choice, is_wanted)
    }
}

impl Replacing {
    /// Whether a task has one of the volumes that are to be replaced.
    #[deprecated(since = "0.7.0", note = "use `prove`")]
    pub fn has_task(&self, step: &Step<'_>, tx: &mut Tx) -> Result<bool> {
        let old = self.replaced(step, tx)?;
        Ok(Users::of(tx, &old)?.has_task())
    }

    /// As [`Self::switch_with`], for a caller who vouches that the instances have stopped.
    #[deprecated(since = "0.7.0", note = "use `prove` and `switch_with`")]
    pub fn switch(&self, step: &Step<'_>, tx: &mut Tx) -> Result<Vec<Part>> {
        let old = self.replaced(step, tx)?;
        let proof = proof::without_stop(step, tx, &old)?;
        self.switch_with(step, tx, proof)
    }
}
