//! The history writer. It runs on its own thread, or as a task where nothing blocks.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use palisade_state::{Published, Rt, View, wall_clock};

use super::{
    HistorySizes, Shared,
    archive::{Book, More, Range},
    blocks,
    directory::{Opened, Place},
    feed::Feed,
    kv::{MemShelf, ShelfError, Shelved},
    lock,
    reading::Reader,
    scrub::Scrub,
};
use crate::offload::Disk;

/// Audit records, and events, in one batch.
const BATCH_MAX: usize = 2000;
/// Bytes of versions after which a batch is not put off.
const BATCH_BYTES: usize = 4 << 20;
/// Versions in one range of one batch, and bytes of them: what is written together takes several times its size in
/// memory until it is.
const RANGE_VERSIONS_MAX: usize = 20_000;
const RANGE_BYTES: usize = 1 << 20;
/// How often the queue is looked at while a batch lingers: each look costs apply a wake-up.
const LOOKS: u32 = 20;
/// Pause before something that may pass is tried again.
const RETRY: Duration = Duration::from_millis(500);
/// How often retention is checked while nothing is written.
const IDLE_TRIM: Duration = Duration::from_secs(2);
/// Steps of retention and of reading everything in one turn.
const STEPS_MAX: usize = 8;
/// How often a store is begun anew while a process runs; more often, and the disk is what is wrong.
const ASIDE_MAX: u32 = 3;

/// What the writer is made of.
pub(super) struct Parts {
    pub(super) feed: Arc<Feed>,
    pub(super) shared: Arc<Shared>,
    pub(super) published: Arc<Published>,
    pub(super) rt: Rt,
    pub(super) disk: Disk,
    /// `None`: in memory.
    pub(super) place: Option<Place>,
    pub(super) sizes: HistorySizes,
    /// Free space that is not history's to take.
    pub(super) reserve_bytes: u64,
}

/// See the module.
pub(super) struct Keeper {
    parts: Parts,
    book: Option<Book>,
    staged: VecDeque<Range>,
    staged_bytes: usize,
    /// Of the last range that is staged.
    last_bytes: usize,
    /// Since when something waits to be written.
    since: Option<Duration>,
    not_before: Duration,
    /// When retention is next checked.
    trim_at: Duration,
    set_aside: u32,
    /// The chain on the shelf was held against the one in state.
    is_checked: bool,
    is_off: bool,
    scrub: Scrub,
}

impl Keeper {
    /// One that has a book on this shelf already.
    #[cfg(test)]
    pub(super) fn over(parts: Parts, shelf: Arc<dyn super::kv::Shelf>) -> Shelved<Self> {
        Ok(Self { book: Some(Book::open(shelf)?), ..Self::new(parts) })
    }

    pub(super) fn new(parts: Parts) -> Self {
        Self {
            parts,
            book: None,
            staged: VecDeque::new(),
            staged_bytes: 0,
            last_bytes: 0,
            since: None,
            not_before: Duration::ZERO,
            trim_at: Duration::ZERO,
            set_aside: 0,
            is_checked: false,
            is_off: false,
            scrub: Scrub::begin(),
        }
    }

    /// Writes until the queue is closed, and what is left then. Blocks.
    pub(super) fn run(mut self) {
        loop {
            let limit = self.until_next();
            self.parts.feed.wait(limit);
            self.parts.feed.rest(self.parts.sizes.linger / LOOKS);
            if self.turn() {
                break;
            }
        }
        self.close();
    }

    /// The same as a task.
    pub(super) async fn run_in_place(mut self) {
        loop {
            self.parts.feed.waited().await;
            self.parts.rt.sleep(self.parts.sizes.linger).await;
            self.since = Some(Duration::ZERO);
            if self.turn() {
                break;
            }
        }
        self.close();
    }

    /// When there is something to do by itself.
    fn until_next(&self) -> Option<Duration> {
        let now = self.parts.rt.now();
        if self.is_off {
            return None;
        }
        if self.book.is_none() {
            return Some(self.not_before.saturating_sub(now));
        }
        let due = self.since.map(|since| (since + self.parts.sizes.linger).max(self.not_before));
        let scrub = (self.scrub != Scrub::Done && self.is_checked).then_some(now + RETRY);
        due.into_iter().chain(scrub).min().map(|at| at.saturating_sub(now))
    }

    /// One look at everything; true when it was the last.
    pub(super) fn turn(&mut self) -> bool {
        let closed = self.gather();
        if let Some(what) = self.parts.shared.take_damage() {
            self.damaged(&ShelfError::Broken(what));
        }
        let now = self.parts.rt.now();
        if self.is_off || (now < self.not_before && !closed) {
            return closed;
        }
        let done = self.open_if_needed().and_then(|()| self.work(now, closed));
        if let Err(error) = done {
            self.damaged(&error);
        }
        closed
    }

    /// Takes what waits, or as much of it as is written together.
    fn gather(&mut self) -> bool {
        let taken = self.parts.feed.take(BATCH_BYTES);
        let now = self.parts.rt.now();
        if !taken.batches.is_empty() {
            self.since.get_or_insert(now);
        }
        let versions = !self.parts.sizes.retention.versions.is_zero();
        for batch in taken.batches {
            let last = batch.last;
            if versions && !self.is_off {
                let full = self.staged_bytes > self.parts.sizes.queue_bytes;
                self.stage(if full { Range::missed(last) } else { batch });
            }
        }
        let reached = self.staged.back().map_or(0, |range| range.last);
        if versions && !self.is_off && taken.seen > reached && self.is_left_out(taken.seen) {
            self.stage(Range::missed(taken.seen));
        }
        taken.closed
    }

    /// Whether an entry was applied and never came here.
    fn is_left_out(&self, seen: u64) -> bool {
        self.book.as_ref().is_some_and(|book| seen > book.progress.through)
    }

    fn stage(&mut self, range: Range) {
        let bytes = range.bytes();
        self.staged_bytes += bytes;
        match self.staged.back_mut() {
            Some(last)
                if last.last + 1 == range.first
                    && range.first <= range.last
                    && last.versions.len() < RANGE_VERSIONS_MAX
                    && self.last_bytes + bytes <= RANGE_BYTES =>
            {
                self.last_bytes += bytes;
                last.last = range.last;
                last.moments.extend(range.moments);
                last.versions.extend(range.versions);
            }
            _ => {
                self.last_bytes = bytes;
                self.staged.push_back(range);
            }
        }
    }

    /// The oldest of what is staged, as much as is written together.
    fn next_ranges(&mut self) -> Vec<Range> {
        let (mut ranges, mut bytes) = (vec![], 0);
        while bytes < RANGE_BYTES
            && let Some(range) = self.staged.pop_front()
        {
            bytes += range.bytes();
            ranges.push(range);
        }
        self.staged_bytes = self.staged_bytes.saturating_sub(bytes);
        ranges
    }

    fn open_if_needed(&mut self) -> Shelved<()> {
        if self.book.is_some() {
            return Ok(());
        }
        let opened = match &self.parts.place {
            Some(place) => place.open()?,
            None => Opened::Book(Book::open(Arc::new(MemShelf::default()))?),
        };
        match opened {
            Opened::Newer(why) => self.turn_off(why),
            Opened::Book(mut book) => {
                if let Some(Ok(disk)) =
                    self.parts.place.as_ref().map(|place| rustix::fs::statvfs(place.dir()))
                {
                    book.bytes_max =
                        super::sizes::limits(disk.f_blocks.saturating_mul(disk.f_frsize));
                }
                let progress = &book.progress;
                let (audit, events) = (progress.audit_last, progress.event_last);
                tracing::info!(audit, events, through = progress.through, "history opened");
                if let Some(place) = &self.parts.place
                    && let Some(aside) = place.aside().last()
                {
                    self.parts.shared.find(
                        "aside",
                        format!(
                            "a history store was moved to {} because it was corrupt or did not match this \
                             replica; check the log from that time, and remove the directory when you no longer \
                             need it",
                            aside.display()
                        ),
                    );
                }
                self.is_checked = false;
                self.scrub = Scrub::begin();
                self.book = Some(book);
            }
        }
        Ok(())
    }

    fn work(&mut self, now: Duration, closed: bool) -> Shelved<()> {
        let view = self.parts.published.view();
        if !self.check_chain(&view)? {
            // State has yet to apply what history knows already.
            self.not_before = now + RETRY;
            return Ok(());
        }
        let is_due = self.since.is_none_or(|since| now >= since + self.parts.sizes.linger);
        if closed || is_due || self.staged_bytes >= BATCH_BYTES {
            self.check_room()?;
            self.write(&view)?;
            self.since = None;
        }
        if closed {
            return self.book.as_mut().map_or(Ok(()), Book::catch_up);
        }
        self.fill()?;
        if now >= self.trim_at || self.scrub != Scrub::Done {
            self.trim_at = now + IDLE_TRIM;
            self.look_after(&view)?;
        }
        Ok(())
    }

    /// Writes what has come from a peer.
    fn fill(&mut self) -> Shelved<()> {
        let Some((run, answer)) = lock(&self.parts.shared.offer).take() else { return Ok(()) };
        self.check_room()?;
        let Some(book) = &mut self.book else { return Ok(()) };
        let filled = book.fill(run)?;
        self.publish();
        // Who has given up waiting sees at its next look what is still lacking.
        let _ = answer.send(filled);
        Ok(())
    }

    /// Holds the end of the chain that is kept against the one in state, as soon as state has got there.
    fn check_chain(&mut self, view: &View) -> Shelved<bool> {
        let Some(book) = &self.book else { return Ok(false) };
        if self.is_checked {
            return Ok(true);
        }
        let last = book.progress.audit_last;
        if last > view.last_audit() || book.progress.event_last > view.last_event() {
            return Ok(false);
        }
        if let Some(record) = view.audit(last).next().filter(|record| record.seq == last)
            && record.hash != book.progress.audit_hash
        {
            let what = format!("audit record {last} differs from the one in the cluster state");
            return Err(ShelfError::Broken(what));
        }
        self.is_checked = true;
        self.publish();
        Ok(true)
    }

    fn check_room(&self) -> Shelved<()> {
        let Some(place) = &self.parts.place else { return Ok(()) };
        let free = self.parts.disk.files.free_bytes(&place.dir()).unwrap_or(u64::MAX);
        if free < self.parts.reserve_bytes.saturating_mul(2) {
            return Err(ShelfError::Full);
        }
        Ok(())
    }

    /// Writes everything that waits.
    fn write(&mut self, view: &View) -> Shelved<()> {
        if let Some(book) = self.book.as_mut().filter(|book| !book.has_blocks)
            && view.format() >= blocks::FORMAT
        {
            self.parts.place.as_ref().map_or(Ok(()), Place::allow_blocks)?;
            book.has_blocks = true;
        }
        loop {
            let Some(book) = &self.book else { return Ok(()) };
            let (audit, event) = (book.progress.audit_last + 1, book.progress.event_last + 1);
            let events = view.events(event).take(BATCH_MAX);
            let more = More {
                audit: view.audit(audit).take(BATCH_MAX).cloned().collect(),
                events: events.map(|(seq, event)| (seq, event.clone())).collect(),
                ranges: self.next_ranges(),
            };
            if more.is_empty() {
                return Ok(());
            }
            let Some(book) = &mut self.book else { return Ok(()) };
            if let Err(error) = book.append(&more) {
                // They are nowhere else. What is staged meanwhile is bounded, and so this is.
                self.staged_bytes += more.ranges.iter().map(Range::bytes).sum::<usize>();
                more.ranges.into_iter().rev().for_each(|range| self.staged.push_front(range));
                return Err(error);
            }
            if !book.is_ahead {
                self.parts.place.as_ref().map_or(Ok(()), |place| place.note(&book.progress))?;
                self.trim_at = Duration::ZERO;
            }
            self.parts.shared.lost("full");
            self.publish();
        }
    }

    /// What is done in steps: retention, and reading everything once.
    fn look_after(&mut self, view: &View) -> Shelved<()> {
        // A leader whose clock is ahead must not make the other replicas delete their history.
        let now_ms = view.clock().wall_ms.min(self.parts.rt.wall_ms() + wall_clock::TOLERANCE_MS);
        // `doctor` reports a correction that cannot be read.
        let correction = wall_clock::last_correction(view).ok().flatten();
        for _ in 0..STEPS_MAX {
            let Some(book) = &mut self.book else { return Ok(()) };
            book.corrected_ms = correction.map(|last| last.to_ms);
            let _trimming = lock(&self.parts.shared.trimming);
            if !book.trim(now_ms, &self.parts.sizes.retention)? {
                break;
            }
            self.trim_at = Duration::ZERO;
            self.publish();
        }
        for _ in 0..STEPS_MAX {
            let Some(book) = &self.book else { return Ok(()) };
            if self.scrub == Scrub::Done {
                break;
            }
            let reader = Reader { shelf: book.shelf.clone(), progress: book.progress.clone() };
            self.scrub = self.scrub.step(&reader)?;
        }
        Ok(())
    }

    /// Tells readers and reporters how far it reaches.
    fn publish(&self) {
        if let Some(book) = &self.book {
            let (shelf, progress) = (book.shelf.clone(), book.progress.clone());
            self.parts.shared.publish(Reader { shelf, progress });
        }
    }

    fn turn_off(&mut self, why: String) {
        tracing::warn!(why, "history is not being recorded");
        self.parts.shared.find("off", why);
        self.parts.shared.withdraw();
        self.book = None;
        self.staged.clear();
        self.staged_bytes = 0;
        self.is_off = true;
    }

    /// Something went wrong: wait, or begin anew, or give up. Never more than that.
    fn damaged(&mut self, error: &ShelfError) {
        self.not_before = self.parts.rt.now() + RETRY;
        if error.is_passing() {
            self.parts.shared.find("full", format!("history is stalled: {error}"));
            return;
        }
        tracing::error!(error = %error, "history is corrupt");
        self.parts.shared.withdraw();
        self.parts.shared.lose();
        self.book = None;
        self.set_aside += 1;
        let Some(place) = &self.parts.place else {
            return self.turn_off(format!("in-memory history is corrupt: {error}"));
        };
        if self.set_aside > ASIDE_MAX {
            return self.turn_off(format!("history was corrupted repeatedly; last error: {error}"));
        }
        match place.set_aside() {
            Ok(to) => {
                tracing::warn!(aside = %to.display(), "history was moved aside and restarted");
                self.not_before = Duration::ZERO;
                self.since = Some(Duration::ZERO);
                self.parts.feed.wake();
            }
            Err(failed) if failed.is_passing() => self.set_aside -= 1,
            Err(failed) => {
                self.turn_off(format!(
                    "history is corrupt ({error}) and cannot be reset: {failed}"
                ));
            }
        }
    }

    fn close(self) {
        self.parts.shared.withdraw();
        drop(self.book);
    }
}
