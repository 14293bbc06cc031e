//! The backup header.

use std::collections::BTreeMap;

use palisade_state::View;

use super::{Sealed, SealedFile};

/// A cluster member at the time of the backup. Informational only: a restore defines its own members.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupMember {
    /// Its id.
    pub id: u64,
    /// Its address for peers.
    pub peer_addr: String,
    /// Its address for operators and agents.
    pub api_addr: String,
    /// Whether it had a vote.
    pub voter: bool,
}

/// The header of a backup. Later releases may add fields; readers ignore unknown ones.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupHead {
    /// The cluster's id.
    pub cluster: String,
    /// Its lineage.
    pub lineage: String,
    /// Its epoch.
    pub epoch: u64,
    /// The term of the last entry that the state covers.
    pub term: u64,
    /// The index of that entry.
    pub index: u64,
    /// The revision of the state.
    pub revision: u64,
    /// The creation time in Unix milliseconds, by the clock of the replica that wrote the backup.
    pub created_ms: u64,
    /// The Palisade version that wrote the backup.
    pub palisade: String,
    /// The format of log entries that it wrote.
    pub entry_format: u32,
    /// How many rows each table has.
    pub tables: BTreeMap<String, u64>,
    /// The members.
    pub members: Vec<BackupMember>,
    /// The CA's certificate, PEM.
    pub ca_pem: String,
    /// The CA's key (PEM), sealed.
    pub ca_key: Sealed,
    /// The keys that secrets in the state are sealed with, themselves sealed. Backups of earlier releases have none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secret_keys: Vec<SealedFile>,
    /// The sealed files of the next CA. Empty if no CA rotation is in progress, or if this replica lacks the files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next_ca: Vec<SealedFile>,
}

impl BackupHead {
    /// Fills in the log position, revision and row counts from `view`.
    #[must_use]
    pub(crate) fn of_view(mut self, view: &View) -> Self {
        let at = view.applied();
        (self.term, self.index, self.revision) = (at.term, at.index, view.revision());
        self.tables = view.tables().map(|(name, rows)| (name.to_string(), rows as u64)).collect();
        self
    }

    /// The unencrypted header of format 2. It omits the sealed keys, which a forger could copy into a format 1 file
    /// (`BAK-4`).
    pub(super) fn public(&self, key_id: String) -> Self {
        let ca_key = Sealed { key_id, nonce: String::new(), data: String::new() };
        Self { ca_key, secret_keys: vec![], next_ca: vec![], ..self.clone() }
    }

    /// The associated data that binds a sealed key to its backup's lineage.
    pub(super) fn bound_to(lineage: &str) -> Vec<u8> {
        format!("palisade backup: the CA key of {lineage}").into_bytes()
    }
}
