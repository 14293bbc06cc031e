//! Rows that every request reads, decoded once.
//!
//! # Invariants
//! - `IAM-8` What is kept is given only for a view that has the very same bytes: nothing is believed longer than it is so.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use palisade_contract::Result;
use palisade_state::{Record, Table, View};
use serde::{Serialize, de::DeserializeOwned};

/// With more than so many, all are forgotten.
const ROWS_MAX: usize = 1024;

/// Of one table.
#[derive(Debug)]
pub(crate) struct Decoded<V>(Mutex<BTreeMap<String, (Record, Arc<V>)>>);

impl<V> Default for Decoded<V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<V: Serialize + DeserializeOwned> Decoded<V> {
    /// What [`Table::get`] finds.
    pub fn get(&self, table: &Table<String, V>, view: &View, key: &str) -> Result<Option<Arc<V>>> {
        let Some(record) = view.row(table.name(), key.as_bytes()) else { return Ok(None) };
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // IAM-8
        if let Some((_, value)) = kept.get(key).filter(|(then, _)| then == record) {
            return Ok(Some(value.clone()));
        }
        let value = Arc::new(table.read_value(key.as_bytes(), record.value())?);
        if kept.len() >= ROWS_MAX {
            kept.clear();
        }
        kept.insert(key.to_owned(), (record.clone(), value.clone()));
        Ok(Some(value))
    }
}
