//! The bounded, non-blocking queue from the apply loop to the history writer.
//!
//! # Invariants
//! - `HIST-6` Apply never waits for history. Batches that do not fit are dropped, and the gap is detected by log index.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use palisade_state::{Clock, Machine};
use tokio::sync::Notify;

use super::archive::{Ended, Moment, Range};

/// While no row changes, the clock is recorded only this often.
const IDLE_STEP_MS: u64 = 60_000;

/// Whether the versions of a table are kept. Index rows and node specs are derived from other records.
fn is_kept(table: &str) -> bool {
    const SPECS: [&str; 4] =
        ["node_specs", "node_spec_heads", "node_spec_pages", "node_spec_templates"];
    !table.contains('#') && !SPECS.contains(&table)
}

/// The approximate memory that a batch retains.
fn weight(batch: &Range) -> usize {
    batch.bytes() + 128
}

#[derive(Default)]
struct Queue {
    batches: VecDeque<Range>,
    bytes: usize,
    /// The last log entry that was applied, queued or not.
    seen: u64,
    closed: bool,
    /// Whether the writer is waiting for work.
    asleep: bool,
    /// Whether the writer should run even though nothing was queued.
    woken: bool,
}

impl Queue {
    fn is_quiet(&self) -> bool {
        self.batches.is_empty() && !self.closed && !self.woken
    }
}

/// The queue.
pub(crate) struct Feed {
    queue: Mutex<Queue>,
    ready: Condvar,
    notify: Notify,
    bytes_max: usize,
    left_out: AtomicU64,
}

/// Batches taken from the queue.
pub(super) struct Taken {
    pub(super) batches: VecDeque<Range>,
    /// The last applied log entry that these batches account for, whether or not it was queued.
    pub(super) seen: u64,
    /// Whether the queue is closed and empty.
    pub(super) closed: bool,
}

impl Feed {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            queue: Mutex::default(),
            ready: Condvar::new(),
            notify: Notify::new(),
            bytes_max,
            left_out: AtomicU64::new(0),
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of batches dropped because the queue was full.
    pub(crate) fn left_out(&self) -> u64 {
        self.left_out.load(Ordering::Relaxed)
    }

    pub(super) fn push(&self, batch: Range) {
        let bytes = weight(&batch);
        let mut queue = self.queue();
        queue.seen = batch.last;
        if queue.bytes + bytes <= self.bytes_max {
            queue.bytes += bytes;
            queue.batches.push_back(batch);
        } else {
            self.left_out.fetch_add(1, Ordering::Relaxed);
        }
        self.rouse(queue);
    }

    fn rouse(&self, mut queue: MutexGuard<'_, Queue>) {
        let asleep = std::mem::take(&mut queue.asleep);
        drop(queue);
        if asleep {
            self.ready.notify_one();
            self.notify.notify_one();
        }
    }

    /// Wakes the writer.
    pub(super) fn wake(&self) {
        let mut queue = self.queue();
        queue.woken = true;
        self.rouse(queue);
    }

    /// Closes the queue. Queued batches can still be taken.
    pub(crate) fn close(&self) {
        self.queue().closed = true;
        self.ready.notify_all();
        self.notify.notify_one();
    }

    /// Takes batches, oldest first, until their total size exceeds `bytes`.
    pub(super) fn take(&self, bytes: usize) -> Taken {
        let mut queue = self.queue();
        queue.woken = false;
        let (mut batches, mut taken) = (VecDeque::new(), 0);
        while taken <= bytes
            && let Some(batch) = queue.batches.pop_front()
        {
            taken += weight(&batch);
            batches.push_back(batch);
        }
        queue.bytes -= taken;
        let is_all = queue.batches.is_empty();
        let last = batches.back().map(|batch| batch.last).filter(|_| !is_all);
        Taken { batches, seen: last.unwrap_or(queue.seen), closed: queue.closed && is_all }
    }

    /// Blocks until there is work, the queue closes, or `limit` elapses.
    pub(super) fn wait(&self, limit: Option<Duration>) {
        let mut queue = self.queue();
        while queue.is_quiet() {
            queue.asleep = true;
            let Some(limit) = limit else {
                queue = self.ready.wait(queue).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            let waited = self.ready.wait_timeout(queue, limit);
            queue = waited.unwrap_or_else(PoisonError::into_inner).0;
            break;
        }
        queue.asleep = false;
    }

    /// Blocks for `pause`, or until the queue closes, so that more batches can accumulate.
    pub(super) fn rest(&self, pause: Duration) {
        let queue = self.queue();
        if !queue.closed {
            let waited =
                self.ready.wait_timeout_while(queue, pause, |queue: &mut Queue| !queue.closed);
            drop(waited.unwrap_or_else(PoisonError::into_inner));
        }
    }

    /// The async version of [`Feed::wait`].
    pub(super) async fn waited(&self) {
        loop {
            {
                let mut queue = self.queue();
                if !queue.is_quiet() {
                    return;
                }
                queue.asleep = true;
            }
            self.notify.notified().await;
        }
    }
}

/// The apply loop's end of the queue. Dropping it closes the queue.
pub(crate) struct Feeder {
    feed: Arc<Feed>,
    with_versions: bool,
    /// What was applied since the last publication.
    batch: Range,
    /// The wall clock of the last moment that was queued.
    recorded_ms: u64,
}

impl Feeder {
    pub(crate) fn new(feed: Arc<Feed>, with_versions: bool) -> Self {
        Self { feed, with_versions, batch: Range::default(), recorded_ms: 0 }
    }

    /// Collects the row versions replaced by the entry that was just applied.
    pub(crate) fn applied(&mut self, machine: &mut Machine) {
        if !self.with_versions {
            return;
        }
        let (revision, clock) = (machine.applied().index, machine.clock());
        self.batch.moments.push(Moment { revision, clock });
        let kept = machine.replaced().filter(|row| is_kept(&row.table));
        let ended = |row| Ended { row, ended_rev: revision, ended_ms: clock.wall_ms };
        self.batch.versions.extend(kept.map(ended));
    }

    /// Queues the published entries `first` to `last`, including those with no command. `before` is the clock before
    /// `first`.
    pub(crate) fn published(&mut self, first: u64, last: u64, before: Clock) {
        let batch = self.take(first, last, before);
        self.feed.push(batch);
    }

    pub(super) fn take(&mut self, first: u64, last: u64, before: Clock) -> Range {
        let mut batch = Range { first, last, ..std::mem::take(&mut self.batch) };
        let is_recent =
            (self.recorded_ms..self.recorded_ms + IDLE_STEP_MS).contains(&before.wall_ms);
        if batch.moments.is_empty() && first <= last && self.recorded_ms > 0 && is_recent {
            return batch;
        }
        // Entries after the last one that changed rows have the same state as that entry.
        let clock = batch.moments.pop().map_or(before, |moment| moment.clock);
        self.recorded_ms = clock.wall_ms;
        batch.moments.push(Moment { revision: last, clock });
        batch
    }
}

impl Drop for Feeder {
    fn drop(&mut self) {
        self.feed.close();
    }
}
