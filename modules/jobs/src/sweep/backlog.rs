//! The copies of a sweep that wait for a runner.

use palisade_contract::Result;
use serde::{Deserialize, Serialize};

use crate::retries::Setback;

/// No new copy starts while so many ranges wait for another attempt, which bounds the sweep's row.
const AGAIN_MAX: usize = 1000;

/// Consecutive copies that were granted before.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Again {
    index: u32,
    count: u32,
    /// The number of their next attempt.
    attempt: u32,
    /// The logical milliseconds from which that may start.
    due_ms: u64,
    /// Where they have failed, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    setbacks: Vec<Setback>,
}

/// The attempt of a copy that is next.
#[derive(Clone, Copy)]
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

    /// How many copies that were never granted could start now.
    pub fn fresh_ready(&self) -> u32 {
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

    /// Where the copies that could start again now have failed.
    pub(super) fn due_setbacks(&self, now_ms: u64) -> impl Iterator<Item = &[Setback]> {
        self.again.iter().filter(move |range| range.due_ms <= now_ms).map(|range| &*range.setbacks)
    }

    /// Takes up to `most` copies that were granted before, and whose setbacks `accepts`.
    pub(super) fn take_again(
        &mut self,
        now_ms: u64,
        most: usize,
        mut accepts: impl FnMut(&[Setback]) -> Result<bool>,
    ) -> Result<Vec<Next>> {
        let mut taken = Vec::new();
        for range in self.again.iter_mut().filter(|range| range.due_ms <= now_ms) {
            if taken.len() == most {
                break;
            }
            if !accepts(&range.setbacks)? {
                continue;
            }
            while range.count > 0 && taken.len() < most {
                taken.push(Next { index: range.index, attempt: range.attempt });
                range.index += 1;
                range.count -= 1;
            }
        }
        self.again.retain(|range| range.count > 0);
        Ok(taken)
    }

    /// Takes up to `most` copies that were never granted. `has_succeeded` says which need not run.
    pub(super) fn take_fresh(
        &mut self,
        most: usize,
        mut has_succeeded: impl FnMut(u32) -> Result<bool>,
    ) -> Result<Vec<Next>> {
        let mut taken = Vec::new();
        while taken.len() < most && self.fresh_ready() > 0 {
            if !has_succeeded(self.cursor)? {
                taken.push(Next { index: self.cursor, attempt: 1 });
                self.fresh -= 1;
            }
            self.cursor += 1;
        }
        Ok(taken)
    }

    pub(super) fn put_back(&mut self, next: Next, due_ms: u64, setbacks: Vec<Setback>) {
        let Next { index, attempt } = next;
        let continues = |last: &&mut Again| {
            last.index + last.count == index
                && last.attempt == attempt
                && last.due_ms == due_ms
                && last.setbacks == setbacks
        };
        match self.again.last_mut().filter(continues) {
            Some(last) => last.count += 1,
            None => self.again.push(Again { index, count: 1, attempt, due_ms, setbacks }),
        }
    }
}
