//! Runs: contiguous audit records or events that one replica reads, and another verifies and stores.
//!
//! # Invariants
//! - `HIST-9` Rows from a peer fill only known gaps, and only if they verify: each row is intact and follows the
//!   previous one, including where the run meets local rows. Audit records are linked by hash, events by commit order.
//!   A run that fails verification changes nothing.

use palisade_state::{audit::AuditRecord, outbox::Event};

use super::{
    archive::{Book, read_audit},
    blocks, gaps,
    keys::Numbered,
    kv::{ShelfError, Shelved},
    reading::Reader,
    rows::{Gap, Part, Progress, StoredEvent, open},
};

/// The limits of one run, in rows and in bytes.
const ROWS_MAX: usize = 1000;
const BYTES_MAX: usize = 1 << 20;

/// The parts of history that have sequence numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sequence {
    Audit,
    Events,
}

/// A contiguous range of audit records or events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) of: Sequence,
    /// The number of the first row.
    pub(super) first: u64,
    /// The rows with their checksums, oldest first.
    pub(super) rows: Vec<Vec<u8>>,
}

/// The result of storing a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Filled {
    /// It is durable.
    Taken,
    /// Its range is not missing.
    NotLacking,
    /// It does not match this cluster's history, for the given reason.
    Misfit(String),
}

enum Row {
    Audit(AuditRecord),
    Event(Event),
}

impl Row {
    fn at_ms(&self) -> u64 {
        match self {
            Self::Audit(record) => record.at_ms,
            Self::Event(event) => event.at_ms,
        }
    }

    fn follows(&self, before: &Self) -> bool {
        match (before, self) {
            (Self::Audit(before), Self::Audit(this)) => this.prev_hash == before.hash,
            (Self::Event(before), Self::Event(this)) => this.revision >= before.revision,
            _ => false,
        }
    }
}

impl Sequence {
    pub(super) const ALL: [Self; 2] = [Self::Audit, Self::Events];

    pub(super) fn part(self) -> Part {
        match self {
            Self::Audit => Part::Audit,
            Self::Events => Part::Events,
        }
    }

    fn kind(self) -> Numbered {
        match self {
            Self::Audit => Numbered::Audit,
            Self::Events => Numbered::Event,
        }
    }

    /// The first and last stored sequence numbers.
    fn ends(self, progress: &Progress) -> (u64, u64) {
        match self {
            Self::Audit => (progress.audit_first, progress.audit_last),
            Self::Events => (progress.event_first, progress.event_last),
        }
    }

    fn read(self, number: u64, sealed: &[u8]) -> Shelved<Row> {
        Ok(match self {
            Self::Audit => Row::Audit(read_audit(number, sealed)?),
            Self::Events => {
                Row::Event(open::<StoredEvent>(sealed, &format!("event {number}"))?.into())
            }
        })
    }

    /// The missing ranges, oldest first: everything before the first stored row, then the gaps.
    pub(super) fn lacking(self, progress: &Progress) -> Vec<Gap> {
        let (first, _) = self.ends(progress);
        let before = (first > 1).then(|| Gap::new(self.part(), 1, first - 1));
        let between = gaps::within(&progress.gaps, self.part(), first, u64::MAX).copied();
        before.into_iter().chain(between).collect()
    }
}

impl Reader {
    /// The newest stored run within `from` to `to` that is not older than `since_ms`. It may be empty.
    pub(super) fn run(&self, of: Sequence, from: u64, to: u64, since_ms: u64) -> Shelved<Run> {
        let (first, last) = of.ends(&self.progress);
        let gap_at = |at| gaps::within(&self.progress.gaps, of.part(), at, at).next();
        let mut at = to.min(last);
        let (mut rows, mut bytes, mut block) = (vec![], 0, vec![]);
        while at >= from.max(first).max(1) && rows.len() < ROWS_MAX && bytes < BYTES_MAX {
            match gap_at(at) {
                Some(gap) if rows.is_empty() => {
                    at = gap.from.saturating_sub(1);
                    continue;
                }
                Some(_) => break,
                None => {}
            }
            let gone = || ShelfError::Broken(format!("entry {at} of the {} is missing", of.part()));
            if block.is_empty() {
                block = blocks::around(&*self.shelf, of.kind(), at)?;
                block.retain(|(number, _)| *number <= at);
            }
            let (_, sealed) = block.pop().filter(|(number, _)| *number == at).ok_or_else(gone)?;
            if of.read(at, &sealed)?.at_ms() < since_ms {
                break;
            }
            bytes += sealed.len();
            rows.push(sealed);
            at -= 1;
        }
        rows.reverse();
        Ok(Run { of, first: at + 1, rows })
    }
}

impl Book {
    /// Verifies a peer's run and stores it durably. An error always concerns the local store, never the run.
    pub(super) fn fill(&mut self, run: Run) -> Shelved<Filled> {
        let (of, from) = (run.of, run.first);
        let to = from.saturating_add(run.rows.len() as u64).saturating_sub(1);
        let holds_it = |gap: &Gap| gap.from <= from && from <= to && to <= gap.to;
        // What the limit in bytes has removed must not come back.
        let is_unwanted = from < of.ends(&self.progress).0 && self.exceeds(of.part(), 50);
        if is_unwanted || !of.lacking(&self.progress).iter().any(holds_it) {
            return Ok(Filled::NotLacking);
        }
        if let Err(why) = fits(&run, self.row(of, from - 1)?, self.row(of, to + 1)?) {
            return Ok(Filled::Misfit(why));
        }
        let mut progress = self.progress.clone();
        let first = match of {
            Sequence::Audit => &mut progress.audit_first,
            Sequence::Events => &mut progress.event_first,
        };
        if from < *first {
            progress.gaps.insert(0, Gap::new(of.part(), from, *first - 1));
            *first = from;
        }
        gaps::close(&mut progress.gaps, of.part(), from, to);
        let changes = (from..).zip(run.rows).map(|(at, sealed)| (of.kind().key(at), Some(sealed)));
        self.commit(progress, changes.collect())?;
        Ok(Filled::Taken)
    }

    fn row(&self, of: Sequence, number: u64) -> Shelved<Option<Row>> {
        let block = blocks::around(&*self.shelf, of.kind(), number)?;
        let found = block.iter().find(|(at, _)| *at == number);
        found.map(|(_, sealed)| of.read(number, sealed)).transpose()
    }
}

/// `HIST-9`
fn fits(run: &Run, mut before: Option<Row>, after: Option<Row>) -> Result<(), String> {
    let rows = (run.first..).zip(&run.rows).map(|(at, sealed)| run.of.read(at, sealed));
    for (at, row) in (run.first..).zip(rows.chain(after.map(Ok))) {
        let row = row.map_err(|error| error.to_string())?;
        if before.is_some_and(|before| !row.follows(&before)) {
            let part = run.of.part();
            return Err(format!("entry {at} of the {part} does not follow the previous entry"));
        }
        before = Some(row);
    }
    Ok(())
}
