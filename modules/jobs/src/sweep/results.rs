//! The attempts of a sweep's copies that have ended, in compact pages.

use std::collections::{BTreeMap, btree_map::Entry};

use palisade_contract::{InstanceId, NodeId, Result};
use palisade_state::{Table, Tx, View};
use serde::{Deserialize, Serialize};

use crate::{
    StepRef,
    process::Process,
    records::{is_default, serialize_as_list},
    retries::FailedAttempt,
};

pub(crate) const PAGE_COPIES: u32 = 128;
/// How many attempts of one copy are kept, which bounds a page.
const ATTEMPTS_KEPT: usize = 10;

/// By `<job>/<position>/<page>`.
pub(crate) const RESULTS: Table<String, Page> = Table::new("job_results", &[]);

/// What an attempt means for its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Verdict {
    Done,
    /// It stands for a success in the job that its message names.
    Reused,
    Failed,
    /// It failed, and another attempt follows.
    Retried,
    /// Another attempt follows, and uses no retry. It gave way to other work, or its node could not start it.
    Interrupted,
    Cancelled,
}

/// How an attempt has ended. Most attempts of a page share one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Ending {
    pub verdict: Verdict,
    /// How many attempts of the copy have failed up to this one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub failures: u32,
    pub exit_code: Option<i32>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub failure_code: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub message: String,
}

/// Where an attempt has run.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Origin {
    pub runner: InstanceId,
    pub node: NodeId,
    pub node_name: String,
}
serialize_as_list!(Origin: runner, node, node_name);

impl Origin {
    /// That of a runner's tasks, if it has a node.
    pub fn of(process: &Process) -> Option<Self> {
        let node = process.node.clone()?;
        Some(Self { runner: process.id().clone(), node, node_name: process.node_name.clone() })
    }
}

/// When an attempt has run, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Period {
    pub start_ms: u64,
    pub end_ms: u64,
}

impl Period {
    pub fn length_ms(self) -> u64 {
        self.end_ms.saturating_sub(self.start_ms)
    }
}

/// The part of its runner's log that is an attempt's output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogRange {
    pub start: u64,
    /// Without one, it is the rest of that log.
    pub length: Option<u64>,
}

impl LogRange {
    pub const EMPTY: Self = Self { start: 0, length: Some(0) };
    /// That of an attempt whose output cannot be told from that of others.
    pub const UNKNOWN: Self = Self { start: u64::MAX, length: None };

    pub fn is_empty(self) -> bool {
        self.length == Some(0)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Attempt {
    /// From 1; 0 if it is [`Verdict::Reused`].
    pub number: u32,
    pub ending: Ending,
    pub origin: Option<Origin>,
    pub period: Period,
    pub log: LogRange,
}

impl Attempt {
    pub fn has_succeeded(&self) -> bool {
        matches!(self.ending.verdict, Verdict::Done | Verdict::Reused)
    }

    /// Whether its node could not start it, and it went to another.
    pub fn was_moved(&self) -> bool {
        self.ending.verdict == Verdict::Interrupted && !self.ending.failure_code.is_empty()
    }

    /// What is known of it, if it has failed on a node and another attempt follows.
    pub fn failure(&self) -> Option<FailedAttempt<'_>> {
        let has_failed = self.ending.verdict == Verdict::Retried || self.was_moved();
        let origin = self.origin.as_ref().filter(|_| has_failed)?;
        Some(FailedAttempt {
            node: &origin.node_name,
            code: &self.ending.failure_code,
            exit_code: self.ending.exit_code,
            ran_ms: self.period.length_ms(),
        })
    }
}

/// The attempts of [`PAGE_COPIES`] copies, oldest first, by the remainder of their indexes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredPage", into = "StoredPage")]
pub(crate) struct Page(pub BTreeMap<u32, Vec<Attempt>>);

#[derive(Deserialize)]
struct StoredAttempt {
    copy: u32,
    number: u32,
    /// A position in [`StoredPage::endings`].
    ending: usize,
    /// A position in [`StoredPage::origins`].
    origin: Option<usize>,
    /// From [`StoredPage::ms`].
    start_ms: u64,
    length_ms: u64,
    log_start: u64,
    log_length: Option<u64>,
}
serialize_as_list!(StoredAttempt: copy, number, ending, origin, start_ms, length_ms, log_start, log_length);

/// About 30 bytes for each attempt.
#[derive(Serialize, Deserialize)]
struct StoredPage {
    /// The earliest start, from which the others count.
    ms: u64,
    endings: Vec<Ending>,
    origins: Vec<Origin>,
    attempts: Vec<StoredAttempt>,
}

fn position_in<T: PartialEq>(list: &mut Vec<T>, value: T) -> usize {
    list.iter().rposition(|known| *known == value).unwrap_or_else(|| {
        list.push(value);
        list.len() - 1
    })
}

impl From<Page> for StoredPage {
    fn from(page: Page) -> Self {
        let starts = page.0.values().flatten().map(|attempt| attempt.period.start_ms);
        let ms = starts.min().unwrap_or(0);
        let mut stored =
            Self { ms, endings: Vec::new(), origins: Vec::new(), attempts: Vec::new() };
        for (copy, attempts) in page.0 {
            for Attempt { number, ending, origin, period, log } in attempts {
                stored.attempts.push(StoredAttempt {
                    copy,
                    number,
                    ending: position_in(&mut stored.endings, ending),
                    origin: origin.map(|origin| position_in(&mut stored.origins, origin)),
                    start_ms: period.start_ms - ms,
                    length_ms: period.length_ms(),
                    log_start: log.start,
                    log_length: log.length,
                });
            }
        }
        stored
    }
}

impl From<StoredPage> for Page {
    fn from(stored: StoredPage) -> Self {
        let mut page = Self::default();
        for attempt in stored.attempts {
            let Some(ending) = stored.endings.get(attempt.ending).cloned() else { continue };
            let start_ms = stored.ms + attempt.start_ms;
            page.0.entry(attempt.copy).or_default().push(Attempt {
                number: attempt.number,
                ending,
                origin: attempt.origin.and_then(|origin| stored.origins.get(origin).cloned()),
                period: Period { start_ms, end_ms: start_ms + attempt.length_ms },
                log: LogRange { start: attempt.log_start, length: attempt.log_length },
            });
        }
        page
    }
}

impl Page {
    fn key(step: &StepRef, number: u32) -> String {
        format!("{step}/{number:05}")
    }

    pub fn read(view: &View, step: &StepRef, number: u32) -> Result<Self> {
        Ok(RESULTS.get(view, &Self::key(step, number))?.map(|row| row.value).unwrap_or_default())
    }

    /// The attempts of the copy with this index.
    pub fn of(&self, index: u32) -> &[Attempt] {
        self.0.get(&(index % PAGE_COPIES)).map_or(&[], Vec::as_slice)
    }
}

struct OpenPage {
    page: Page,
    has_changed: bool,
}

/// The pages that one poll has read, by their numbers.
#[derive(Default)]
pub(super) struct Pages(BTreeMap<u32, OpenPage>);

impl Pages {
    fn open(&mut self, tx: &mut Tx, step: &StepRef, index: u32) -> Result<&mut OpenPage> {
        Ok(match self.0.entry(index / PAGE_COPIES) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let page = tx.get(&RESULTS, &Page::key(step, *new.key()))?.unwrap_or_default();
                new.insert(OpenPage { page, has_changed: false })
            }
        })
    }

    /// The attempts of a copy, oldest first.
    pub fn of(&mut self, tx: &mut Tx, step: &StepRef, index: u32) -> Result<&[Attempt]> {
        Ok(self.open(tx, step, index)?.page.of(index))
    }

    pub fn add(&mut self, tx: &mut Tx, step: &StepRef, index: u32, attempt: Attempt) -> Result<()> {
        let open = self.open(tx, step, index)?;
        let attempts = open.page.0.entry(index % PAGE_COPIES).or_default();
        attempts.push(attempt);
        attempts.drain(..attempts.len().saturating_sub(ATTEMPTS_KEPT));
        open.has_changed = true;
        Ok(())
    }

    pub fn changed(&self) -> usize {
        self.0.values().filter(|open| open.has_changed).count()
    }

    pub fn save(self, tx: &mut Tx, step: &StepRef) -> Result<()> {
        for (number, open) in self.0.into_iter().filter(|(_, open)| open.has_changed) {
            tx.put(&RESULTS, &Page::key(step, number), &open.page)?;
        }
        Ok(())
    }
}
