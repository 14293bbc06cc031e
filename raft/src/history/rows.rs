//! The rows that history stores: protobuf messages followed by a CRC-32. As in every on-disk format, fields may only be
//! added.

use std::sync::Arc;

use palisade_state::outbox::Event;
use prost::Message;

use super::kv::{ShelfError, Shelved};

/// The part of history that a gap belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Part {
    /// Audit records, by sequence number.
    Audit = 0,
    /// Events, by sequence number.
    Events = 1,
    /// Versions that records had, by the log index that ended them.
    Versions = 2,
}

impl std::fmt::Display for Part {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Audit => "audit records",
            Self::Events => "events",
            Self::Versions => "versions",
        })
    }
}

/// A range that this replica is known to lack, because it was down or too slow.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Gap {
    /// The part of history.
    #[prost(enumeration = "Part", tag = "1")]
    pub part: i32,
    /// The first one that is missing.
    #[prost(uint64, tag = "2")]
    pub from: u64,
    /// The last one.
    #[prost(uint64, tag = "3")]
    pub to: u64,
}

/// The range that history covers. Written in the same batch as the rows that it describes.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Progress {
    /// The first stored audit record. 0 if none was ever stored.
    #[prost(uint64, tag = "1")]
    pub(crate) audit_first: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) audit_last: u64,
    /// The hash of the last one.
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) audit_hash: Vec<u8>,
    #[prost(uint64, tag = "4")]
    pub(crate) event_first: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) event_last: u64,
    /// Revisions from here on can be read; below, versions were removed or never known.
    #[prost(uint64, tag = "6")]
    pub(crate) versions_from: u64,
    /// The last log entry whose replaced versions are kept.
    #[prost(uint64, tag = "7")]
    pub(crate) through: u64,
    /// The first sheet that is kept and the last one; they are numbered from 1.
    #[prost(uint64, tag = "8")]
    pub(crate) sheet_first: u64,
    #[prost(uint64, tag = "9")]
    pub(crate) sheet_last: u64,
    #[prost(message, repeated, tag = "10")]
    pub(crate) gaps: Vec<Gap>,
    /// The size of each [`Part`]. Empty if an earlier release wrote last.
    #[prost(uint64, repeated, tag = "11")]
    pub(crate) bytes: Vec<u64>,
}

/// The watermark: how far history reached at its last write. Its encoding never shrinks, so it is overwritten in place.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Reached {
    #[prost(fixed64, tag = "1")]
    pub(crate) audit: u64,
    #[prost(fixed64, tag = "2")]
    pub(crate) event: u64,
    #[prost(fixed64, tag = "3")]
    pub(crate) through: u64,
}

impl From<&Progress> for Reached {
    fn from(progress: &Progress) -> Self {
        let Progress { audit_last, event_last, through, .. } = *progress;
        Self { audit: audit_last, event: event_last, through }
    }
}

impl Reached {
    pub(crate) fn is_within(&self, progress: &Progress) -> bool {
        progress.audit_last >= self.audit
            && progress.event_last >= self.event
            && progress.through >= self.through
    }
}

/// An event.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StoredEvent {
    #[prost(uint64, tag = "1")]
    revision: u64,
    #[prost(uint32, tag = "2")]
    n: u32,
    #[prost(string, tag = "3")]
    kind: String,
    #[prost(string, tag = "4")]
    tenant: String,
    #[prost(string, tag = "5")]
    subject: String,
    #[prost(uint64, tag = "6")]
    pub(crate) at_ms: u64,
    #[prost(bytes = "vec", tag = "7")]
    data: Vec<u8>,
}

impl From<&Event> for StoredEvent {
    fn from(event: &Event) -> Self {
        Self {
            revision: event.revision,
            n: event.n,
            kind: event.kind.to_string(),
            tenant: event.tenant.to_string(),
            subject: event.subject.to_string(),
            at_ms: event.at_ms,
            data: event.data.clone(),
        }
    }
}

impl From<StoredEvent> for Event {
    fn from(stored: StoredEvent) -> Self {
        Self {
            revision: stored.revision,
            n: stored.n,
            kind: Arc::from(stored.kind),
            tenant: Arc::from(stored.tenant),
            subject: Arc::from(stored.subject),
            at_ms: stored.at_ms,
            data: stored.data,
        }
    }
}

/// A version that a record had.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StoredVersion {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) value: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub(crate) created_rev: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) version: u64,
    /// The revision that replaced or deleted it.
    #[prost(uint64, tag = "4")]
    pub(crate) ended_rev: u64,
    /// The leader's wall clock then, Unix milliseconds.
    #[prost(uint64, tag = "5")]
    pub(crate) ended_ms: u64,
    /// The record's key. Only in a block: a single version has it in its own key.
    #[prost(bytes = "vec", tag = "6")]
    pub(crate) key: Vec<u8>,
    /// The revision that created this version. Only in a block, too.
    #[prost(uint64, tag = "7")]
    pub(crate) modified_rev: u64,
}

/// The versions that ended in one range of the log. Sheets are numbered consecutively, so a lost one is detected.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Sheet {
    /// The last log entry of the range.
    #[prost(uint64, tag = "1")]
    pub(crate) through: u64,
    /// When the last of them ended.
    #[prost(uint64, tag = "2")]
    pub(crate) ended_ms: u64,
    /// Their keys, or those of their blocks.
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub(crate) versions: Vec<Vec<u8>>,
}

/// Encodes a row and appends its checksum.
pub(super) fn seal(row: &impl Message) -> Vec<u8> {
    with_checksum(row.encode_to_vec())
}

pub(super) fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    let crc = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes
}

fn corrupt(what: &str) -> ShelfError {
    ShelfError::Broken(format!("{what} is corrupt"))
}

/// Verifies a value, and returns it without its checksum. `what` names it in errors.
pub(super) fn checked<'a>(sealed: &'a [u8], what: &str) -> Shelved<&'a [u8]> {
    let parts = sealed.split_last_chunk::<4>();
    let sound = parts.filter(|(body, crc)| crc32fast::hash(body) == u32::from_le_bytes(**crc));
    sound.map(|(body, _)| body).ok_or_else(|| corrupt(what))
}

/// Decodes a row that has been verified.
pub(super) fn decode<T: Message + Default>(body: &[u8], what: &str) -> Shelved<T> {
    T::decode(body).map_err(|_| corrupt(what))
}

/// Verifies and decodes a row.
pub(super) fn open<T: Message + Default>(sealed: &[u8], what: &str) -> Shelved<T> {
    decode(checked(sealed, what)?, what)
}
