//! The replicated state. It uses persistent maps, so a clone only increments a few reference counts.

use std::sync::Arc;

use imbl::OrdMap;
use prost::bytes::Bytes;

use crate::{
    audit::AuditChain,
    clock::Clock,
    command::Role,
    deletions::Deletions,
    idempotency::IdempotencyTable,
    key::KeyBytes,
    lease::{Lease, Session},
    outbox::Outbox,
    queue::WorkQueue,
    record::{Record, Stamp},
    replicas::ReplicaRow,
};

/// A name that many rows share.
pub type Name = Arc<str>;

/// The rows of one table.
pub(crate) type Rows = OrdMap<KeyBytes, Record>;

/// One table.
#[derive(Clone, Debug, Default)]
pub(crate) struct TableRows {
    pub(crate) rows: Rows,
    /// No existing row was changed after this revision.
    pub(crate) changed_rev: u64,
    /// The last record without a value.
    empty: Option<Record>,
}

impl TableRows {
    /// The record of a new row. Index rows have no value, so those of one revision share a record.
    fn record(&mut self, stamp: Stamp, value: &[u8]) -> Record {
        if !value.is_empty() {
            return Record::new(stamp, value);
        }
        self.empty.take_if(|last| last.stamp() != stamp);
        self.empty.get_or_insert_with(|| Record::new(stamp, value)).clone()
    }

    /// Writes a row at `revision` and returns the previous record.
    pub(crate) fn put(&mut self, key: &KeyBytes, value: &[u8], revision: u64) -> Option<Record> {
        self.changed_rev = revision;
        if let Some(record) = self.rows.get_mut(key.as_slice()) {
            let Stamp { created_rev, version, .. } = record.stamp();
            let stamp = Stamp { created_rev, modified_rev: revision, version: version + 1 };
            Some(std::mem::replace(record, Record::new(stamp, value)))
        } else {
            let stamp = Stamp { created_rev: revision, modified_rev: revision, version: 1 };
            let record = self.record(stamp, value);
            self.rows.insert(key.clone(), record)
        }
    }

    /// Loads the next sorted rows of a snapshot. In-order inserts would leave every leaf half full after it splits, so
    /// this inserts every other row first, and the rest then fill the leaves.
    pub(crate) fn load(&mut self, rows: impl ExactSizeIterator<Item = (KeyBytes, Stamp, Bytes)>) {
        let mut rest = Vec::with_capacity(rows.len() / 2);
        for (at, (key, stamp, value)) in rows.enumerate() {
            self.changed_rev = self.changed_rev.max(stamp.modified_rev);
            let record = self.record(stamp, &value);
            if at % 2 == 0 {
                self.rows.insert(key, record);
            } else {
                rest.push((key, record));
            }
        }
        for (key, record) in rest {
            self.rows.insert(key, record);
        }
    }
}

/// A position in the log.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Position {
    /// The Raft term.
    pub term: u64,
    /// The log index.
    pub index: u64,
}

/// The cluster's identity, set once by its first entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Formation {
    /// The cluster id, which changes with each epoch.
    pub cluster: String,
    /// Survives recovery and restore.
    pub lineage: String,
    /// Starts at 0. Each restore or recovery increases it.
    pub epoch: u64,
}

/// The whole replicated state.
#[derive(Clone, Debug, Default)]
pub struct State {
    pub(crate) formation: Option<Arc<Formation>>,
    /// The last entry applied.
    pub(crate) applied: Position,
    /// The index of the entry that last changed anything but the clock.
    pub(crate) revision: u64,
    pub(crate) clock: Clock,
    pub(crate) tables: OrdMap<Name, TableRows>,
    pub(crate) deletions: Deletions,
    pub(crate) leases: OrdMap<Name, Lease>,
    pub(crate) sessions: OrdMap<(Role, Name), Session>,
    pub(crate) queue: WorkQueue,
    pub(crate) outbox: Outbox,
    pub(crate) audit: AuditChain,
    pub(crate) idempotency: IdempotencyTable,
    pub(crate) replicas: OrdMap<u64, ReplicaRow>,
    /// 0 stands for the first format; see [`State::format`].
    pub(crate) format_raised: u32,
}

impl State {
    /// The format in which entries are written: every member reads it.
    pub(crate) fn format(&self) -> u32 {
        self.format_raised.max(1)
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.formation.as_ref().map_or(0, |formation| formation.epoch)
    }

    pub(crate) fn row(&self, table: &str, key: &[u8]) -> Option<&Record> {
        self.tables.get(table)?.rows.get(key)
    }

    /// A table's name, sharing the state's allocation if the table exists.
    pub(crate) fn table_name(&self, table: &str) -> Name {
        self.tables.get_key_value(table).map_or_else(|| table.into(), |(name, _)| name.clone())
    }

    /// A table, created if it does not exist.
    pub(crate) fn table_mut(&mut self, name: &Name) -> &mut TableRows {
        self.tables.entry(name.clone()).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_rows_of_one_revision_share_a_record() {
        let mut table = TableRows::default();
        for (key, revision) in [(b"a", 1), (b"b", 1), (b"c", 1), (b"d", 2), (b"c", 2)] {
            table.put(&KeyBytes::from_slice(key), b"", revision);
        }
        let records = Vec::from_iter(table.rows.values());
        assert_eq!(records[0].value().as_ptr(), records[1].value().as_ptr());
        let stamps = records.iter().map(|one| (one.stamp().created_rev, one.stamp().version));
        assert_eq!(Vec::from_iter(stamps), [(1, 1), (1, 1), (1, 2), (2, 1)]);
    }
}
