//! Counts the bytes of each part of history, and limits them to a share of the disk.

use super::{
    archive::Book,
    kv::{self, Changes, Shelf, Shelved},
    rows::{Part, Progress},
};

/// By [`Part`]. sled's files are about three times as large as what they hold.
const PERCENT: [u64; 3] = [5, 1, 1];
const BYTES_MIN: u64 = 16 << 20;

/// The limit of each [`Part`] on a disk of this size.
pub(super) fn limits(disk_bytes: u64) -> [u64; 3] {
    PERCENT.map(|percent| BYTES_MIN.max(disk_bytes / 100 * percent))
}

/// The rows of these parts are never overwritten.
fn part_of(key: &[u8]) -> Option<Part> {
    match key.first()? {
        b'a' => Some(Part::Audit),
        b'e' => Some(Part::Events),
        b'b' | b's' | b'v' => Some(Part::Versions),
        _ => None,
    }
}

/// Reads the whole store.
pub(super) fn count(shelf: &dyn Shelf) -> Shelved<Vec<u64>> {
    let mut bytes = vec![0; PERCENT.len()];
    for pair in kv::span(shelf, (vec![0], vec![0xff])) {
        let (key, value) = pair?;
        part_of(&key).inspect(|part| bytes[*part as usize] += (key.len() + value.len()) as u64);
    }
    Ok(bytes)
}

impl Book {
    /// Counts changes that are about to be written.
    pub(super) fn account(&self, progress: &mut Progress, changes: &Changes) -> Shelved<()> {
        for (key, value) in changes {
            let Some(total) = part_of(key).and_then(|part| progress.bytes.get_mut(part as usize))
            else {
                continue;
            };
            let size = |value: &Vec<u8>| (key.len() + value.len()) as u64;
            *total = match value {
                Some(value) => *total + size(value),
                None => total.saturating_sub(self.shelf.get(key)?.as_ref().map_or(0, size)),
            };
        }
        Ok(())
    }

    /// Whether a part has more than so many percent of its limit.
    pub(super) fn exceeds(&self, part: Part, percent: u64) -> bool {
        self.progress
            .bytes
            .get(part as usize)
            .is_some_and(|bytes| *bytes > self.bytes_max[part as usize] / 100 * percent)
    }
}
