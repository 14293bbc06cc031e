//! Pairs of nodes that keep the same volumes: what each node receives, and what it reports.
//!
//! `docs/internals/failover.md` has the design, and explains how the timers keep a volume from having two writers.

use std::{collections::BTreeMap, time::Duration};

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
/// How long a standby waits before it seals: [`LEASE`] and [`GRACE`], and 12 % more for clocks that drift.
pub const TAKEOVER_WAIT: Duration =
    Duration::from_millis((LEASE.as_secs() + GRACE.as_secs()) * 1120);

/// A node's section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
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
#[non_exhaustive]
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
#[non_exhaustive]
pub enum Phase {
    /// Rounds and promises.
    #[default]
    Steady,
    /// A planned switch: the primary starts nothing, and sends a last round once nothing runs with the volumes. The
    /// number differs for each attempt in a term.
    Switch(u64),
    /// The standby stops promising, waits [`TAKEOVER_WAIT`], and seals. Only a new term ends this phase.
    Takeover,
}

/// One volume of a pair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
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
#[non_exhaustive]
pub struct Unsent {
    /// Its id.
    pub volume: String,
    /// Its label.
    pub label: Label,
}

/// The other node of a pair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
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
#[non_exhaustive]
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
#[non_exhaustive]
pub struct Report {
    /// The port on which it listens; 0 if it cannot.
    pub port: u16,
    /// By the pair's id.
    pub pairs: BTreeMap<String, PairReport>,
}

/// One end of a pair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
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
    /// term and its agent began. It stops growing when the standby seals, because the primary has stopped by then.
    /// That final age outlives a restart during the takeover.
    pub age_ms: Option<u64>,
    /// It may still have to fill [`Unsent`] volumes. Those that it has filled are in its reports of volumes.
    pub has_unsent: bool,
    /// What is wrong.
    pub problem: Option<Problem>,
}

/// How far one end has come in its term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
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
#[non_exhaustive]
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

/// The response to a [`Report`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct Answer {
    /// For each pair whose primary the node may remain for [`LEASE`], the term of that lease.
    pub leases: BTreeMap<String, u64>,
}

/// Has a pull refuse an image with a `VOLUME` that would get no standby, before an instance is stopped for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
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
