//! Events and the audit chain as lists of numbered records, read from memory and from history.
//!
//! # Invariants
//! - `TEN-1` A request for one tenant's records reveals nothing about other tenants' records: neither their content nor
//!   their number, except through the gaps in the sequence numbers.

mod list;

use futures::future::BoxFuture;
use palisade_contract::{
    Check, MethodContext, Nothing, Problems, Result,
    past::{History, Reach},
};
use palisade_state::{View, audit::AuditRecord, cursor::Cursor, outbox::Event};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::list::{Kept, Numbered};

/// The default and maximum page sizes.
const RECORDS_DEFAULT: u64 = 100;
const RECORDS_MAX: u64 = 1000;

/// Selects a page of numbered records.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "ListRecords")]
pub(super) struct From {
    /// Return only this tenant's records. Sequence numbers are cluster-wide, so the result has
    /// gaps.
    #[serde(default)]
    tenant: Option<String>,
    /// The first sequence number, or 0 for the oldest retained record. If absent, the newest
    /// records are returned.
    #[serde(default)]
    from: Option<u64>,
    /// Maximum number of records to return.
    #[serde(default)]
    limit: Option<u64>,
    /// The `nextCursor` of the previous page.
    #[serde(default)]
    cursor: Option<String>,
}

impl Check for From {
    fn check(&self, at: &str, problems: &mut Problems) {
        if self.limit.is_some_and(|limit| limit == 0 || limit > RECORDS_MAX) {
            problems.add(format!("{at}/limit"), format!("must be 1 to {RECORDS_MAX}"));
        }
        if let Some(Err(error)) = self.cursor.as_ref().map(|text| text.parse::<Cursor>()) {
            problems.add(format!("{at}/cursor"), error.to_string());
        }
    }
}

/// A page of numbered records.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "{T}Page")]
pub(super) struct Records<T> {
    items: Vec<T>,
    next_cursor: Option<String>,
    /// Whether the page holds the newest records and older ones may exist. Use `from` to read
    /// those.
    older: bool,
}

/// An event.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct EventRecord {
    /// The sequence number of the event.
    seq: u64,
    /// The revision that published the event.
    revision: u64,
    kind: String,
    tenant: String,
    subject: String,
    at: String,
    data: Value,
}

/// One record of the audit chain.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct AuditEntry {
    /// The sequence number in the audit chain.
    seq: u64,
    /// The revision that the record describes.
    revision: u64,
    at: String,
    actor: String,
    /// The name of the actor's API token, while the cluster has its record. The hash does not cover it.
    #[serde(skip_serializing_if = "Option::is_none")]
    token_name: Option<String>,
    method: String,
    resource: String,
    tenant: String,
    /// `ok` or an error code.
    outcome: String,
    request_id: String,
    prev_hash: String,
    hash: String,
}

/// The result of verifying the audit chain.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AuditVerification")]
pub(super) struct Verified {
    ok: bool,
    /// Number of retained records that were checked.
    records: u64,
    first_seq: Option<u64>,
    last_seq: Option<u64>,
    /// The hash of the last record.
    head: String,
    /// The first record that fails verification.
    broken_at: Option<u64>,
}

pub(super) use palisade_contract::time::rfc3339 as time;

pub(super) fn events(
    cx: MethodContext,
    view: View,
    input: From,
) -> BoxFuture<'static, Result<Records<EventRecord>>> {
    Box::pin(list::list(cx, view, input))
}

pub(super) fn audit(
    cx: MethodContext,
    view: View,
    input: From,
) -> BoxFuture<'static, Result<Records<AuditEntry>>> {
    Box::pin(async move {
        let (context, is_cluster_wide) = (cx.context.clone(), input.tenant.is_none());
        let mut records: Records<AuditEntry> = list::list(cx, view.clone(), input).await?;
        let Some(access) = context.ports.access.filled() else { return Ok(records) };

        for entry in &mut records.items {
            entry.token_name = access.token_name(&view, &entry.actor, &entry.tenant)?;
            // A tenant does not learn the names of the cluster's tokens.
            if entry.token_name.is_none() && is_cluster_wide {
                entry.token_name = access.token_name(&view, &entry.actor, "")?;
            }
        }
        Ok(records)
    })
}

impl Numbered for EventRecord {
    type Record = Event;

    fn ends(view: &View) -> (Option<u64>, u64) {
        (view.first_event(), view.last_event())
    }

    fn in_memory(view: &View, from: u64) -> impl DoubleEndedIterator<Item = (u64, &Event)> + Send {
        view.events(from)
    }

    fn reach(reach: Reach) -> Option<(u64, u64)> {
        reach.events
    }

    fn kept(history: &dyn History, from: u64) -> Kept<Event> {
        history.events(from, list::PAGE)
    }

    fn tenant(event: &Event) -> &str {
        &event.tenant
    }

    fn shown(seq: u64, event: Event) -> Self {
        Self {
            seq,
            revision: event.revision,
            kind: event.kind.to_string(),
            tenant: event.tenant.to_string(),
            subject: event.subject.to_string(),
            at: time(event.at_ms),
            data: serde_json::from_slice(&event.data).unwrap_or_default(),
        }
    }
}

impl Numbered for AuditEntry {
    type Record = AuditRecord;

    fn ends(view: &View) -> (Option<u64>, u64) {
        (view.first_audit(), view.last_audit())
    }

    fn in_memory(
        view: &View,
        from: u64,
    ) -> impl DoubleEndedIterator<Item = (u64, &AuditRecord)> + Send {
        view.audit(from).map(|record| (record.seq, record))
    }

    fn reach(reach: Reach) -> Option<(u64, u64)> {
        reach.audit
    }

    fn kept(history: &dyn History, from: u64) -> Kept<AuditRecord> {
        let read = history.audit(from, list::PAGE);
        Box::pin(async move {
            let records = read.await?;
            Ok(records.into_iter().map(|record| (record.seq, record)).collect())
        })
    }

    fn tenant(record: &AuditRecord) -> &str {
        record.body.as_ref().map_or("", |body| &body.tenant)
    }

    fn shown(seq: u64, record: AuditRecord) -> Self {
        let body = record.body.unwrap_or_default();
        Self {
            seq,
            revision: record.revision,
            at: time(record.at_ms),
            actor: body.actor,
            token_name: None,
            method: body.method,
            resource: body.resource,
            tenant: body.tenant,
            outcome: body.outcome,
            request_id: body.request_id,
            prev_hash: hex::encode(&record.prev_hash),
            hash: hex::encode(&record.hash),
        }
    }
}

#[expect(clippy::unnecessary_wraps, reason = "a method's handler")]
pub(super) fn verify(_: &MethodContext, view: &View, _: Nothing) -> Result<Verified> {
    let verified = view.verify_audit();
    let (first, last) = (view.audit(0).next(), view.audit(0).last());
    Ok(Verified {
        ok: verified.is_ok(),
        records: u64::try_from(view.audit(0).count()).unwrap_or(u64::MAX),
        first_seq: first.map(|record| record.seq),
        last_seq: last.map(|record| record.seq),
        head: last.map(|record| hex::encode(&record.hash)).unwrap_or_default(),
        broken_at: verified.err().map(|broken| broken.seq),
    })
}

#[cfg(test)]
mod tests;
