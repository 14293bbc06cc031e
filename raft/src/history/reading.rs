//! Reads history, and verifies sequence numbers, hashes and checksums as it reads.

use std::{collections::BTreeMap, sync::Arc};

use palisade_state::{Record, Stamp, View, audit::AuditRecord, outbox::Event};

use super::{
    archive::{Moment, read_audit},
    blocks::{self, NumberedRow},
    gaps,
    keys::{self, Numbered},
    kv::{self, Shelf, ShelfError, Shelved},
    rows::{Gap, Part, Progress, StoredEvent, StoredVersion, decode, open},
};

/// The maximum number of rows that one read returns.
const PAGE_MAX: usize = 1000;

/// A page of items that have sequence numbers.
#[derive(Clone, Debug, PartialEq)]
pub struct Page<T> {
    /// The stored items, in order.
    pub items: Vec<T>,
    /// Where the next page starts. `None` on the last page.
    pub next: Option<u64>,
    /// The known gaps in this page's range.
    pub gaps: Vec<Gap>,
}

/// A version that a record had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Past {
    /// Its stamp; `modified_rev` is where it began.
    pub stamp: Stamp,
    /// Its bytes.
    pub value: Vec<u8>,
    /// The revision that replaced or deleted it.
    pub ended_rev: u64,
    /// The leader's wall clock at that revision, in Unix milliseconds.
    pub ended_ms: u64,
}

/// The versions of one record that history still has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versions {
    /// Oldest first. The current version is in the state and is not included.
    pub versions: Vec<Past>,
    /// Every version replaced from this revision onward is included, except in the gaps.
    pub from_revision: u64,
    /// What is known to be missing.
    pub gaps: Vec<Gap>,
}

/// A row as it was.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldRow {
    /// Its key.
    pub key: Vec<u8>,
    /// Its stamp then.
    pub stamp: Stamp,
    /// Its bytes.
    pub value: Vec<u8>,
}

/// Rows of a table.
#[derive(Clone, Debug, Default)]
pub struct RangeOf<'a> {
    /// The table.
    pub table: &'a str,
    /// The first key.
    pub start: &'a [u8],
    /// The exclusive end of the range. `None` reads to the end of the table.
    pub end: Option<&'a [u8]>,
    /// The maximum number of rows to return.
    pub limit: usize,
}

/// The store, with a snapshot of its progress record.
#[derive(Clone)]
pub(super) struct Reader {
    pub(super) shelf: Arc<dyn Shelf>,
    pub(super) progress: Progress,
}

/// Checks that sequence numbers have no unexplained gaps.
struct Dense<'a> {
    gaps: &'a [Gap],
    part: Part,
    next: u64,
}

impl Dense<'_> {
    /// Returns whether `number` directly follows the previous one. An unknown gap is an error.
    fn take(&mut self, number: u64) -> Shelved<bool> {
        let expected = self.next;
        self.next = number.saturating_add(1);
        if number == expected {
            return Ok(true);
        }
        if number > expected && gaps::cover(self.gaps, self.part, expected, number - 1) {
            return Ok(false);
        }
        let part = self.part;
        Err(ShelfError::Broken(format!("entry {expected} of the {part} is missing")))
    }
}

impl Reader {
    fn page(
        &self,
        kind: Numbered,
        from: u64,
        last: u64,
        limit: usize,
    ) -> Shelved<Vec<NumberedRow>> {
        blocks::range(&*self.shelf, kind, (from, last), limit.clamp(1, PAGE_MAX))
    }

    fn next_page(from: u64, last: u64) -> Option<u64> {
        (from <= last && last > 0).then_some(from)
    }

    /// The first number at or after `from` that is not in a known gap.
    fn begin(&self, part: Part, from: u64, first: u64) -> u64 {
        let mut at = from.max(first);
        while let Some(gap) = gaps::within(&self.progress.gaps, part, at, at).next() {
            at = gap.to.saturating_add(1);
        }
        at
    }

    pub(super) fn gaps(&self, part: Part, from: u64, to: u64) -> Vec<Gap> {
        gaps::within(&self.progress.gaps, part, from, to).copied().collect()
    }

    /// Audit records from a number on.
    pub(super) fn audit(&self, from: u64, limit: usize) -> Shelved<Page<AuditRecord>> {
        let Progress { audit_first, audit_last, gaps, .. } = &self.progress;
        let begin = self.begin(Part::Audit, from, *audit_first);
        let mut dense = Dense { gaps, part: Part::Audit, next: begin };
        let mut items: Vec<AuditRecord> = vec![];
        for (seq, sealed) in self.page(Numbered::Audit, begin, *audit_last, limit)? {
            let record = read_audit(seq, &sealed)?;
            let adjoins = dense.take(seq)?;
            if let Some(before) = items.last().filter(|_| adjoins)
                && before.hash != record.prev_hash
            {
                let what = format!("audit record {seq} does not follow the previous record");
                return Err(ShelfError::Broken(what));
            }
            items.push(record);
        }
        self.check_reached(&dense, items.is_empty(), *audit_last)?;
        let next = Self::next_page(dense.next, *audit_last);
        let gaps = self.gaps(Part::Audit, from, dense.next.saturating_sub(1));
        Ok(Page { items, next, gaps })
    }

    /// Events from a number on.
    pub(super) fn events(&self, from: u64, limit: usize) -> Shelved<Page<(u64, Event)>> {
        let Progress { event_first, event_last, gaps, .. } = &self.progress;
        let begin = self.begin(Part::Events, from, *event_first);
        let mut dense = Dense { gaps, part: Part::Events, next: begin };
        let mut items = vec![];
        for (seq, sealed) in self.page(Numbered::Event, begin, *event_last, limit)? {
            let event: StoredEvent = open(&sealed, &format!("event {seq}"))?;
            dense.take(seq)?;
            items.push((seq, event.into()));
        }
        self.check_reached(&dense, items.is_empty(), *event_last)?;
        let next = Self::next_page(dense.next, *event_last);
        let gaps = self.gaps(Part::Events, from, dense.next.saturating_sub(1));
        Ok(Page { items, next, gaps })
    }

    /// Fails if a page is empty although more rows should exist.
    fn check_reached(&self, dense: &Dense<'_>, is_empty: bool, last: u64) -> Shelved<()> {
        if !is_empty || dense.next > last || last == 0 {
            return Ok(());
        }
        let (next, part) = (dense.next, dense.part);
        Err(ShelfError::Broken(format!("entry {next} of the {part} is missing")))
    }

    /// Visits the versions in a range of a table that ended after `revision`. Those of one row come oldest first.
    fn visit(
        &self,
        &RangeOf { table, start, end, .. }: &RangeOf<'_>,
        revision: u64,
        mut visit: impl FnMut(Vec<u8>, Past),
    ) -> Shelved<()> {
        const WHAT: &str = "a version of a record";
        let mut take = |stored: StoredVersion| {
            let StoredVersion {
                value,
                created_rev,
                version,
                ended_rev,
                ended_ms,
                key,
                modified_rev,
            } = stored;
            let is_within = key.as_slice() >= start && end.is_none_or(|end| key.as_slice() < end);
            if is_within && ended_rev > revision {
                let stamp = Stamp { created_rev, modified_rev, version };
                visit(key, Past { stamp, value, ended_rev, ended_ms });
            }
        };
        for pair in kv::span(&*self.shelf, keys::versions_in(table, start, end)) {
            let (key, sealed) = pair?;
            let (key, modified_rev) = keys::split_version(&key)
                .ok_or_else(|| ShelfError::Broken("the key of a version is corrupt".to_owned()))?;
            take(StoredVersion { key, modified_rev, ..open(&sealed, WHAT)? });
        }
        for pair in kv::span(&*self.shelf, keys::blocks_after(table, revision)) {
            for row in blocks::unpack(&pair?.1, "a block of versions")? {
                take(decode(&row, WHAT)?);
            }
        }
        Ok(())
    }

    /// The versions that one record had.
    pub(super) fn versions(&self, table: &str, key: &[u8]) -> Shelved<Versions> {
        let (mut versions, end) = (vec![], [key, &[0]].concat());
        let range = RangeOf { table, start: key, end: Some(&end), limit: 0 };
        self.visit(&range, 0, |_, past| versions.push(past))?;
        let from_revision = self.progress.versions_from;
        let gaps = self.gaps(Part::Versions, from_revision, u64::MAX);
        Ok(Versions { versions, from_revision, gaps })
    }

    /// The rows of a table as they were at `revision`. `view` must be at or after that revision.
    pub(super) fn at(
        &self,
        range: &RangeOf<'_>,
        revision: u64,
        view: &View,
    ) -> Shelved<Vec<OldRow>> {
        let mut rows = BTreeMap::new();
        let RangeOf { table, start, end, limit } = *range;
        for (key, record) in view.rows(table, start, end) {
            if record.stamp().modified_rev <= revision {
                rows.insert(key.to_vec(), old_row(key, record));
            }
        }
        for row in self.ended_in(range, revision)? {
            rows.insert(row.key.clone(), row);
        }
        Ok(rows.into_values().take(limit.max(1)).collect())
    }

    /// The first reason, if any, why the state at `revision` cannot be reconstructed from `view`.
    pub(super) fn unknown_at(&self, revision: u64, view: &View) -> Option<Unknown> {
        let Progress { versions_from, through, .. } = self.progress;
        // Before the first write, the start of history is unknown too.
        if through == 0 || (through < view.revision() && revision >= versions_from) {
            return Some(Unknown::Behind);
        }
        if revision < versions_from {
            return Some(Unknown::TooOld { from: versions_from });
        }
        let gap = gaps::within(&self.progress.gaps, Part::Versions, revision + 1, view.revision());
        gap.copied().next().map(Unknown::Gap)
    }

    /// The versions of a table's rows that were current at `revision` and have since been replaced or deleted.
    pub(super) fn ended(&self, table: &str, revision: u64) -> Shelved<Vec<OldRow>> {
        self.ended_in(&RangeOf { table, ..RangeOf::default() }, revision)
    }

    fn ended_in(&self, range: &RangeOf<'_>, revision: u64) -> Shelved<Vec<OldRow>> {
        let mut rows = vec![];
        self.visit(range, revision, |key, Past { stamp, value, .. }| {
            if stamp.modified_rev <= revision {
                rows.push(OldRow { key, stamp, value });
            }
        })?;
        rows.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(rows)
    }

    /// The versions of a table's rows that match `is_wanted`, sorted by key and then by age.
    pub(super) fn lives(
        &self,
        table: &str,
        is_wanted: impl Fn(&[u8], &[u8]) -> bool,
    ) -> Shelved<Vec<(Vec<u8>, Past)>> {
        let mut found = vec![];
        self.visit(&RangeOf { table, ..RangeOf::default() }, 0, |key, past| {
            if is_wanted(&key, &past.value) {
                found.push((key, past));
            }
        })?;
        found.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(found)
    }

    /// The last recorded moment at or before `at_ms`.
    pub(super) fn moment_at(&self, at_ms: u64) -> Shelved<Option<Moment>> {
        let (from, _) = Numbered::Time.all();
        let until = Numbered::Time.key(at_ms.saturating_add(1));
        let found = self.shelf.last(&from, &until)?;
        Ok(found.and_then(|(key, value)| Moment::read(&key, &value)))
    }

    /// The time of the first recorded moment.
    pub(super) fn first_ms(&self) -> Shelved<Option<u64>> {
        let (from, to) = Numbered::Time.all();
        let found = self.shelf.scan(&from, &to, 1)?;
        Ok(found.first().and_then(|(key, _)| keys::number_of(key)))
    }

    /// The first moment that includes `revision`. Binary search works because times and revisions increase together.
    pub(super) fn moment_of(&self, revision: u64) -> Shelved<Option<Moment>> {
        let last = self.moment_at(u64::MAX - 1)?.filter(|last| last.revision >= revision);
        let (Some(mut found), Some(mut low)) = (last, self.first_ms()?) else { return Ok(None) };
        let mut high = found.clock.wall_ms;
        // Every moment below `low` is before `revision`. `found` is not, and starts at `high`.
        while low < high {
            let middle = low + (high - low) / 2;
            match self.moment_at(middle)? {
                Some(moment) if moment.revision >= revision => {
                    high = moment.clock.wall_ms;
                    found = moment;
                }
                _ => low = middle + 1,
            }
        }
        Ok(Some(found))
    }
}

/// Why the state at a revision is not known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unknown {
    TooOld {
        from: u64,
    },
    Gap(Gap),
    /// History has not caught up with the state yet.
    Behind,
}

fn old_row(key: &[u8], record: &Record) -> OldRow {
    OldRow { key: key.to_vec(), stamp: record.stamp(), value: record.value().to_vec() }
}
