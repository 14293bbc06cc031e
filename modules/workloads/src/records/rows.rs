//! A set of decoded instances that is cheap to copy.

use std::sync::{Arc, atomic::AtomicU64};

use palisade_contract::InstanceId;
use palisade_state::Record;

use super::instance::InstanceRow;

pub(crate) struct Entry {
    /// What `row` was decoded from; absent if it was changed since.
    pub record: Option<Record>,
    pub row: InstanceRow,
    /// The revision of its allocation request when that was last seen pending.
    pub pending_at: AtomicU64,
}

impl Entry {
    pub fn new(record: Option<Record>, row: InstanceRow) -> Arc<Self> {
        Arc::new(Self { record, row, pending_at: AtomicU64::new(0) })
    }
}

impl Clone for Entry {
    fn clone(&self) -> Self {
        Self { record: None, row: self.row.clone(), pending_at: AtomicU64::new(0) }
    }
}

/// Instances by id. Changing one does not affect the cache.
#[derive(Clone, Default)]
pub(crate) struct Rows(pub Vec<Arc<Entry>>);

impl Rows {
    fn position(&self, id: &InstanceId) -> Result<usize, usize> {
        self.0.binary_search_by(|entry| entry.row.id.cmp(id))
    }

    pub fn entry(&self, id: &InstanceId) -> Option<&Entry> {
        Some(&self.0[self.position(id).ok()?])
    }

    pub fn get(&self, id: &InstanceId) -> Option<&InstanceRow> {
        Some(&self.entry(id)?.row)
    }

    pub fn get_mut(&mut self, id: &InstanceId) -> Option<&mut InstanceRow> {
        let position = self.position(id).ok()?;
        Some(&mut Arc::make_mut(&mut self.0[position]).row)
    }

    pub fn insert(&mut self, row: InstanceRow) {
        match self.position(&row.id) {
            Ok(position) => self.0[position] = Entry::new(None, row),
            Err(position) => self.0.insert(position, Entry::new(None, row)),
        }
    }

    pub fn remove(&mut self, id: &InstanceId) {
        if let Ok(position) = self.position(id) {
            self.0.remove(position);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn values(&self) -> impl Iterator<Item = &InstanceRow> + Clone {
        self.0.iter().map(|entry| &entry.row)
    }
}
