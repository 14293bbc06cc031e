//! The rows of the product's tables as the checks read them: by their stored form, without the product's own types.

use palisade_state::{Record, View, packed};
use serde_json::Value;

fn decoded(record: &Record) -> Option<Value> {
    serde_json::from_slice(&packed::json(record.value()).ok()?).ok()
}

/// A row, if it exists and can be read.
pub(crate) fn one(view: &View, table: &str, key: &str) -> Option<Value> {
    decoded(view.row(table, key.as_bytes())?)
}

/// A table's rows that can be read.
pub(crate) fn all(view: &View, table: &str) -> Vec<(String, Value)> {
    let read = view.rows(table, b"", None).filter_map(|(key, record)| {
        let key = String::from_utf8_lossy(key.as_slice()).into_owned();
        Some((key, decoded(record)?))
    });
    read.collect()
}

/// The newest change to any of these tables, and how many rows they have.
pub(crate) fn newest(view: &View, tables: &[&str]) -> (u64, usize) {
    let mut newest = (0, 0);
    for table in tables {
        for (_, record) in view.rows(table, b"", None) {
            newest.0 = newest.0.max(record.stamp().modified_rev);
        }
        newest.1 += view.count(table);
    }
    newest
}

/// The number at a JSON pointer, or 0 if there is none.
pub(crate) fn number(value: &Value, pointer: &str) -> u64 {
    value.pointer(pointer).and_then(Value::as_u64).unwrap_or(0)
}

/// The string at a JSON pointer, or an empty string if there is none.
pub(crate) fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}
