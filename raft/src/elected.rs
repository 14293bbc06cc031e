//! The event with which a new leader announces its term.
//!
//! It is an ordinary transaction, so replicas of every release apply it alike.

use palisade_state::{Tx, TxError, Txn, View};
use serde_json::{Value, json};

use crate::membership::publish;

const KIND: &str = "replica.elected";

/// Tracks whether this replica's term as leader has its event.
#[derive(Default)]
pub(crate) struct Announcement {
    term: u64,
    /// The last event before the first attempt in this term. `None` once the event is published.
    pending_after: Option<u64>,
}

impl Announcement {
    /// The transaction that publishes the event, until `view` has it.
    pub(crate) fn due(&mut self, view: &View, me: u64, term: u64) -> Result<Option<Txn>, TxError> {
        if self.term != term {
            *self = Self { term, pending_after: Some(view.last_event()) };
        }
        let Some(after) = self.pending_after else { return Ok(None) };

        // An attempt whose outcome was unknown may have been applied, so the events decide.
        let data = json!({ "term": term });
        let is_published = view.events(after + 1).any(|(_, event)| {
            event.kind.as_ref() == KIND
                && serde_json::from_slice::<Value>(&event.data).is_ok_and(|found| found == data)
        });
        if is_published {
            self.finish();
            return Ok(None);
        }

        let mut tx = Tx::new(view.clone());
        publish(&mut tx, KIND, me, &data);
        tx.build().map(Some)
    }

    /// Records that the transaction was applied.
    pub(crate) fn finish(&mut self) {
        self.pending_after = None;
    }
}

#[cfg(test)]
mod tests {
    use palisade_state::{Store, memory::MemoryStore};

    use super::*;

    #[test]
    fn a_term_gets_one_event_even_if_the_outcome_of_its_transaction_is_unknown() {
        let (store, mut announcement) = (MemoryStore::default(), Announcement::default());
        let mut due = |term| announcement.due(&store.view(), 1, term).unwrap();
        assert!(due(7).is_some(), "this attempt is lost");

        store.apply(due(7).unwrap().into()).unwrap();
        assert!(due(7).is_none());
        assert!(due(8).is_some());
    }
}
