//! Pairs of nodes that keep the same volumes: what each node receives, and what it reports.
//!
//! `docs/internals/failover.md` has the design, and explains how the timers keep a volume from having two writers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::disks::Label;

/// The TCP port on which the nodes of a pair reach each other, unless an agent has another.
pub const DEFAULT_PORT: u16 = 7421;
/// How often a standby asks for a round.
pub const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// How often a node reports, and a primary asks for a promise.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// How long a lease or a promise lasts, from when the primary asked for it.
pub const LEASE: Duration = Duration::from_secs(15);
/// How long after that the watchdogs kill what still runs.
pub const GRACE: Duration = Duration::from_secs(2);
/// How long after the last lease or promise a standby seals: [`LEASE`] and [`GRACE`], and 12 % more for clocks that drift.
pub const TAKEOVER_WAIT: Duration =
    Duration::from_millis((LEASE.as_secs() + GRACE.as_secs()) * 1120);

/// A node's section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Pairs {
    /// The pairs of which the node is one end, by id.
    pub pairs: BTreeMap<String, Pair>,
    /// The port that the node last reported, or 0. It listens there again after a restart, because only the control
    /// plane could tell its peers another.
    pub port: u16,
}

/// A group of volumes on two nodes, as one of them sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Pair {
    /// Rises whenever the primary, the standby or the members change, and when a takeover is given up.
    pub term: u64,
    /// This node's part.
    pub role: Role,
    /// What the two nodes should do.
    pub phase: Phase,
    /// The volumes.
    pub members: Vec<Member>,
    /// The other node. A primary without one needs no lease.
    pub peer: Option<Peer>,
    /// For a standby: which leases the primary may have got. Without it, it may have got one at any time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_limit: Option<LeaseLimit>,
}

/// Ties a primary's leases to its standby's promises, so that the standby can tell when the last one ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LeaseLimit {
    /// Names this limit, which says nothing about the leases from before it was set.
    pub id: u64,
    /// The primary has asked for each lease at most this long after a promise. It only rises while the id stays.
    pub after_promise_ms: u64,
}

impl LeaseLimit {
    /// A limit with these fields.
    #[must_use]
    pub const fn new(id: u64, after_promise_ms: u64) -> Self {
        Self { id, after_promise_ms }
    }

    /// How long after its last promise a standby may seal. It allows for the same drift as [`TAKEOVER_WAIT`].
    #[must_use]
    pub fn wait(self) -> Duration {
        Duration::from_millis(self.after_promise_ms) * 112 / 100 + TAKEOVER_WAIT
    }
}

/// A node's part in a pair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Role {
    /// Instances use its volumes.
    #[default]
    Primary,
    /// It receives rounds.
    Standby,
}

/// What the control plane wants of a pair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// Rounds and promises.
    #[default]
    Steady,
    /// A planned switch: the primary starts nothing, and sends a last round once nothing runs with the volumes. The
    /// number differs for each attempt in a term.
    Switch(u64),
    /// The standby stops promising, waits up to [`TAKEOVER_WAIT`], and seals. Only a new term ends this phase.
    Takeover,
}

/// One volume of a pair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Member {
    /// The id of the volume on this node.
    pub volume: String,
    /// Its label, for a directory that a standby creates.
    pub label: Label,
    /// The id of the volume on the other node; empty if there is no such copy. It stays while that node is lost.
    pub peer_volume: String,
    /// How large it may grow.
    pub size_bytes_max: Option<u64>,
    /// For a standby that was the primary: where it keeps the writes that it never sent, if there are any.
    pub unsent: Option<Unsent>,
}

/// A plain volume for the writes that a former primary never sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Unsent {
    /// Its id.
    pub volume: String,
    /// Its label.
    pub label: Label,
}

/// The other node of a pair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Peer {
    /// Its id, as in its certificate.
    pub node: String,
    /// Its address, without a port.
    pub address: String,
    /// The port that it last reported; 0 until it has.
    pub port: u16,
}

/// Names a round. Later rounds are greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Round {
    /// The term in which it was taken.
    pub term: u64,
    /// Rises within a term, with gaps.
    pub number: u64,
}

impl Round {
    /// The round of this number in a term.
    #[must_use]
    pub const fn new(term: u64, number: u64) -> Self {
        Self { term, number }
    }
}

/// What a node says about its pairs. It also asks for the leases of those whose primary it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// The port on which it listens; 0 if it cannot.
    pub port: u16,
    /// By the pair's id.
    pub pairs: BTreeMap<String, PairReport>,
    /// What has failed on its machine. A node without pairs reports only while it has a fault.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<Fault>,
    /// Its machine is shutting down. Such a report has nothing else, and also comes from a node without pairs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shutdown: Option<Shutdown>,
}

/// Asks the control plane to give a node's work to other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Shutdown {
    /// The incarnation in the agent's sessions. The shutdown is over when another one connects.
    pub agent: String,
    /// The pairs whose instances have stopped for good, and whose standbys have all writes.
    pub delivered: BTreeSet<String>,
}

/// One end of a pair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PairReport {
    /// The term of the section, or the one on the disk if that is higher.
    pub term: u64,
    /// The node's part in that term.
    pub role: Role,
    /// How far it has come.
    pub progress: Progress,
    /// A standby's last whole round.
    pub round: Option<Round>,
    /// That round lacks only writes that are younger than this. Unknown until the standby has had a round since this
    /// term and its agent began. Once the standby has sealed, it is the age at which the primary must have stopped.
    /// That final age outlives a restart.
    pub age_ms: Option<u64>,
    /// How long ago a primary asked for the last promise that it got in this term, if it knows. It must never be less
    /// than the time from that question to the moment from which the primary counts this report's lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promise_age_ms: Option<u64>,
    /// It may still have to fill [`Unsent`] volumes. Those that it has filled are in its reports of volumes.
    pub has_unsent: bool,
    /// A primary has stopped its writers for [`Answer::yielding`] or a shutdown, and the standby has all that they wrote.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_sent_all: bool,
    /// What is wrong.
    pub problem: Option<Problem>,
}

/// How far one end has come in its term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Progress {
    /// Its disk is not yet ready for its role.
    #[default]
    Preparing,
    /// A primary's volumes are live, or a standby asks for rounds.
    Ready,
    /// The standby has the last round of this attempt of [`Phase::Switch`].
    Switched(u64),
    /// The standby has waited out [`Phase::Takeover`], and takes no more rounds in this term.
    Sealed,
}

/// Why one end of a pair cannot do its part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Problem {
    /// For decisions.
    pub kind: ProblemKind,
    /// For people. It can differ between two tries.
    pub message: String,
}

impl Problem {
    /// A problem of this kind.
    #[must_use]
    pub fn new(kind: ProblemKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}

/// The kinds of [`Problem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ProblemKind {
    /// The other node does not respond.
    Unreachable,
    /// The other node responds, but is not ready or has a problem of its own.
    Refused,
    /// This node's disk is full, or the volume has reached its size.
    NoSpace,
    /// A round could not be applied, or the copies differ. A full copy follows.
    Damaged,
    /// The disk has a higher term than the section, so the node does not follow the section.
    StaleTerm,
    /// Anything else on this node, or a kind of a later release.
    #[serde(other)]
    Other,
}

/// A lasting failure of a machine whose agent still runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Fault {
    /// For decisions.
    pub kind: FaultKind,
    /// For people.
    pub message: String,
}

impl Fault {
    /// A fault of this kind.
    #[must_use]
    pub fn new(kind: FaultKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}

/// The kinds of [`Fault`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum FaultKind {
    /// The disk of the agent or of a primary is read-only, or returns errors.
    DiskFails,
    /// That disk does not respond.
    DiskHangs,
    /// Containers cannot be started or stopped, but rounds can be sent. Also a kind of a later release.
    #[serde(other)]
    Engine,
}

/// The response to a [`Report`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Answer {
    /// For each pair whose primary the node may remain for [`LEASE`], the term of that lease.
    pub leases: BTreeMap<String, u64>,
    /// The pairs whose writers the node should stop because of its [`Fault`].
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub yielding: BTreeSet<String>,
    /// What a [`Shutdown`] should still wait for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub awaited: Option<String>,
}

/// Has a pull refuse an image with a `VOLUME` that would get no standby, before an instance is stopped for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ImageCheck {
    /// The paths at which the instance will mount something. Relative ones are below its working directory.
    pub mounted: Vec<String>,
    /// The id of the instance whose existing `VOLUME` data it keeps.
    pub owner: String,
}

impl ImageCheck {
    /// The label of the pull that has it, as JSON.
    pub const LABEL: &str = "palisade.imageCheck";
}
