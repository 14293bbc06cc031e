//! Tests of history in isolation: a state machine, a feed and a store.

mod archive;
mod blocks;
mod pasts;
mod runs;
mod writer;

use std::sync::Arc;

use palisade_state::{
    Command, Machine, Position, Published, Txn, View,
    command::{AuditDraft, Entry, EventDraft, FORMAT, Kind, RaiseFormat, ReplicaReport, Write},
};

use super::{
    archive::{Book, More, Range},
    feed::{Feed, Feeder},
    kv::MemShelf,
};

/// A state machine and its feed to history.
pub(super) struct World {
    pub(super) machine: Machine,
    pub(super) feed: Arc<Feed>,
    feeder: Feeder,
    index: u64,
    pub(super) wall_ms: u64,
}

pub(super) fn put(table: &str, key: &str, value: &str) -> Write {
    Write { table: table.into(), key: key.into(), value: Some(value.into()) }
}

pub(super) fn delete(table: &str, key: &str) -> Write {
    Write { table: table.into(), key: key.into(), value: None }
}

/// A transaction that leaves an event and an audit record.
pub(super) fn told(n: u64) -> Command {
    let event = EventDraft { kind: "test.happened".into(), ..EventDraft::default() };
    let audit = AuditDraft { method: format!("m{n}"), ..AuditDraft::default() };
    Txn { events: vec![event], audit: Some(audit), ..Txn::default() }.into()
}

impl World {
    pub(super) fn new() -> Self {
        let feed = Arc::new(Feed::new(1 << 20));
        let feeder = Feeder::new(feed.clone(), true);
        Self { machine: Machine::default(), feed, feeder, index: 0, wall_ms: 1_000_000 }
    }

    pub(super) fn published(&self) -> Arc<Published> {
        self.machine.published()
    }

    pub(super) fn view(&self) -> View {
        self.machine.published().view()
    }

    /// Applies entries as one batch, and feeds it to history if `is_told`.
    pub(super) fn apply(&mut self, entries: Vec<Vec<Command>>, is_told: bool) -> Option<Range> {
        let before = self.machine.clock();
        let first = self.index + 1;
        for commands in entries {
            self.index += 1;
            self.wall_ms += 1000;
            let entry = Entry {
                format: FORMAT,
                proposer_term: 1,
                delta_ms: 0,
                wall_ms: self.wall_ms,
                commands,
            };
            self.machine.apply(Position { term: 1, index: self.index }, entry).unwrap();
            self.feeder.applied(&mut self.machine);
        }
        self.machine.publish();
        let batch = self.feeder.take(first, self.index, before);
        is_told.then_some(batch).inspect(|batch| self.feed.push(batch.clone()))
    }

    /// Applies `times` transactions, each with an event and an audit record.
    pub(super) fn tell(&mut self, times: u64) {
        for n in 0..times {
            self.apply(vec![vec![told(n)]], true);
        }
    }

    /// Raises the active format to the one with blocks, in two entries.
    pub(super) fn raise_format(&mut self) {
        let format = super::blocks::FORMAT;
        let report = ReplicaReport { replica: 1, format_max: format, ..ReplicaReport::default() };
        let raise = RaiseFormat { format, members: vec![1] };
        self.apply(
            vec![vec![Kind::Report(report).into()], vec![Kind::RaiseFormat(raise).into()]],
            true,
        );
        assert_eq!(self.view().format(), format);
    }

    /// Everything that is in the in-memory window and not yet in history.
    pub(super) fn more(&self, book: &Book, ranges: Vec<Range>) -> More {
        let view = self.view();
        let (audit, event) = (book.progress.audit_last + 1, book.progress.event_last + 1);
        More {
            audit: view.audit(audit).cloned().collect(),
            events: view.events(event).map(|(seq, event)| (seq, event.clone())).collect(),
            ranges,
        }
    }
}

pub(super) fn write(writes: Vec<Write>) -> Vec<Command> {
    vec![Txn { writes, ..Txn::default() }.into()]
}

pub(super) fn empty() -> Book {
    Book::open(Arc::new(MemShelf::default())).unwrap()
}

pub(super) fn with_blocks() -> Book {
    Book { has_blocks: true, ..empty() }
}
