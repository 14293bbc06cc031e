//! The history archive in one key-value store: opened and checked, appended to in batches, trimmed by age and size.
//!
//! # Invariants
//! - `HIST-3` Numbers are dense: a record that is not there is in a known gap, or the store is damaged.
//! - `HIST-4` An audit record follows, by its hash, the one before it; what is written was checked against that.
//! - `HIST-5` What a batch writes, and how far it reaches, is written together and synced before it is reported. A batch
//!   of entries that changed nothing is not written: the next one covers it, or the log does after a crash.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use palisade_state::{Clock, audit::AuditRecord, change::Replaced, outbox::Event};
use prost::Message;

use super::{
    blocks, gaps,
    keys::{self, Numbered},
    kv::{self, Changes, Shelf, ShelfError, Shelved},
    rows::{Part, Progress, Sheet, StoredEvent, StoredVersion, open, seal},
};

/// Versions on one sheet.
const SHEET_MAX: usize = 500;
/// Rows that one step of retention looks at in each part.
const TRIM_MAX: usize = 500;
/// Sheets that one step of retention removes.
const TRIM_SHEETS_MAX: usize = 4;

/// How long things are kept, on the leader's wall clock as it is in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// Audit records.
    pub audit: Duration,
    /// Events.
    pub events: Duration,
    /// Versions that records had, from when they were replaced; zero: none are kept.
    pub versions: Duration,
}

impl Default for Retention {
    fn default() -> Self {
        let days = |days: u64| Duration::from_secs(days * 24 * 60 * 60);
        Self { audit: days(400), events: days(30), versions: days(7) }
    }
}

/// The beginning of what is younger than `kept`.
pub(super) fn horizon(now_ms: u64, kept: Duration) -> u64 {
    now_ms.saturating_sub(u64::try_from(kept.as_millis()).unwrap_or(u64::MAX))
}

/// A version that has ended, before it is written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ended {
    pub(super) row: Replaced,
    pub(super) ended_rev: u64,
    pub(super) ended_ms: u64,
}

impl Ended {
    pub(super) fn bytes(&self) -> usize {
        self.row.key.len() + self.row.record.value().len() + 96
    }

    fn stored(&self) -> StoredVersion {
        let Replaced { key, record, .. } = &self.row;
        let stamp = record.stamp();
        StoredVersion {
            value: record.value().to_vec(),
            created_rev: stamp.created_rev,
            version: stamp.version,
            ended_rev: self.ended_rev,
            ended_ms: self.ended_ms,
            key: key.to_vec(),
            modified_rev: stamp.modified_rev,
        }
    }

    /// Its row in a history without blocks.
    fn single(&self) -> kv::Pair {
        let stored = self.stored();
        let key = keys::version(&self.row.table, &stored.key, stored.modified_rev);
        (key, seal(&StoredVersion { key: vec![], modified_rev: 0, ..stored }))
    }
}

/// What one range of the log did to the rows.
#[derive(Clone, Debug, Default)]
pub(super) struct Range {
    /// The first and the last log entry.
    pub(super) first: u64,
    pub(super) last: u64,
    /// The cluster's clock after each entry that may have changed rows, and at the end.
    pub(super) moments: Vec<Moment>,
    pub(super) versions: Vec<Ended>,
}

/// What the cluster's clock was at a revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moment {
    /// The last log entry that was applied by then, as far as it changed rows.
    pub revision: u64,
    /// The clock.
    pub clock: Clock,
}

impl Moment {
    /// Its row: under the wall clock, the revision and the logical time.
    fn row(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        let value = [self.revision.to_be_bytes(), self.clock.now_ms.to_be_bytes()].concat();
        (Numbered::Time.key(self.clock.wall_ms), Some(value))
    }

    /// From its row; `None` for one of a release that kept no logical time.
    pub(super) fn read(key: &[u8], value: &[u8]) -> Option<Self> {
        let (revision, now_ms) = value.split_at_checked(8)?;
        let number = |bytes: &[u8]| bytes.try_into().ok().map(u64::from_be_bytes);
        let clock = Clock { now_ms: number(now_ms)?, wall_ms: keys::number_of(key)? };
        Some(Self { revision: number(revision)?, clock })
    }
}

impl Range {
    /// One that begins behind its end: everything up to there that has not come is missing.
    pub(super) fn missed(last: u64) -> Self {
        Self { first: last + 1, last, ..Self::default() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.versions.iter().map(Ended::bytes).sum::<usize>() + 32 * self.moments.len()
    }
}

/// One batch.
#[derive(Debug, Default)]
pub(super) struct More {
    pub(super) audit: Vec<AuditRecord>,
    pub(super) events: Vec<(u64, Event)>,
    pub(super) ranges: Vec<Range>,
}

impl More {
    pub(super) fn is_empty(&self) -> bool {
        self.audit.is_empty() && self.events.is_empty() && self.ranges.is_empty()
    }
}

/// See the module.
pub(super) struct Book {
    pub(super) shelf: Arc<dyn Shelf>,
    pub(super) progress: Progress,
    /// The time to which the cluster's clock was last set back.
    pub(super) corrected_ms: Option<u64>,
    /// By [`Part`].
    pub(super) bytes_max: [u64; 3],
    /// Whether new events and versions are written in blocks.
    pub(super) has_blocks: bool,
    /// Whether `progress` covers more log entries than the stored one.
    pub(super) is_ahead: bool,
}

fn broken(what: String) -> ShelfError {
    ShelfError::Broken(what)
}

pub(super) fn read_audit(seq: u64, sealed: &[u8]) -> Shelved<AuditRecord> {
    let record: AuditRecord = open(sealed, &format!("audit record {seq}"))?;
    if record.seq != seq || !record.is_sound() {
        return Err(broken(format!("audit record {seq} does not match its hash")));
    }
    Ok(record)
}

/// Puts what is added behind what is there, or says what is between.
fn follow(progress: &mut Progress, part: Part, number: u64) -> Shelved<bool> {
    let (first, last) = match part {
        Part::Audit => (&mut progress.audit_first, &mut progress.audit_last),
        Part::Events => (&mut progress.event_first, &mut progress.event_last),
        Part::Versions => return Ok(true),
    };
    if *last == 0 {
        *first = number;
        *last = number;
        return Ok(false);
    }
    let expected = *last + 1;
    if number < expected {
        return Err(broken(format!("entry {number} of the {part} came after {}", expected - 1)));
    }
    *last = number;
    if number > expected {
        tracing::warn!(part = %part, from = expected, to = number - 1, "history has a gap");
        gaps::add(&mut progress.gaps, part, expected, number - 1);
    }
    Ok(number == expected)
}

fn add_audit(progress: &mut Progress, record: &AuditRecord, changes: &mut Changes) -> Shelved<()> {
    let seq = record.seq;
    let adjoins = follow(progress, Part::Audit, seq)?;
    if adjoins && record.prev_hash != progress.audit_hash {
        return Err(broken(format!("audit record {seq} does not follow the last stored record")));
    }
    if !record.is_sound() {
        return Err(broken(format!("audit record {seq} does not match its hash")));
    }
    progress.audit_hash.clone_from(&record.hash);
    changes.push((Numbered::Audit.key(seq), Some(seal(record))));
    Ok(())
}

fn add_events(events: &[(u64, Event)], has_blocks: bool, changes: &mut Changes) {
    for run in events.chunk_by(|before, next| before.0 + 1 == next.0) {
        let rows = run.iter().map(|(seq, event)| (*seq, seal(&StoredEvent::from(event))));
        let values = if has_blocks { blocks::pack(rows) } else { rows.collect() };
        changes
            .extend(values.into_iter().map(|(seq, value)| (Numbered::Event.key(seq), Some(value))));
    }
}

/// The versions of one sheet in blocks, table by table.
fn blocks_of(versions: &[&Ended], sheet: u64) -> Vec<kv::Pair> {
    let mut versions = versions.to_vec();
    versions.sort_by_key(|ended| &ended.row.table);
    let mut pairs = vec![];
    for of_table in versions.chunk_by(|a, b| a.row.table == b.row.table) {
        let rows = of_table.iter().map(|ended| (ended.ended_rev, ended.stored().encode_to_vec()));
        for (number, (ended_rev, block)) in (0..).zip(blocks::pack(rows)) {
            pairs.push((keys::block(&of_table[0].row.table, ended_rev, sheet, number), block));
        }
    }
    pairs
}

fn add_range(progress: &mut Progress, range: &Range, has_blocks: bool, changes: &mut Changes) {
    if range.last <= progress.through {
        return;
    }
    if progress.through == 0 {
        progress.versions_from = range.first.saturating_sub(1);
        progress.sheet_first = 1;
    } else if range.first > progress.through + 1 {
        let (from, to) = (progress.through + 1, range.first - 1);
        tracing::warn!(part = %Part::Versions, from, to, "history has a gap");
        gaps::add(&mut progress.gaps, Part::Versions, from, to);
    }
    let known = progress.through;
    let fresh: Vec<&Ended> =
        range.versions.iter().filter(|version| version.ended_rev > known).collect();
    for sheet in fresh.chunks(SHEET_MAX) {
        progress.sheet_last += 1;
        let pairs = match has_blocks {
            true => blocks_of(sheet, progress.sheet_last),
            false => sheet.iter().map(|ended| ended.single()).collect(),
        };
        let keys = pairs.iter().map(|(key, _)| key.clone()).collect();
        changes.extend(pairs.into_iter().map(|(key, value)| (key, Some(value))));
        let sheet = Sheet {
            through: sheet.last().map_or(range.last, |last| last.ended_rev),
            ended_ms: sheet.last().map_or(0, |last| last.ended_ms),
            versions: keys,
        };
        changes.push((Numbered::Sheet.key(progress.sheet_last), Some(seal(&sheet))));
    }
    progress.through = range.last;
}

impl Book {
    /// Opens what is on a shelf and checks its edges.
    pub(super) fn open(shelf: Arc<dyn Shelf>) -> Shelved<Self> {
        let progress = match shelf.get(keys::PROGRESS)? {
            Some(sealed) => open(&sealed, "the progress record")?,
            None => {
                let first = shelf.scan(&[0], &[0xff], 1)?;
                if !first.is_empty() {
                    return Err(broken("the progress record is missing".to_owned()));
                }
                Progress::default()
            }
        };
        let mut book = Self {
            shelf,
            progress,
            corrected_ms: None,
            bytes_max: [u64::MAX; 3],
            has_blocks: false,
            is_ahead: false,
        };
        book.check_edges()?;
        if book.progress.bytes.is_empty() {
            book.progress.bytes = super::sizes::count(&*book.shelf)?;
        }
        Ok(book)
    }

    fn check_edges(&self) -> Shelved<()> {
        let Progress { audit_first, audit_last, event_first, event_last, .. } = self.progress;
        let Progress { sheet_first, sheet_last, .. } = self.progress;
        self.check_ends(Numbered::Audit, audit_first, audit_last)?;
        self.check_ends(Numbered::Event, event_first, event_last)?;
        self.check_ends(Numbered::Sheet, sheet_first, sheet_last)?;
        if audit_first > audit_last || audit_last == 0 {
            return Ok(());
        }
        let (from, to) = Numbered::Audit.from(audit_last);
        let last = self.shelf.last(&from, &to)?;
        let last = last.ok_or_else(|| broken(format!("audit record {audit_last} is missing")))?;
        if read_audit(audit_last, &last.1)?.hash != self.progress.audit_hash {
            return Err(broken(format!(
                "audit record {audit_last} differs from the one that was stored"
            )));
        }
        Ok(())
    }

    /// The first and the last one must be there, and nothing outside of them.
    fn check_ends(&self, kind: Numbered, first: u64, last: u64) -> Shelved<()> {
        let (from, to) = kind.all();
        let found_first = blocks::around(&*self.shelf, kind, 0)?.first().map(|(number, _)| *number);
        let found_last = self.shelf.last(&from, &to)?.and_then(|(key, _)| keys::number_of(&key));
        let is_empty = last == 0 || first > last;
        let expected = if is_empty { (None, None) } else { (Some(first), Some(last)) };
        if (found_first, found_last) == expected {
            return Ok(());
        }
        Err(broken(format!(
            "its {kind:?} rows should span {:?} to {:?} but span {found_first:?} to {found_last:?}",
            expected.0, expected.1
        )))
    }

    /// Writes a batch durably. After an error nothing of it counts.
    pub(super) fn append(&mut self, more: &More) -> Shelved<()> {
        let mut progress = self.progress.clone();
        let mut changes = Changes::new();
        for record in &more.audit {
            add_audit(&mut progress, record, &mut changes)?;
        }
        for (seq, _) in &more.events {
            follow(&mut progress, Part::Events, *seq)?;
        }
        add_events(&more.events, self.has_blocks, &mut changes);
        for range in &more.ranges {
            add_range(&mut progress, range, self.has_blocks, &mut changes);
        }
        self.add_moments(&more.ranges, &mut changes)?;
        let through = self.progress.through;
        if changes.is_empty() && self.progress == (Progress { through, ..progress.clone() }) {
            self.is_ahead |= progress.through > through;
            self.progress = progress;
            return Ok(());
        }
        self.commit(progress, changes)
    }

    /// Times and revisions must rise together. So after the clock was set back, the moments that are later than the
    /// new time are removed, and their revisions count as made at that time.
    fn add_moments(&self, ranges: &[Range], changes: &mut Changes) -> Shelved<()> {
        let moments = ranges.iter().flat_map(|range| &range.moments);
        let mut kept: Vec<&Moment> = vec![];
        for moment in moments.filter(|moment| moment.revision > self.progress.through) {
            kept.truncate(kept.partition_point(|one| one.clock.wall_ms < moment.clock.wall_ms));
            kept.push(moment);
        }
        let Some(first) = kept.first() else { return Ok(()) };
        let (from, to) = Numbered::Time.from(first.clock.wall_ms.saturating_add(1));
        let later = self.shelf.scan(&from, &to, usize::MAX)?;
        changes.extend(later.into_iter().map(|(key, _)| (key, None)));
        changes.extend(kept.into_iter().map(Moment::row));
        Ok(())
    }

    pub(super) fn commit(&mut self, progress: Progress, changes: Changes) -> Shelved<()> {
        if changes.is_empty() && progress == self.progress {
            return Ok(());
        }
        self.store(progress, changes)
    }

    /// Stores how far history reaches, if only memory has that.
    pub(super) fn catch_up(&mut self) -> Shelved<()> {
        if self.is_ahead { self.store(self.progress.clone(), Changes::new()) } else { Ok(()) }
    }

    fn store(&mut self, mut progress: Progress, mut changes: Changes) -> Shelved<()> {
        self.account(&mut progress, &changes)?;
        changes.push((keys::PROGRESS.to_vec(), Some(seal(&progress))));
        self.shelf.write(changes)?;
        self.shelf.sync()?;
        (self.progress, self.is_ahead) = (progress, false);
        Ok(())
    }

    /// Removes one step of what is too old or too large; whether there may be more.
    pub(super) fn trim(&mut self, now_ms: u64, retention: &Retention) -> Shelved<bool> {
        let mut progress = self.progress.clone();
        let mut changes = Changes::new();
        let (first, last) = (&mut progress.audit_first, progress.audit_last);
        // A time in the future is from before the last correction. It must not hold up the records after it.
        let dated = |at_ms: u64| self.corrected_ms.filter(|_| at_ms > now_ms).unwrap_or(at_ms);
        let audit = horizon(now_ms, retention.audit);
        self.trim_numbered(Numbered::Audit, first, last, &mut changes, |seq, sealed| {
            Ok(dated(read_audit(seq, sealed)?.at_ms) < audit || self.exceeds(Part::Audit, 100))
        })?;
        let (first, last) = (&mut progress.event_first, progress.event_last);
        let events = horizon(now_ms, retention.events);
        self.trim_numbered(Numbered::Event, first, last, &mut changes, |seq, sealed| {
            let event: StoredEvent = open(sealed, &format!("event {seq}"))?;
            Ok(dated(event.at_ms) < events || self.exceeds(Part::Events, 100))
        })?;
        let versions = horizon(now_ms, retention.versions);
        self.trim_versions(versions, dated, &mut progress, &mut changes)?;
        self.skip_gaps(&mut progress);
        let is_more = !changes.is_empty();
        self.commit(progress, changes)?;
        Ok(is_more)
    }

    /// Removes what is old from `first` on; the last one stays, for what comes next to follow. A block is as old as its
    /// last row.
    fn trim_numbered(
        &self,
        kind: Numbered,
        first: &mut u64,
        last: u64,
        changes: &mut Changes,
        is_old: impl Fn(u64, &[u8]) -> Shelved<bool>,
    ) -> Shelved<()> {
        let until = first.saturating_add(TRIM_MAX as u64);
        for pair in kv::span(&*self.shelf, kind.from(*first)) {
            let (key, value) = pair?;
            let Some((seq, sealed)) = blocks::expand(kind, &key, value)?.pop() else { break };
            if *first >= until || seq >= last || !is_old(seq, &sealed)? {
                break;
            }
            *first = seq + 1;
            changes.push((key, None));
        }
        Ok(())
    }

    fn trim_versions(
        &self,
        horizon: u64,
        dated: impl Fn(u64) -> u64,
        progress: &mut Progress,
        changes: &mut Changes,
    ) -> Shelved<()> {
        let ((from, to), mut until_ms) = (Numbered::Sheet.from(progress.sheet_first), horizon);
        for (key, sealed) in self.shelf.scan(&from, &to, TRIM_SHEETS_MAX)? {
            let number = keys::number_of(&key).unwrap_or_default();
            let sheet: Sheet = open(&sealed, &format!("change set {number}"))?;
            if dated(sheet.ended_ms) >= horizon && !self.exceeds(Part::Versions, 100) {
                break;
            }
            until_ms = until_ms.max(dated(sheet.ended_ms));
            progress.sheet_first = number + 1;
            progress.versions_from = progress.versions_from.max(sheet.through);
            changes.extend(sheet.versions.into_iter().map(|key| (key, None)));
            changes.push((key, None));
        }
        let (from, _) = Numbered::Time.all();
        let until = Numbered::Time.key(until_ms);
        for (key, _) in self.shelf.scan(&from, &until, TRIM_MAX)? {
            changes.push((key, None));
        }
        Ok(())
    }

    /// The first one that is kept is one that is there.
    fn skip_gaps(&self, progress: &mut Progress) {
        let mut firsts = BTreeMap::from([
            (Part::Audit, progress.audit_first),
            (Part::Events, progress.event_first),
        ]);
        for (part, first) in &mut firsts {
            while let Some(gap) = gaps::within(&progress.gaps, *part, *first, *first).next() {
                *first = gap.to + 1;
            }
        }
        progress.audit_first = firsts.get(&Part::Audit).copied().unwrap_or_default();
        progress.event_first = firsts.get(&Part::Events).copied().unwrap_or_default();
        gaps::forget(&mut progress.gaps, Part::Audit, progress.audit_first);
        gaps::forget(&mut progress.gaps, Part::Events, progress.event_first);
        gaps::forget(&mut progress.gaps, Part::Versions, progress.versions_from);
    }
}
