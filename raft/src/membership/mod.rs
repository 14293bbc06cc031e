//! The control plane's membership, and changes to it.
//!
//! Any replica accepts a change, and the leader makes it. [`leader`] and `requests` handle requests. `reconciler` makes
//! the automatic changes: it promotes or drops learners, and finishes what a failed leader began. [`ask`] finds the
//! leader.
//!
//! # Invariants
//! - `MEMBER-2` Changes never overlap: the leader makes them one at a time, and openraft rejects a concurrent one.
//! - `MEMBER-3` A change requires force unless a majority of the resulting voters is responding.
//! - `MEMBER-5` A member that joined through an enrolment has a roster row, whichever replica led at the time. An
//!   enrolment that was used is never deleted.
//! - `MEMBER-8` Health is checked after a change is requested, so a replica that just died is not counted. A change
//!   that waited for it would block all writes.
//! - `MEMBER-9` A change is refused for an unresponsive replica only after the leader has waited for it, so one that is
//!   reconnecting is counted. A leader that is deposed meanwhile leaves the decision to the next one.
//! - `MEMBER-7` Only members may request changes. An enrolled replica may send a hello request. Only voters may send a
//!   removal notice.

pub(crate) mod admission;
pub(crate) mod ask;
pub(crate) mod enrol;
pub(crate) mod health;
pub(crate) mod leader;
pub(crate) mod reconciler;
mod relief;
mod requests;

use std::{sync::Arc, time::Duration};

use palisade_state::ReplicaId;

pub(crate) use self::{admission::Doorkeeper, ask::Asking, leader::Members, reconciler::publish};
use crate::{options::Member, peer::wire, revoked::RevokedKeys};

/// Timeouts and limits for membership changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipTuning {
    /// How often the leader checks its members.
    pub check: Duration,
    /// A member that responded within this time is healthy.
    pub answer_within: Duration,
    /// A learner that is at most so many entries behind is caught up.
    pub promote_lag: u64,
    /// How long a learner must be caught up and healthy before it is promoted.
    pub promote_after: Duration,
    /// A learner that makes no progress for this long is dropped.
    pub learner_timeout: Duration,
    /// An unused enrolment expires after this long.
    pub enrolment_life: Duration,
    /// How long a caller waits for a change before it is told that the change is still in progress.
    pub change_within: Duration,
}

impl Default for MembershipTuning {
    fn default() -> Self {
        Self {
            check: Duration::from_millis(500),
            answer_within: Duration::from_secs(2),
            promote_lag: 1_000,
            promote_after: Duration::from_secs(10),
            learner_timeout: Duration::from_secs(600),
            enrolment_life: Duration::from_secs(24 * 3600),
            change_within: Duration::from_secs(10),
        }
    }
}

/// Loads the replica-only secrets, by name. Called for every request.
pub type Vault = Arc<dyn Fn() -> std::io::Result<Vec<(String, Vec<u8>)>> + Send + Sync>;

/// What a replica knows about its peers, and what it shares with them.
#[derive(Clone, Default)]
pub struct Neighbours {
    /// Addresses to try in addition to those in the membership.
    pub hints: Vec<Member>,
    /// This replica's current peer and API addresses (`host:port`), if the membership should be updated with them.
    pub advertise: Option<(String, String)>,
    /// The secrets that a joining replica receives.
    pub vault: Option<Vault>,
    /// Reads the revoked keys from local state, so that they are rejected from startup. `PEER-6`
    pub revoked: Option<RevokedKeys>,
}

impl std::fmt::Debug for Neighbours {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Neighbours")
            .field("hints", &self.hints)
            .field("advertise", &self.advertise)
            .finish_non_exhaustive()
    }
}

/// A change of the control plane's members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Assigns a replica id with which a key's holder may join. The same key gets the same id.
    Enrol {
        /// SHA-256 of its public key, hex.
        key: String,
        /// Where its peers will reach it.
        peer_addr: String,
        /// Where operators and agents will reach it.
        api_addr: String,
        /// The member that it replaces.
        replaces: Option<ReplicaId>,
    },
    /// Removes a replica permanently.
    Remove {
        /// The replica to remove.
        replica: ReplicaId,
        /// Remove it even if that puts the quorum at risk.
        force: bool,
    },
    /// Updates a replica's addresses.
    SetAddress {
        /// The replica to update.
        replica: ReplicaId,
        /// The address for peers. Empty leaves it unchanged.
        peer_addr: String,
        /// The address for operators and agents. Empty leaves it unchanged.
        api_addr: String,
    },
    /// Transfers leadership to another replica.
    TransferLeader {
        /// The new leader. `None` picks the best candidate.
        to: Option<ReplicaId>,
    },
    /// Moves leadership, leases and agents off a replica, or undoes that.
    Drain {
        /// The replica to drain.
        replica: ReplicaId,
        /// End the drain instead of starting it.
        undo: bool,
    },
}

impl Change {
    /// Whether the change is idempotent.
    pub(crate) fn is_repeatable(&self) -> bool {
        !matches!(self, Self::TransferLeader { to: None })
    }

    pub(crate) fn to_wire(&self) -> wire::manage_request::Change {
        use wire::manage_request::Change as Wire;
        match self.clone() {
            Self::Enrol { key, peer_addr, api_addr, replaces } => {
                let replaces = replaces.map_or(0, |id| id.0);
                Wire::Enrol(wire::EnrolReplica { key, peer_addr, api_addr, replaces })
            }
            Self::Remove { replica, force } => {
                Wire::Remove(wire::RemoveReplica { replica: replica.0, force })
            }
            Self::SetAddress { replica, peer_addr, api_addr } => {
                Wire::SetAddress(wire::SetAddress { replica: replica.0, peer_addr, api_addr })
            }
            Self::TransferLeader { to } => {
                let to = to.map_or(0, |id| id.0);
                Wire::TransferLeader(wire::TransferLeader { to })
            }
            Self::Drain { replica, undo } => {
                Wire::Drain(wire::DrainReplica { replica: replica.0, undo })
            }
        }
    }
}

/// The result of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Managed {
    /// The affected replica, such as the enrolled one or the new leader.
    pub replica: ReplicaId,
    /// A sentence that describes the result.
    pub note: String,
}

/// Why a change was not made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// There is no leader, or it is unreachable.
    NoLeader,
    /// No replica has that id.
    UnknownReplica,
    /// It was removed.
    Removed,
    /// It does not vote.
    NotAVoter,
    /// It is the last voter.
    LastVoter,
    /// The change puts the quorum at risk. `force` overrides this.
    AtRisk,
    /// A required replica is unresponsive or lagging.
    NotHealthy,
    /// Another change is in progress.
    Busy,
    /// The request is invalid.
    Invalid,
    /// The leader cannot do it now.
    Unavailable,
    /// The change started, but its outcome is unknown.
    Unknown,
    /// An address is invalid or already in use.
    Address,
    /// A required replica is drained.
    Drained,
}

/// Why a change was not made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct ManageError {
    /// The kind of error.
    pub why: Why,
    /// A message that says what happened and what to do.
    pub detail: String,
}

impl ManageError {
    pub(crate) fn new(why: Why, detail: impl Into<String>) -> Self {
        Self { why, detail: detail.into() }
    }
}

type WireWhy = wire::manage_refusal::Why;

impl From<Why> for WireWhy {
    fn from(why: Why) -> Self {
        match why {
            Why::NoLeader => Self::NotLeader,
            Why::UnknownReplica => Self::UnknownReplica,
            Why::Removed => Self::Removed,
            Why::NotAVoter => Self::NotAVoter,
            Why::LastVoter => Self::LastVoter,
            Why::AtRisk => Self::AtRisk,
            Why::NotHealthy => Self::NotHealthy,
            Why::Busy => Self::Busy,
            Why::Invalid => Self::Invalid,
            Why::Unavailable => Self::Unavailable,
            Why::Unknown => Self::Unknown,
            Why::Address => Self::Address,
            Why::Drained => Self::Drained,
        }
    }
}

impl From<WireWhy> for Why {
    fn from(why: WireWhy) -> Self {
        match why {
            WireWhy::NotLeader => Self::NoLeader,
            WireWhy::UnknownReplica => Self::UnknownReplica,
            WireWhy::Removed => Self::Removed,
            WireWhy::NotAVoter => Self::NotAVoter,
            WireWhy::LastVoter => Self::LastVoter,
            WireWhy::AtRisk => Self::AtRisk,
            WireWhy::NotHealthy => Self::NotHealthy,
            WireWhy::Busy => Self::Busy,
            WireWhy::Invalid => Self::Invalid,
            WireWhy::Unavailable => Self::Unavailable,
            WireWhy::Unknown => Self::Unknown,
            WireWhy::Address => Self::Address,
            WireWhy::Drained => Self::Drained,
        }
    }
}

pub(crate) type Result<T = Managed> = std::result::Result<T, ManageError>;

pub(crate) fn reply(result: Result) -> wire::ManageReply {
    use wire::manage_reply::Result as Reply;
    let result = match result {
        Ok(Managed { replica, note }) => Reply::Managed(wire::Managed { replica: replica.0, note }),
        Err(ManageError { why, detail }) => Reply::Refusal(wire::ManageRefusal {
            why: WireWhy::from(why).into(),
            detail,
            ..wire::ManageRefusal::default()
        }),
    };
    wire::ManageReply { result: Some(result) }
}
