//! The outbox: events in commit order.
//!
//! # Invariants
//! - `E1` Sequence numbers have no gaps: the event after `n` is `n + 1`.

use std::sync::Arc;

use imbl::OrdMap;

use crate::{
    command::EventDraft,
    limits::{EVENTS_MAX, TRIM_STEP_MAX},
    state::Name,
};

/// One event.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Event {
    /// The revision that published it.
    pub revision: u64,
    /// Its position within the revision.
    pub n: u32,
    /// For example `node.ready`.
    pub kind: Name,
    /// The tenant it concerns; empty: the cluster.
    pub tenant: Name,
    /// For example `node/nd_…`.
    pub subject: Name,
    /// Wall-clock milliseconds of the leader.
    pub at_ms: u64,
    /// JSON.
    pub data: Vec<u8>,
}

/// The newest events.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outbox {
    pub(crate) events: OrdMap<u64, Arc<Event>>,
    /// The sequence number of the last event; the first is 1.
    pub(crate) last_seq: u64,
}

impl Outbox {
    pub(crate) fn publish(&mut self, draft: EventDraft, revision: u64, at_ms: u64) -> u64 {
        let last = self.events.get_max().map(|(_, last)| last);
        let n = last.filter(|last| last.revision == revision).map_or(0, |last| last.n + 1);
        let shared = |text: String, known: Option<&Name>| {
            known.filter(|known| ***known == *text).map_or_else(|| text.into(), Name::clone)
        };
        self.last_seq += 1;
        debug_assert!(self.events.get_max().is_none_or(|(seq, _)| *seq + 1 == self.last_seq), "E1");
        let event = Event {
            revision,
            n,
            kind: shared(draft.kind, last.map(|last| &last.kind)),
            tenant: shared(draft.tenant, last.map(|last| &last.tenant)),
            subject: draft.subject.into(),
            at_ms,
            data: draft.data,
        };
        self.events.insert(self.last_seq, Arc::new(event));
        self.last_seq
    }

    /// Removes up to one step of the events that exceed the in-memory window and are below `below`.
    pub(crate) fn trim(&mut self, below: u64) {
        for _ in 0..TRIM_STEP_MAX.min(self.events.len().saturating_sub(EVENTS_MAX)) {
            match self.events.get_min().map(|(seq, _)| *seq) {
                Some(oldest) if oldest < below => drop(self.events.remove(&oldest)),
                _ => return,
            }
        }
    }
}
