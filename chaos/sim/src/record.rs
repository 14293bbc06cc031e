//! The history of client operations that the checks read.

use std::time::Duration;

/// An operation on one key. Every written value is unique to its operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Read it.
    Read,
    /// Write this value.
    Write(u64),
    /// Write `new` if the value is still the one that this client read before.
    Swap { expected: Option<u64>, new: u64 },
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// This was read.
    Value(Option<u64>),
    /// It was written, at this revision.
    Done(u64),
    /// The value had changed, so nothing was written.
    Refused,
    /// No definite response arrived.
    Unknown,
    /// The operation definitely had no effect.
    Failed,
}

/// One operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) client: u64,
    pub(crate) key: u64,
    pub(crate) action: Action,
    pub(crate) outcome: Outcome,
    pub(crate) invoked: Duration,
    pub(crate) ended: Duration,
    /// The revision of the read or write.
    pub(crate) revision: Option<u64>,
}

/// A fabricated record of an acknowledged write that never happened.
pub(crate) fn spoiled(now: Duration) -> Record {
    let (action, outcome) = (Action::Write(0), Outcome::Done(1));
    Record { client: 0, key: 0, action, outcome, invoked: now, ended: now, revision: Some(1) }
}
