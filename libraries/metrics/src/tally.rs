//! Summaries of a large table's rows, kept between scrapes.

use palisade_state::{
    Table, View,
    key::{Key, KeyBytes},
    table::Corrupt,
};
use serde::{Serialize, de::DeserializeOwned};

/// A small summary of each row of one table. A scrape walks the table's keys, and decodes only the rows that changed since
/// the previous one.
#[derive(Debug)]
pub struct Tally<S>(Vec<(KeyBytes, u64, S)>);

impl<S> Default for Tally<S> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<S> Tally<S> {
    /// The summaries of all rows in `view`. `summarise` must depend on nothing but the row.
    ///
    /// # Errors
    /// A row cannot be read.
    pub fn update<K: Key, V: Serialize + DeserializeOwned>(
        &mut self,
        view: &View,
        table: &Table<K, V>,
        mut summarise: impl FnMut(V) -> S,
    ) -> Result<impl Iterator<Item = &S> + Clone, Corrupt> {
        let rows = Vec::with_capacity(view.count(table.name()));
        let mut before = std::mem::replace(&mut self.0, rows).into_iter().peekable();
        for (key, record) in view.rows(table.name(), &[], None) {
            let revision = record.stamp().modified_rev;
            while before.next_if(|(old, ..)| old < key).is_some() {}
            self.0.push(match before.next_if(|(old, at, _)| old == key && *at == revision) {
                Some(unchanged) => unchanged,
                None => (key.clone(), revision, summarise(table.read_value(key, record.value())?)),
            });
        }
        Ok(self.0.iter().map(|(.., summary)| summary))
    }
}

#[cfg(test)]
mod tests {
    use palisade_state::{Store, Tx, command::Kind, memory::MemoryStore};

    use super::*;

    const NUMBERS: Table<String, u64> = Table::new("numbers", &[]);

    #[test]
    fn only_changed_rows_are_decoded() {
        let (store, mut tally) = (MemoryStore::default(), Tally::default());
        let mut after = |writes: &[(&str, Option<u64>)]| {
            for (key, value) in writes {
                let (mut tx, key) = (Tx::new(store.view()), (*key).to_owned());
                match value {
                    Some(value) => tx.put(&NUMBERS, &key, value).unwrap(),
                    None => tx.delete(&NUMBERS, &key).unwrap(),
                }
                assert!(store.apply(Kind::Txn(tx.build().unwrap()).into()).unwrap().is_applied());
            }
            let (view, mut decoded) = (store.view(), 0);
            let count = |number| {
                decoded += 1;
                number
            };
            let all: Vec<u64> = tally.update(&view, &NUMBERS, count).unwrap().copied().collect();
            (all, decoded)
        };
        assert_eq!(after(&[("b", Some(1)), ("c", Some(2)), ("d", Some(3))]), (vec![1, 2, 3], 3));
        assert_eq!(after(&[]), (vec![1, 2, 3], 0));
        assert_eq!(after(&[("a", Some(4)), ("b", None), ("c", Some(5))]), (vec![4, 5, 3], 2));
        assert_eq!(after(&[("a", None), ("a", Some(6)), ("d", None)]), (vec![6, 5], 1));
    }
}
