//! What a pair needs from a node's disks. The simulator implements it in memory.
//!
//! A *group* is this node's volumes of one pair. A volume has *live* data while it is a primary. A *round* is a
//! read-only copy of a whole group, as a power cut could have left it.
//!
//! Each call can be repeated after an error, a crash or a dropped future.

use std::{fmt, time::Duration};

use bytes::Bytes;
use futures::{future::BoxFuture, stream::BoxStream};
use palisade_node_config::disks::Label;
use serde::{Deserialize, Serialize};

/// Names a round on both nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Round {
    /// The term in which it was taken.
    pub term: u64,
    /// Orders the rounds of a term.
    pub number: u64,
    /// Random, because a primary that has lost its rounds may use a number again.
    pub nonce: u64,
}

impl Round {
    /// A round with these fields.
    #[must_use]
    pub fn new(term: u64, number: u64, nonce: u64) -> Self {
        Self { term, number, nonce }
    }

    /// Reads what `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (term, rest) = text.split_once('-')?;
        let (number, nonce) = rest.split_once('-')?;
        Some(Self::new(term.parse().ok()?, number.parse().ok()?, nonce.parse().ok()?))
    }
}

impl fmt::Display for Round {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}-{}", self.term, self.number, self.nonce)
    }
}

/// One volume of a group, on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    /// Its id.
    pub id: String,
    /// The label that a new standby's directory gets.
    pub label: Label,
    /// How large it may grow.
    pub size_bytes_max: Option<u64>,
    /// The id and the label of the plain volume that gets its unsent writes, if it is demoted with any.
    pub unsent: Option<(String, Label)>,
}

/// What a group's disks hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// The highest term of any volume; 0 if none has one.
    pub term: u64,
    /// The rounds that every volume has completely and durably, in ascending order.
    pub rounds: Vec<Round>,
    /// How many of the volumes have live data: all on a primary whose volumes exist, and none on a standby.
    pub live_count: usize,
    /// Whether [`Storage::copy_unsent`] has work to do.
    pub has_unsent: bool,
    /// What [`Storage::record_takeover`] was last given, in any term.
    pub takeover: Option<Takeover>,
    /// What [`Storage::record_promises`] was last given, in any term.
    pub promises: Option<Promises>,
}

/// Bounds how far a standby lagged when it last let the primary write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Promises {
    /// The pair's term.
    pub term: u64,
    /// The id of the limit on leases that the standby knew.
    pub lease_limit: u64,
    /// Its last round was no older when it learned of that limit, nor at any promise.
    pub age_max: Duration,
}

/// What a standby knew when it stopped promising.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Takeover {
    /// Its last round, which is of the takeover's term.
    pub round: Round,
    /// That round's age by the time that the primary must have stopped.
    pub age_max: Duration,
}

/// Why a call failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ErrorKind {
    /// The node's disk is full, or the volume has reached its size.
    Full,
    /// The stream was cut or damaged, or cannot be made. If that repeats, send the round in full.
    Damaged,
    /// A round that the call names is not here. If it is the base, send the round in full.
    NoRound,
    /// A volume has no live data: no instance has started with it yet, or its directory is gone.
    NoData,
    /// The round lacks writes that the standby has, so the primary's disk has gone back in time.
    WentBack,
    /// Anything else.
    Failed,
}

/// A failure. It has harmed neither live data nor a whole round.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
#[non_exhaustive]
pub struct Error {
    /// What to decide by.
    pub kind: ErrorKind,
    /// What to show.
    pub message: String,
}

impl Error {
    /// An error with these fields.
    #[must_use]
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}

/// The result of a call.
pub type Pending<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// One volume's part of a round, in chunks of at most [`CHUNK_BYTES_MAX`]. It is complete if it ends without an error.
pub type Chunks<'a> = BoxStream<'a, Result<Bytes, Error>>;

/// See [`Chunks`].
pub(crate) const CHUNK_BYTES_MAX: usize = 256 << 10;

/// See the module documentation.
pub trait Storage: Send + Sync {
    /// Reads what a group holds. Its volumes need not exist.
    fn stored<'a>(&'a self, group: &'a [Volume]) -> Pending<'a, Stored>;

    /// Durably raises the group's term, and records the sizes up to which its volumes grow by themselves. The volumes
    /// need not exist. It never lowers a term.
    fn enter_term<'a>(&'a self, group: &'a [Volume], term: u64) -> Pending<'a, ()>;

    /// Returns a round with all that was written before the call. That is the last round if it has the term of `new`,
    /// and nothing has changed since. Otherwise it takes `new`, which must be higher than the stored rounds.
    fn take_round<'a>(&'a self, group: &'a [Volume], new: Round) -> Pending<'a, Round>;

    /// Reads a round: its difference to `base`, or all of it.
    fn send<'a>(&'a self, volume: &'a Volume, round: Round, base: Option<Round>) -> Chunks<'a>;

    /// Stores what [`Storage::send`] has read. It creates the volume if needed, and refuses one with live data.
    fn receive<'a>(
        &'a self,
        volume: &'a Volume,
        round: Round,
        base: Option<Round>,
        chunks: Chunks<'a>,
    ) -> Pending<'a, ()>;

    /// Makes a round durable that every volume has received. Only then is it among [`Stored::rounds`].
    fn commit<'a>(&'a self, group: &'a [Volume], round: Round) -> Pending<'a, ()>;

    /// Deletes all other rounds, also unfinished ones. One that is being read may stay until a later call.
    fn prune<'a>(&'a self, group: &'a [Volume], keep: &'a [Round]) -> Pending<'a, ()>;

    /// Durably sets [`Stored::takeover`].
    fn record_takeover<'a>(
        &'a self,
        group: &'a [Volume],
        takeover: Option<Takeover>,
    ) -> Pending<'a, ()>;

    /// Durably sets [`Stored::promises`]. A storage that keeps none leaves the lag unknown after a restart.
    fn record_promises<'a>(
        &'a self,
        _group: &'a [Volume],
        _promises: Option<Promises>,
    ) -> Pending<'a, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Makes a round the live data of each volume that has none. The round stays, as a base for the former primary.
    /// It first finishes an interrupted [`Storage::demote`], so that no volume is newer than the others.
    fn promote<'a>(&'a self, group: &'a [Volume], round: Round) -> Pending<'a, ()>;

    /// Takes the live data from each volume that has some, and its rounds except `common`. Live data that differs from
    /// `common` is kept for [`Storage::copy_unsent`]. It fails while an instance runs with a volume, and if data must be
    /// kept of a volume without [`Volume::unsent`].
    fn demote<'a>(&'a self, group: &'a [Volume], common: Option<Round>) -> Pending<'a, ()>;

    /// Copies what [`Storage::demote`] has kept to plain volumes. That takes long, and other calls can run meanwhile.
    fn copy_unsent<'a>(&'a self, group: &'a [Volume]) -> Pending<'a, ()>;

    /// A hash of a round's files, which is the same on both nodes. It reads all data, and other calls can run meanwhile.
    fn digest<'a>(&'a self, volume: &'a Volume, round: Round) -> Pending<'a, String>;
}
