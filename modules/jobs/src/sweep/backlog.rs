//! The copies of a sweep that wait for a runner.

use serde::{Deserialize, Serialize};

/// No new copy starts while so many ranges wait for another attempt, which bounds the sweep's row.
const AGAIN_MAX: usize = 2000;

/// Consecutive copies that were granted before.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Again {
    index: u32,
    count: u32,
    /// The number of their next attempt.
    attempt: u32,
    /// The logical milliseconds from which that may start.
    due_ms: u64,
}

/// The attempt of a copy that is next.
pub(super) struct Next {
    pub index: u32,
    pub attempt: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Backlog {
    /// The lowest index that was never granted.
    cursor: u32,
    /// How many copies from there on have to run.
    fresh: u32,
    again: Vec<Again>,
}

impl Backlog {
    pub fn of(fresh: u32) -> Self {
        Self { fresh, ..Self::default() }
    }

    fn fresh_ready(&self) -> u32 {
        if self.again.len() < AGAIN_MAX { self.fresh } else { 0 }
    }

    /// How many copies could start now.
    pub fn ready(&self, now_ms: u64) -> u32 {
        let due = self.again.iter().filter(|range| range.due_ms <= now_ms);
        self.fresh_ready() + due.map(|range| range.count).sum::<u32>()
    }

    /// When more can start.
    pub fn next_due_ms(&self, now_ms: u64) -> Option<u64> {
        self.again.iter().map(|range| range.due_ms).filter(|due_ms| *due_ms > now_ms).min()
    }

    /// The indexes that could start now, in their order. They include those that have succeeded in an earlier job.
    pub fn next_indexes(&self, now_ms: u64) -> impl Iterator<Item = u32> {
        let due = self.again.iter().filter(move |range| range.due_ms <= now_ms);
        due.flat_map(|range| range.index..range.index + range.count).chain(self.cursor..)
    }

    /// Takes the next copy. `has_succeeded` says which need not run.
    pub(super) fn take<E>(
        &mut self,
        now_ms: u64,
        mut has_succeeded: impl FnMut(u32) -> Result<bool, E>,
    ) -> Result<Option<Next>, E> {
        if let Some(at) = self.again.iter().position(|range| range.due_ms <= now_ms) {
            let range = &mut self.again[at];
            let taken = Next { index: range.index, attempt: range.attempt };
            range.index += 1;
            range.count -= 1;
            if range.count == 0 {
                self.again.remove(at);
            }
            return Ok(Some(taken));
        }
        if self.fresh_ready() == 0 {
            return Ok(None);
        }
        while has_succeeded(self.cursor)? {
            self.cursor += 1;
        }
        let taken = Next { index: self.cursor, attempt: 1 };
        self.cursor += 1;
        self.fresh -= 1;
        Ok(Some(taken))
    }

    pub fn put_back(&mut self, index: u32, attempt: u32, due_ms: u64) {
        match self.again.last_mut() {
            Some(last)
                if (last.index + last.count, last.attempt, last.due_ms)
                    == (index, attempt, due_ms) =>
            {
                last.count += 1;
            }
            _ => self.again.push(Again { index, count: 1, attempt, due_ms }),
        }
    }
}
