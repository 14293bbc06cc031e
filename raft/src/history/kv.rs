//! The key-value store under history: one ordered map of bytes, behind a small trait.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use super::keys::Span;

/// The most pairs that [`span`] reads at once.
const STEP_MAX: usize = 64;

/// A key and its value.
pub(crate) type Pair = (Vec<u8>, Vec<u8>);

/// A batch of changes. A value of `None` deletes the key.
pub(crate) type Changes = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// An error from the key-value store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ShelfError {
    /// The disk is full. Retryable.
    #[error("the disk has no free space for history")]
    Full,
    /// The store is open elsewhere. Retryable.
    #[error("the history is in use: {0}")]
    Busy(String),
    /// The store is broken, and none of its content can be trusted.
    #[error("{0}")]
    Broken(String),
}

impl ShelfError {
    /// Whether a retry may succeed.
    pub(crate) fn is_passing(&self) -> bool {
        matches!(self, Self::Full | Self::Busy(_))
    }
}

pub(crate) type Shelved<T> = Result<T, ShelfError>;

/// An ordered map of bytes. It is untrusted: readers verify everything that they read.
pub(crate) trait Shelf: Send + Sync {
    /// One value.
    fn get(&self, key: &[u8]) -> Shelved<Option<Vec<u8>>>;

    /// At most `limit` pairs from `from` to before `to`, in order.
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Shelved<Vec<Pair>>;

    /// The last pair from `from` to before `to`.
    fn last(&self, from: &[u8], to: &[u8]) -> Shelved<Option<Pair>>;

    /// Applies the changes atomically.
    fn write(&self, changes: Changes) -> Shelved<()>;

    /// Returns once everything written survives a power cut.
    fn sync(&self) -> Shelved<()>;
}

/// The pairs of a range, in order. It reads them in growing steps, because most callers need only the first.
pub(super) fn span(shelf: &dyn Shelf, (mut from, to): Span) -> impl Iterator<Item = Shelved<Pair>> {
    let (mut waiting, mut step) = (vec![].into_iter(), Some(1));
    std::iter::from_fn(move || {
        if waiting.len() == 0 {
            let limit = step.take()?;
            let found = match shelf.scan(&from, &to, limit) {
                Ok(found) => found,
                Err(error) => return Some(Err(error)),
            };
            step = (found.len() == limit).then_some(STEP_MAX.min(limit * 4));
            from = [found.last()?.0.as_slice(), &[0]].concat();
            waiting = found.into_iter();
        }
        waiting.next().map(Ok)
    })
}

/// An in-memory store, used with simulated disks.
#[derive(Debug, Default)]
pub(crate) struct MemShelf(Mutex<BTreeMap<Vec<u8>, Vec<u8>>>);

impl MemShelf {
    fn map(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, Vec<u8>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Shelf for MemShelf {
    fn get(&self, key: &[u8]) -> Shelved<Option<Vec<u8>>> {
        Ok(self.map().get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Shelved<Vec<Pair>> {
        if from >= to {
            return Ok(vec![]);
        }
        let map = self.map();
        let found = map.range(from.to_vec()..to.to_vec()).take(limit);
        Ok(found.map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Shelved<Option<Pair>> {
        if from >= to {
            return Ok(None);
        }
        let map = self.map();
        let found = map.range(from.to_vec()..to.to_vec()).next_back();
        Ok(found.map(|(key, value)| (key.clone(), value.clone())))
    }

    fn write(&self, changes: Changes) -> Shelved<()> {
        let mut map = self.map();
        for (key, value) in changes {
            match value {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            };
        }
        Ok(())
    }

    fn sync(&self) -> Shelved<()> {
        Ok(())
    }
}
