//! Events and idempotency records as protobuf. JSON writes their payloads as arrays of numbers, which are more than three
//! times as large.

use prost::Message;

use crate::{
    idempotency::{IdempotencyId, IdempotencyRow},
    outbox::Event,
};

/// The active format from which snapshots have these messages.
pub(super) const FORMAT: u32 = 5;

#[derive(Clone, PartialEq, Message)]
pub(super) struct EventItem {
    #[prost(uint64, tag = "1")]
    seq: u64,
    #[prost(uint64, tag = "2")]
    revision: u64,
    #[prost(uint32, tag = "3")]
    n: u32,
    #[prost(string, tag = "4")]
    kind: String,
    #[prost(string, tag = "5")]
    tenant: String,
    #[prost(string, tag = "6")]
    subject: String,
    #[prost(uint64, tag = "7")]
    at_ms: u64,
    #[prost(bytes = "vec", tag = "8")]
    data: Vec<u8>,
}

impl EventItem {
    pub(super) fn of(seq: u64, event: &Event) -> Self {
        let Event { revision, n, kind, tenant, subject, at_ms, data } = event.clone();
        let [kind, tenant, subject] = [kind, tenant, subject].map(|name| name.as_ref().to_owned());
        Self { seq, revision, n, kind, tenant, subject, at_ms, data }
    }

    pub(super) fn into_parts(self) -> (u64, Event) {
        let Self { seq, revision, n, kind, tenant, subject, at_ms, data } = self;
        let [kind, tenant, subject] = [kind, tenant, subject].map(Into::into);
        (seq, Event { revision, n, kind, tenant, subject, at_ms, data })
    }
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct IdempotencyItem {
    #[prost(string, tag = "1")]
    scope: String,
    #[prost(string, tag = "2")]
    key: String,
    #[prost(bytes = "vec", tag = "3")]
    request_hash: Vec<u8>,
    #[prost(uint64, tag = "4")]
    revision: u64,
    #[prost(bytes = "vec", tag = "5")]
    response: Vec<u8>,
    #[prost(uint64, tag = "6")]
    expires_ms: u64,
}

impl IdempotencyItem {
    pub(super) fn of((scope, key): &IdempotencyId, row: &IdempotencyRow) -> Self {
        let IdempotencyRow { request_hash, revision, response, expires_ms } = row.clone();
        let (scope, key) = (scope.as_ref().to_owned(), key.as_ref().to_owned());
        Self { scope, key, request_hash, revision, response, expires_ms }
    }

    pub(super) fn into_parts(self) -> (IdempotencyId, IdempotencyRow) {
        let Self { scope, key, request_hash, revision, response, expires_ms } = self;
        (
            (scope.into(), key.into()),
            IdempotencyRow { request_hash, revision, response, expires_ms },
        )
    }
}
