//! Events and the audit chain, as lists of numbered records.

use palisade_state::cursor::Cursor;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{Check, Problems};

/// The largest page.
const RECORDS_MAX: u64 = 1000;

/// Selects a page of numbered records.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListRecords {
    /// Return only this tenant's records. Sequence numbers are cluster-wide, so the result has
    /// gaps.
    #[serde(default)]
    pub tenant: Option<String>,
    /// The first sequence number, or 0 for the oldest retained record. If absent, the newest
    /// records are returned.
    #[serde(default)]
    pub from: Option<u64>,
    /// Return the newest records whose sequence numbers are below this one.
    #[serde(default)]
    pub before: Option<u64>,
    /// Maximum number of records to return.
    #[serde(default)]
    pub limit: Option<u64>,
    /// The `nextCursor` of the previous page.
    #[serde(default)]
    pub cursor: Option<String>,
}

impl Check for ListRecords {
    fn check(&self, at: &str, problems: &mut Problems) {
        if self.limit.is_some_and(|limit| limit == 0 || limit > RECORDS_MAX) {
            problems.add(format!("{at}/limit"), format!("must be 1 to {RECORDS_MAX}"));
        }
        if self.before.is_some() && (self.from.is_some() || self.cursor.is_some()) {
            problems.add(format!("{at}/before"), "cannot be combined with `from` or `cursor`");
        }
        if let Some(Err(error)) = self.cursor.as_ref().map(|text| text.parse::<Cursor>()) {
            problems.add(format!("{at}/cursor"), error.to_string());
        }
    }
}

/// A page of numbered records.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "{T}Page")]
pub struct NumberedPage<T> {
    /// The records, oldest first.
    pub items: Vec<T>,
    /// Where the next page starts.
    pub next_cursor: Option<String>,
    /// Whether the page holds the newest records and older ones may exist. Use `before` to read
    /// those. With `before`, whether older ones do exist.
    pub older: bool,
}

/// An event.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct EventRecord {
    /// The sequence number of the event.
    pub seq: u64,
    /// The revision that published the event.
    pub revision: u64,
    /// The kind of event, such as `node.lost`.
    pub kind: String,
    /// The tenant. Empty for the cluster.
    pub tenant: String,
    /// The resource that the event is about.
    pub subject: String,
    /// When it happened.
    pub at: String,
    /// Details, which depend on the kind.
    pub data: Value,
}

/// One record of the audit chain.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AuditEntry {
    /// The sequence number in the audit chain.
    pub seq: u64,
    /// The revision that the record describes.
    pub revision: u64,
    /// When it happened.
    pub at: String,
    /// Who made the call.
    pub actor: String,
    /// The name of the actor's API token, while the cluster has its record. The hash does not cover it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_name: Option<String>,
    /// The method that was called.
    pub method: String,
    /// The resource that it acted on.
    pub resource: String,
    /// The tenant. Empty for the cluster.
    pub tenant: String,
    /// `ok` or an error code.
    pub outcome: String,
    /// The ID of the request.
    pub request_id: String,
    /// The hash of the previous record.
    pub prev_hash: String,
    /// The hash of this record.
    pub hash: String,
}

/// The result of verifying the audit chain.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AuditVerification {
    /// Whether the chain is intact.
    pub ok: bool,
    /// Number of retained records that were checked.
    pub records: u64,
    /// The first record that was checked.
    pub first_seq: Option<u64>,
    /// The last record that was checked.
    pub last_seq: Option<u64>,
    /// The hash of the last record.
    pub head: String,
    /// The first record that fails verification.
    pub broken_at: Option<u64>,
}
