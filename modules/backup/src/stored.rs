//! What earlier releases stored about backups. Nothing writes it, and their states must still open.

use palisade_state::Table;
use serde::{Deserialize, Serialize};

/// The last download of an unencrypted backup.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Download {
    by: String,
    at_logical_ms: u64,
    at_ms: u64,
}

pub(super) static DOWNLOADS: Table<String, Download> = Table::new("unencrypted_backups", &[]);
