//! Typed tables over the state machine's rows.
//!
//! Records are self-describing (JSON): a reader of the previous or the next minor version skips fields that it does not
//! know and defaults those that are missing.

use std::{borrow::Cow, cell::Cell, marker::PhantomData};

use serde::{Serialize, de::DeserializeOwned};

use crate::{
    json,
    key::{Key, KeyBytes, after_prefix, joined},
    packed,
    past::Kept,
    record::{Record, Stamp},
    view::View,
};

thread_local! {
    static DECODED: Cell<u64> = const { Cell::new(0) };
}

/// How many rows this thread has decoded. Tests use it to bound the cost of a change.
#[must_use]
pub fn decoded_rows() -> u64 {
    DECODED.get()
}

/// A row that cannot be decoded as its table's type.
#[derive(Debug, thiserror::Error)]
#[error("row {key} of table {table} cannot be read")]
pub struct Corrupt {
    /// The table.
    pub table: String,
    /// The key, converted lossily to text.
    pub key: String,
    /// The decoding error. `None` if the key itself is invalid for this table.
    #[source]
    pub source: Option<serde_json::Error>,
}

impl Corrupt {
    fn new(table: &str, key: &[u8], source: Option<serde_json::Error>) -> Self {
        Self { table: table.to_owned(), key: String::from_utf8_lossy(key).into_owned(), source }
    }
}

/// The JSON of a row that is about to be decoded.
fn unpack<'a>(table: &str, key: &[u8], value: &'a [u8]) -> Result<Cow<'a, [u8]>, Corrupt> {
    DECODED.set(DECODED.get() + 1);
    packed::json(value).map_err(|error| Corrupt::new(table, key, Some(error)))
}

/// The untyped record, if its decoding error suggests that the next release wrote it.
fn newer_record(text: &[u8], error: &serde_json::Error) -> Option<serde_json::Value> {
    let is_newer = error.is_data() && error.to_string().starts_with("unknown field");
    if is_newer { serde_json::from_slice(text).ok() } else { None }
}

/// The name of the table that holds an index's rows.
pub(crate) fn index_table(table: &str, index: &str) -> String {
    format!("{table}#{index}")
}

/// The range of index rows for exactly `index_key`. It is empty for an invalid key.
pub(crate) fn index_range(index_key: &str) -> (KeyBytes, Option<KeyBytes>) {
    if index_key.contains('\0') {
        return (KeyBytes::new(), Some(KeyBytes::new()));
    }
    let start = joined(&[index_key.as_bytes(), &[]]);
    let end = after_prefix(&start);
    (start, end)
}

/// A secondary index: an ordered set of (index key, primary key) rows in a table of its own.
#[derive(Debug)]
pub struct Index<V> {
    /// Its name within the table.
    pub name: &'static str,
    /// The index keys of a record; they may hold no zero byte.
    pub keys: fn(&V) -> Vec<String>,
}

/// A typed table.
#[derive(Debug)]
pub struct Table<K, V: 'static> {
    name: &'static str,
    indexes: &'static [Index<V>],
    is_packed: bool,
    types: PhantomData<fn() -> (K, V)>,
}

/// Decodes a row from its key and value, and encodes its record again.
type Read = fn(&'static str, &[u8], &[u8]) -> Result<Vec<u8>, Corrupt>;

/// A type-erased table: its name, and a function that validates its rows.
#[derive(Clone, Copy, Debug)]
pub struct Declared {
    name: &'static str,
    read: Read,
}

impl Declared {
    /// The table's name.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// The record of a row as this release would write it.
    ///
    /// # Errors
    /// The key or the value is invalid for this table.
    pub fn read(&self, key: &[u8], value: &[u8]) -> Result<Vec<u8>, Corrupt> {
        (self.read)(self.name, key, value)
    }
}

/// A record with the stamp of its row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versioned<V> {
    /// The record.
    pub value: V,
    /// When it was written.
    pub stamp: Stamp,
}

impl<K: Key, V: Serialize + DeserializeOwned> Table<K, V> {
    /// A table with its secondary indexes.
    #[must_use]
    pub const fn new(name: &'static str, indexes: &'static [Index<V>]) -> Self {
        Self { name, indexes, is_packed: false, types: PhantomData }
    }

    /// The same table, whose rows are written [packed] once every replica can read that. Use [`packed::json`] to read
    /// the bytes of such a row.
    #[must_use]
    pub const fn packed(self) -> Self {
        Self { is_packed: true, ..self }
    }

    pub(crate) fn is_packed(&self) -> bool {
        self.is_packed
    }

    /// Its name.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// The table without its types, as a module declares it.
    #[must_use]
    pub const fn declared(&self) -> Declared {
        Declared {
            name: self.name,
            read: |name, key, value| {
                let table = Self::new(name, &[]);
                table.read_key(key)?;
                let value = table.read_value(key, value)?;
                serde_json::to_vec(&value).map_err(|source| Corrupt::new(name, key, Some(source)))
            },
        }
    }

    /// Returns what is needed for point-in-time reads of this table.
    #[must_use]
    pub fn kept(&self) -> Kept
    where
        K: 'static,
    {
        let (table, indexes) = (self.name, self.indexes);
        Kept::new(table, move |key, value| {
            let read = Self::new(table, indexes).read_value(key, value)?;
            let rows = |index: &Index<V>| {
                let name = index_table(table, index.name);
                let keys = (index.keys)(&read).into_iter();
                keys.map(|text| (name.clone(), joined(&[text.as_bytes(), key]))).collect::<Vec<_>>()
            };
            Ok(indexes.iter().flat_map(rows).collect())
        })
    }

    pub(crate) fn indexes(&self) -> &'static [Index<V>] {
        self.indexes
    }

    pub(crate) fn read(&self, key: &[u8], record: &Record) -> Result<Versioned<V>, Corrupt> {
        Ok(Versioned { value: self.read_value(key, record.value())?, stamp: record.stamp() })
    }

    /// A record from its bytes.
    ///
    /// # Errors
    /// They cannot be read.
    pub fn read_value(&self, key: &[u8], value: &[u8]) -> Result<V, Corrupt> {
        let text = unpack(self.name, key, value)?;
        let error = match serde_json::from_slice(&text) {
            Ok(read) => return Ok(read),
            Err(error) => error,
        };
        if let Some(newer) = newer_record(&text, &error)
            && let Ok(read) = json::from_newer_value(&newer)
        {
            return Ok(read);
        }
        Err(Corrupt::new(self.name, key, Some(error)))
    }

    pub(crate) fn read_key(&self, key: &[u8]) -> Result<K, Corrupt> {
        K::decode(key).ok_or_else(|| Corrupt::new(self.name, key, None))
    }

    /// One record.
    ///
    /// # Errors
    /// The row cannot be read.
    pub fn get(&self, view: &View, key: &K) -> Result<Option<Versioned<V>>, Corrupt> {
        let key = key.to_key();
        view.row(self.name, &key).map(|record| self.read(&key, record)).transpose()
    }

    /// All records in key order.
    ///
    /// # Errors
    /// A row cannot be read.
    pub fn all(&self, view: &View) -> Result<Vec<(K, Versioned<V>)>, Corrupt> {
        self.page(view, &[], None).collect()
    }

    /// The records whose keys begin with `prefix`.
    ///
    /// # Errors
    /// A row cannot be read.
    pub fn with_prefix(
        &self,
        view: &View,
        prefix: &[u8],
    ) -> Result<Vec<(K, Versioned<V>)>, Corrupt> {
        let end = after_prefix(prefix);
        self.page(view, prefix, end.as_deref()).collect()
    }

    /// The records from `start` to before `end`, lazily.
    pub fn page<'a>(
        &'a self,
        view: &'a View,
        start: &'a [u8],
        end: Option<&'a [u8]>,
    ) -> impl Iterator<Item = Result<(K, Versioned<V>), Corrupt>> + 'a {
        view.rows(self.name, start, end)
            .map(|(key, record)| Ok((self.read_key(key)?, self.read(key, record)?)))
    }

    /// The records whose keys come after `key`, lazily and in key order. An empty `key` returns all.
    pub fn behind<'a>(
        &'a self,
        view: &'a View,
        key: &str,
    ) -> impl Iterator<Item = Result<(K, Versioned<V>), Corrupt>> + use<'a, K, V> {
        let mut start = key.as_bytes().to_vec();
        if !start.is_empty() {
            // The smallest key that is greater.
            start.push(0);
        }
        view.rows_from(self.name, start)
            .map(|(key, record)| Ok((self.read_key(key)?, self.read(key, record)?)))
    }

    /// The records that an index has under exactly `index_key`, by primary key.
    ///
    /// # Errors
    /// A row cannot be read.
    pub fn by_index(
        &self,
        view: &View,
        index: &str,
        index_key: &str,
    ) -> Result<Vec<(K, Versioned<V>)>, Corrupt> {
        self.by_index_behind(view, index, index_key, "").collect()
    }

    /// The records indexed under exactly `index_key` whose primary keys come after `key`, lazily and in key order. An
    /// empty `key` returns all.
    pub fn by_index_behind<'a>(
        &'a self,
        view: &'a View,
        index: &str,
        index_key: &str,
        key: &str,
    ) -> impl Iterator<Item = Result<(K, Versioned<V>), Corrupt>> + use<'a, K, V> {
        let (prefix, end) = index_range(index_key);
        let mut start = prefix.to_vec();
        if !key.is_empty() {
            start.extend_from_slice(key.as_bytes());
            start.push(0);
        }
        let table = index_table(self.name, index);
        view.rows_from(&table, start)
            .take_while(move |(row, _)| end.as_ref().is_none_or(|end| row < &end))
            .filter_map(move |(row, _)| {
                let key = row.get(prefix.len()..)?;
                let record = view.row(self.name, key)?;
                Some(self.read(key, record).and_then(|value| Ok((self.read_key(key)?, value))))
            })
    }

    /// The records after the index key `after`, lazily and in index order. Each record must have one key in this index.
    /// An empty `after` starts at the first record.
    pub fn in_order_of<'a>(
        &'a self,
        view: &'a View,
        index: &str,
        after: &str,
    ) -> impl Iterator<Item = Result<(K, Versioned<V>), Corrupt>> + use<'a, K, V> {
        let start = match after {
            "" => KeyBytes::new(),
            // Start after all rows of that index key. An invalid key has no rows to skip.
            after => index_range(after).1.unwrap_or_default(),
        };
        view.rows_from(&index_table(self.name, index), start.to_vec()).filter_map(
            move |(row, _)| {
                let at = row.iter().position(|byte| *byte == 0)?;
                let key = row.get(at + 1..)?;
                let record = view.row(self.name, key)?;
                Some(self.read(key, record).and_then(|value| Ok((self.read_key(key)?, value))))
            },
        )
    }
}
