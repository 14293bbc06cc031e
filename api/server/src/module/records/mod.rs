//! Events and the audit chain as lists of numbered records, read from memory and from history.
//!
//! # Invariants
//! - `TEN-1` A request for one tenant's records reveals nothing about other tenants' records: neither their content nor
//!   their number, except through the gaps in the sequence numbers.

mod list;

use futures::future::BoxFuture;
use palisade_contract::{
    MethodContext, Nothing, Result,
    api::{AuditEntry, AuditVerification, EventRecord, ListRecords, NumberedPage},
    past::{History, Reach},
};
use palisade_state::{View, audit::AuditRecord, outbox::Event};

use self::list::{Kept, Numbered};

/// The default page size.
const RECORDS_DEFAULT: u64 = 100;

pub(super) use palisade_contract::time::rfc3339 as time;

pub(super) fn events(
    cx: MethodContext,
    view: View,
    input: ListRecords,
) -> BoxFuture<'static, Result<NumberedPage<EventRecord>>> {
    Box::pin(list::list(cx, view, input))
}

pub(super) fn audit(
    cx: MethodContext,
    view: View,
    input: ListRecords,
) -> BoxFuture<'static, Result<NumberedPage<AuditEntry>>> {
    Box::pin(async move {
        let (context, is_cluster_wide) = (cx.context.clone(), input.tenant.is_none());
        let mut records: NumberedPage<AuditEntry> = list::list(cx, view.clone(), input).await?;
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
pub(super) fn verify(_: &MethodContext, view: &View, _: Nothing) -> Result<AuditVerification> {
    let verified = view.verify_audit();
    let (first, last) = (view.audit(0).next(), view.audit(0).last());
    Ok(AuditVerification {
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
