//! From apply to history: a bounded queue that is never waited for.
//!
//! # Invariants
//! - `HIST-6` Apply never waits for history. What does not fit is left out, and missed by its log index.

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

/// The memory that a batch keeps from being freed, about.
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
    /// The keeper sleeps until something comes.
    asleep: bool,
    /// It is to look, although nothing was queued.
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

/// What was taken out of the queue.
pub(super) struct Taken {
    pub(super) batches: VecDeque<Range>,
    /// The last log entry that was applied up to where it was taken, queued or not.
    pub(super) seen: u64,
    /// Nothing is left, and nothing more will come.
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

    /// Batches that did not fit.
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

    /// Lets the keeper look.
    pub(super) fn wake(&self) {
        let mut queue = self.queue();
        queue.woken = true;
        self.rouse(queue);
    }

    /// Ends it, after what waits in it.
    pub(crate) fn close(&self) {
        self.queue().closed = true;
        self.ready.notify_all();
        self.notify.notify_one();
    }

    /// Takes what waits, oldest first, until it is more than `bytes`.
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

    /// Blocks until something waits, it is closed, or `limit` has passed.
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

    /// Blocks for `pause`, or until it is closed: more may gather meanwhile.
    pub(super) fn rest(&self, pause: Duration) {
        let queue = self.queue();
        if !queue.closed {
            let waited =
                self.ready.wait_timeout_while(queue, pause, |queue: &mut Queue| !queue.closed);
            drop(waited.unwrap_or_else(PoisonError::into_inner));
        }
    }

    /// [`Feed::wait`] for a task.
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

/// Apply's end of the queue; closes it when it goes.
pub(crate) struct Feeder {
    feed: Arc<Feed>,
    with_versions: bool,
    /// What was applied since the last publication.
    batch: Range,
}

impl Feeder {
    pub(crate) fn new(feed: Arc<Feed>, with_versions: bool) -> Self {
        Self { feed, with_versions, batch: Range::default() }
    }

    /// The entry that the machine has just applied may have changed rows.
    pub(crate) fn applied(&mut self, machine: &mut Machine) {
        if !self.with_versions {
            return;
        }
        let (revision, clock) = (machine.applied().index, machine.clock());
        self.batch.moments.push(Moment { revision, clock });
        // Index rows are not kept: they follow from the records.
        let kept = machine.replaced().filter(|row| !row.table.contains('#'));
        let ended = |row| Ended { row, ended_rev: revision, ended_ms: clock.wall_ms };
        self.batch.versions.extend(kept.map(ended));
    }

    /// The entries `first` to `last` are published, those among them that hold nothing of ours; `before` is what the
    /// clock was before them.
    pub(crate) fn published(&mut self, first: u64, last: u64, before: Clock) {
        let batch = self.take(first, last, before);
        self.feed.push(batch);
    }

    pub(super) fn take(&mut self, first: u64, last: u64, before: Clock) -> Range {
        let mut batch = Range { first, last, ..std::mem::take(&mut self.batch) };
        // Entries behind the last one that changed rows are as good as it.
        let clock = batch.moments.pop().map_or(before, |moment| moment.clock);
        batch.moments.push(Moment { revision: last, clock });
        batch
    }
}

impl Drop for Feeder {
    fn drop(&mut self) {
        self.feed.close();
    }
}
