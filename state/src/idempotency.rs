//! Idempotency records. A proposal with a known key gets the stored response and is not applied again.
//!
//! # Invariants
//! - `L2` (this module's part) A transaction with a given scope and key changes state at most once while its record is
//!   retained.

use std::sync::Arc;

use imbl::OrdMap;

use crate::{
    command::Idempotency,
    limits::{IDEMPOTENCY_MAX, IDEMPOTENCY_MS, TRIM_STEP_MAX},
    planted::{self, Defect},
    state::Name,
};

/// From this format on, the oldest records are also evicted above [`BYTES_MAX`].
const BYTES_FORMAT: u32 = 4;
/// The bytes of all stored responses.
const BYTES_MAX: usize = 256 << 20;

/// Scope and key.
pub(crate) type IdempotencyId = (Name, Name);

/// The stored result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct IdempotencyRow {
    /// SHA-256 of the request.
    pub request_hash: Vec<u8>,
    /// The revision at which it was applied.
    pub revision: u64,
    /// The response.
    pub response: Vec<u8>,
    /// The logical time at which it expires, in milliseconds.
    pub expires_ms: u64,
}

/// The known keys, by id and by age.
#[derive(Clone, Debug, Default)]
pub(crate) struct IdempotencyTable {
    /// Reference-counted like all rows, because each write copies a leaf.
    pub(crate) rows: OrdMap<IdempotencyId, Arc<IdempotencyRow>>,
    by_age: OrdMap<(u64, IdempotencyId), ()>,
    /// How many records were evicted early because the table was full.
    pub(crate) evicted: u64,
    /// The bytes of all responses.
    bytes: usize,
}

impl IdempotencyTable {
    pub(crate) fn get(&self, item: &Idempotency) -> Option<&IdempotencyRow> {
        let id: IdempotencyId = (item.scope.as_str().into(), item.key.as_str().into());
        self.rows.get(&id).map(Arc::as_ref)
    }

    pub(crate) fn insert(
        &mut self,
        item: &Idempotency,
        (now_ms, format): (u64, u32),
        revision: u64,
        response: Vec<u8>,
    ) {
        let id: IdempotencyId = (item.scope.as_str().into(), item.key.as_str().into());
        let row = IdempotencyRow {
            request_hash: item.request_hash.clone(),
            revision,
            response,
            expires_ms: now_ms.saturating_add(IDEMPOTENCY_MS),
        };
        self.put(id, row);
        self.bound(IDEMPOTENCY_MAX, if format >= BYTES_FORMAT { BYTES_MAX } else { usize::MAX });
    }

    fn bound(&mut self, rows_max: usize, bytes_max: usize) {
        while self.rows.len() > rows_max || self.bytes > bytes_max {
            self.drop_oldest();
            self.evicted += 1;
        }
    }

    pub(crate) fn put(&mut self, id: IdempotencyId, row: IdempotencyRow) {
        self.by_age.insert((row.expires_ms, id.clone()), ());
        self.bytes += row.response.len();
        let earlier = self.rows.insert(id, Arc::new(row));
        self.bytes -= earlier.as_ref().map_or(0, |row| row.response.len());
        debug_assert!(
            earlier.is_none() || planted::is(Defect::DoubledWrite),
            "L2: a live key is answered, never written again"
        );
    }

    pub(crate) fn expire(&mut self, now_ms: u64) {
        for _ in 0..TRIM_STEP_MAX {
            match self.by_age.get_min() {
                Some(((expires, _), ())) if *expires <= now_ms => self.drop_oldest(),
                _ => return,
            }
        }
    }

    fn drop_oldest(&mut self) {
        if let Some((oldest, ())) = self.by_age.get_min().cloned() {
            self.by_age.remove(&oldest);
            self.bytes -= self.rows.remove(&oldest.1).map_or(0, |row| row.response.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_too_many_keys_the_oldest_leave_and_are_counted() {
        let mut table = IdempotencyTable::default();
        let item = |n: u64| Idempotency {
            scope: "s".into(),
            key: n.to_string(),
            ..Idempotency::default()
        };
        for n in 0..5 {
            table.insert(&item(9 - n), (100 + n, BYTES_FORMAT), n, vec![0; 10]);
        }
        table.bound(3, 50);
        assert_eq!((table.rows.len(), table.by_age.len(), table.evicted), (3, 3, 2));
        assert!(table.get(&item(9)).is_none() && table.get(&item(8)).is_none());
        assert!(table.get(&item(7)).is_some());
        table.bound(3, 29);
        assert_eq!((table.get(&item(7)), table.bytes), (None, 20));
    }
}
