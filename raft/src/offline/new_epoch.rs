//! Prepares a state for a new cluster epoch.

use palisade_state::{
    Formation, Machine, Position, ReplicaId, State, Tx, Verdict, View,
    command::{Entry, FORMAT},
    rebirth, roster,
};

use super::OfflineError;

/// A state that belongs to a new epoch of its cluster.
pub struct Reborn {
    machine: Machine,
    before: View,
}

impl Reborn {
    /// The state under its new identity; see [`rebirth`].
    #[must_use]
    pub fn new(state: State, formation: Formation) -> Self {
        let before = Machine::new(state.clone()).published().view();
        Self { machine: Machine::new(rebirth(state, formation)), before }
    }

    /// Whether the old epoch assigned this id to a joining replica. Events and audit records refer to the id, so it
    /// must not be reused.
    #[must_use]
    pub fn was_given(&self, replica: ReplicaId) -> bool {
        !matches!(roster::enrolment(&self.before, replica), Ok(None))
    }

    /// The wall-clock milliseconds of the old epoch's last entry.
    #[must_use]
    pub fn as_of_ms(&self) -> u64 {
        self.before.clock().wall_ms
    }

    /// The state.
    #[must_use]
    pub fn view(&self) -> View {
        self.machine.published().view()
    }

    /// Applies a transaction that was built on [`Reborn::view`] as the next entry.
    ///
    /// # Errors
    /// The transaction cannot be built, or the state machine rejects it.
    pub fn commit(&mut self, wall_ms: u64, tx: Tx) -> Result<(), OfflineError> {
        let Position { term, index } = self.machine.applied();
        let entry = Entry {
            format: FORMAT,
            proposer_term: term,
            delta_ms: 0,
            wall_ms,
            commands: vec![tx.build()?.into()],
        };
        let applied = self.machine.apply(Position { term, index: index + 1 }, entry);
        let outcomes = applied.map_err(|error| OfflineError::Refused(error.to_string()))?;
        self.machine.publish();
        match outcomes.into_iter().next().and_then(|outcome| outcome.verdict) {
            Some(Verdict::Applied(_)) => Ok(()),
            other => Err(OfflineError::Refused(format!("{other:?}"))),
        }
    }
}
