//! Recomputes the hash of an audit record, as the cluster computes it.

use palisade_contract::api::AuditEntry;
use palisade_state::{audit::AuditRecord, command::AuditDraft};
use prost::Message;
use sha2::{Digest, Sha256};

/// The hash, hex, or `None` when a field is malformed.
pub(super) fn hash(record: &AuditEntry) -> Option<String> {
    let at = record.at.parse::<jiff::Timestamp>().ok()?;
    let prev_hash = hex::decode(&record.prev_hash).ok()?;
    let body = AuditDraft {
        actor: record.actor.clone(),
        method: record.method.clone(),
        resource: record.resource.clone(),
        tenant: record.tenant.clone(),
        outcome: record.outcome.clone(),
        request_id: record.request_id.clone(),
    };
    // AUDIT-1: the canonical bytes are the record's without its hashes.
    let canonical = AuditRecord {
        seq: record.seq,
        revision: record.revision,
        at_ms: u64::try_from(at.as_millisecond()).ok()?,
        body: Some(body),
        prev_hash: vec![],
        hash: vec![],
    };
    let mut hasher = Sha256::new();
    hasher.update(prev_hash);
    hasher.update(canonical.encode_to_vec());
    Some(hex::encode(hasher.finalize()))
}
