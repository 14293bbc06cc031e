//! The record of a cluster that was rebuilt on new machines, from the backups of one that may still be running.
//!
//! It is written before the first replica starts.
//!
//! # Invariants
//! - `REBUILD-1` Until a rebuild has finished, and always in a rehearsal, the cluster is passive: it writes to no store,
//!   and runs no reconciler that [acts outside it](crate::Reconciler::acts_outside).
//! - `REBUILD-2` A rehearsal's instances connect to nothing outside the cluster, and serve nobody without its password.
//! - `REBUILD-3` A rebuilt cluster backs up under a name of its own, so neither cluster prunes the other's backups.

use std::collections::BTreeMap;

use palisade_state::{Table, Tx, View};
use serde::{Deserialize, Serialize};

use crate::{Code, Error, Result, node::Node};

const KEY: &str = "cluster";

/// Begins the message of an instance that a rehearsal cannot confine.
pub const NOT_STARTED: &str = "a rehearsal does not start it";

/// The last rebuild, in one row.
pub const REBUILDS: Table<String, Rebuild> = Table::new("rebuilds", &[]);

/// How a cluster was rebuilt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct Rebuild {
    /// The epoch that it began.
    pub epoch: u64,
    /// The wall-clock time of the restored records.
    pub as_of_ms: u64,
    /// Present in a rehearsal: the hashes of the passwords that all routes ask for, by user.
    pub rehearsal_users: Option<BTreeMap<String, String>>,
    /// The machines that take the places of former nodes when they join.
    pub successors: Vec<Successor>,
    /// The data that could be restored is back.
    pub is_finished: bool,
}

/// A new machine, and what it inherits from a former node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct Successor {
    /// The new machine's host name.
    pub hostname: String,
    /// The node's name.
    pub name: String,
    /// Its pool.
    pub pool: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

#[expect(clippy::missing_errors_doc, reason = "each fails if the record cannot be read or written")]
impl Rebuild {
    /// Nothing if the cluster was never rebuilt.
    pub fn read(view: &View) -> Result<Option<Self>> {
        Ok(REBUILDS.get(view, &KEY.to_owned())?.map(|row| row.value))
    }

    /// Stores it.
    pub fn write(&self, tx: &mut Tx) -> Result<()> {
        Ok(tx.put(&REBUILDS, &KEY.to_owned(), self)?)
    }

    /// Whether the cluster is a rehearsal. It never stops being one.
    pub fn is_rehearsal(view: &View) -> Result<bool> {
        Ok(Self::read(view)?.is_some_and(|rebuild| rebuild.rehearsal_users.is_some()))
    }

    /// Whether the cluster is passive (`REBUILD-1`).
    pub fn is_passive(view: &View) -> Result<bool> {
        Ok(Self::read(view)?
            .is_some_and(|rebuild| rebuild.rehearsal_users.is_some() || !rebuild.is_finished))
    }

    /// Refuses an action, such as `write to a store`, while the cluster is passive.
    pub fn require_active(view: &View, action: &str) -> Result<()> {
        let detail = if Self::is_rehearsal(view)? {
            format!("this cluster is a rehearsal, so it does not {action}")
        } else if Self::is_passive(view)? {
            format!(
                "this cluster does not {action} until its rebuild has finished; run the same `palisade cluster \
                 install` again"
            )
        } else {
            return Ok(());
        };
        Err(Error::new(Code::InvalidState, detail))
    }

    /// What follows the lineage in the names of this cluster's backups (`REBUILD-3`).
    #[must_use]
    pub fn backup_suffix(&self) -> String {
        format!("-r{:010}", self.epoch)
    }

    /// Whether a node belonged to the old cluster.
    #[must_use]
    pub fn is_former(&self, node: &Node) -> bool {
        node.joined_at_ms <= self.as_of_ms
    }
}
