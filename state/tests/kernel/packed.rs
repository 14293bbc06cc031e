//! Packed rows.

use futures::executor::block_on;
use palisade_state::{Index, Store, Table, Tx, View, memory::MemoryStore, packed};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::golden::{from_hex, path};

const PLAIN: Table<String, Value> = Table::new(
    "rows",
    &[Index { name: "name", keys: |row: &Value| vec![row["name"].to_string()] }],
);
const ROWS: Table<String, Value> = PLAIN.packed();

fn row(name: &str) -> Value {
    json!({
        "name": name,
        "limits": {"cpuLimitMilli": 0, "cpuRequestMilli": 100, "memoryLimitBytes": 0, "memoryRequestBytes": 67_108_864},
        "restart": {"backoffInitialMs": 500, "backoffMaxMs": 60_000, "crashLoopThreshold": 5},
    })
}

fn put(store: &MemoryStore, table: &Table<String, Value>, key: &str, value: &Value) -> View {
    let mut tx = Tx::new(store.view());
    tx.put(table, &key.to_owned(), value).unwrap();
    assert_eq!(tx.get(table, &key.to_owned()).unwrap().as_ref(), Some(value));
    assert!(block_on(store.propose(tx.build().unwrap().into())).unwrap().is_applied());
    store.view()
}

fn stored(view: &View, key: &str) -> Vec<u8> {
    view.row("rows", key.as_bytes()).unwrap().value().to_vec()
}

#[test]
fn rows_are_packed_only_once_every_replica_reads_that() {
    let (store, json) = (MemoryStore::default(), row("a").to_string().into_bytes());
    store.raise_format(packed::FORMAT - 1).unwrap();
    assert_eq!(stored(&put(&store, &ROWS, "old", &row("a")), "old"), json, "PACK-1");
    store.raise_format(packed::FORMAT).unwrap();
    assert_eq!(stored(&put(&store, &PLAIN, "plain", &row("a")), "plain"), json);
    let view = put(&store, &ROWS, "new", &row("a"));
    assert!(stored(&view, "new").len() < json.len() / 2);
    let found = ROWS.by_index(&view, "name", "\"a\"").unwrap();
    assert_eq!(Vec::from_iter(found.into_iter().map(|one| one.1.value)), vec![row("a"); 3]);

    let view = put(&store, &ROWS, "old", &row("b"));
    assert!(stored(&view, "old").len() < json.len() / 2, "an old row is packed when it changes");
    assert_eq!(ROWS.by_index(&view, "name", "\"a\"").unwrap().len(), 2);
}

/// Only the reading is pinned: another version of the compressor may find other matches.
#[test]
fn the_golden_row_and_its_dictionary_are_unchanged() {
    use sha2::{Digest, Sha256};
    let dictionary = Sha256::digest(include_bytes!("../../src/packed/dictionary-1"));
    assert_eq!(
        dictionary[..],
        from_hex("928cfd0741ac9b480fff6dfee11a660f0acda8af8441b01d35d8172bc7420675")
    );
    let bytes = from_hex(&std::fs::read_to_string(path("row-packed")).unwrap());
    assert_eq!(ROWS.read_value(b"key", &bytes).unwrap(), row("golden"));
}

#[test]
fn a_corrupt_packed_row_is_an_error() {
    let bytes = from_hex(&std::fs::read_to_string(path("row-packed")).unwrap());
    for length in 0..bytes.len() {
        assert!(ROWS.read_value(b"key", &bytes[..length]).is_err(), "{length}");
    }
    let error = packed::json(&[&[1, 0, 0, 16, 0][..], &[0; 8192]].concat()).unwrap_err();
    assert!(error.to_string().contains("claims to have 1048576 bytes"), "{error}");
}

proptest! {
    #[test]
    fn any_row_comes_back(name in "\\PC{0,40}", text in "[ab{}\":,]{0,3000}") {
        let (store, mut value) = (MemoryStore::default(), row(&name));
        value["text"] = text.into();
        store.raise_format(packed::FORMAT).unwrap();
        let view = put(&store, &ROWS, "key", &value);
        prop_assert_eq!(ROWS.get(&view, &"key".to_owned()).unwrap().unwrap().value, value);
    }
}
