//! The messages in the log and on the wire: entries, commands and their outcomes.
//!
//! These are protobuf messages (prost). Fields are only added, and their numbers are never reused. Each entry records
//! its format. An entry of a newer format stops the replica; see [`crate::machine::Machine::apply`].

mod outcome;

use prost::{Message, Oneof};

pub use outcome::{
    Conflict, Dropped, Fenced, IdempotencyMismatch, Outcome, Superseded, TooLarge, Verdict,
};

/// The entry format of a new cluster.
pub const FORMAT: u32 = 1;

/// The newest entry format that this build reads.
pub const FORMAT_MAX: u32 = 6;

/// The payload of one Raft entry.
#[derive(Clone, PartialEq, Message)]
pub struct Entry {
    /// The format it was written in.
    #[prost(uint32, tag = "1")]
    pub format: u32,
    /// The term in which its proposer led. If the entry was appended in another term, apply drops the leader's own
    /// contributions (time and ticks).
    #[prost(uint64, tag = "2")]
    pub proposer_term: u64,
    /// Monotonic milliseconds since the previous entry that the proposer applied or proposed.
    #[prost(uint64, tag = "3")]
    pub delta_ms: u64,
    /// The proposer's wall clock in Unix milliseconds, for display.
    #[prost(uint64, tag = "4")]
    pub wall_ms: u64,
    /// The commands to apply, in order. A command other than a transaction is alone in its entry, so that a fence
    /// (epoch, term, index) identifies one grant.
    #[prost(message, repeated, tag = "5")]
    pub commands: Vec<Command>,
}

/// One command.
#[derive(Clone, PartialEq, Message)]
pub struct Command {
    /// The command's kind. `None` if this build does not know it.
    #[prost(oneof = "Kind", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9")]
    pub kind: Option<Kind>,
}

/// The kinds of command.
#[derive(Clone, PartialEq, Oneof)]
#[expect(clippy::large_enum_variant, reason = "nearly all commands are transactions")]
pub enum Kind {
    /// An atomic set of checks and writes.
    #[prost(message, tag = "1")]
    Txn(Txn),
    /// Advances the clock, which triggers expiries and hand-offs.
    #[prost(message, tag = "2")]
    Tick(Tick),
    /// A worker's heartbeat.
    #[prost(message, tag = "3")]
    WorkerBeat(WorkerBeat),
    /// A worker releases leases.
    #[prost(message, tag = "4")]
    LeaseRelease(LeaseRelease),
    /// Forms the cluster. This is its first entry.
    #[prost(message, tag = "5")]
    Form(Form),
    /// A replica reports the formats that it reads and how much history it has persisted.
    #[prost(message, tag = "6")]
    Report(ReplicaReport),
    /// Raises the format in which entries are written.
    #[prost(message, tag = "7")]
    RaiseFormat(RaiseFormat),
    /// Evicts events and audit records from memory.
    #[prost(message, tag = "8")]
    Trim(Trim),
    /// A replica was removed from the cluster.
    #[prost(message, tag = "9")]
    ForgetReplica(ForgetReplica),
}

impl From<Kind> for Command {
    fn from(kind: Kind) -> Self {
        Self { kind: Some(kind) }
    }
}

impl From<Txn> for Command {
    fn from(txn: Txn) -> Self {
        Kind::Txn(txn).into()
    }
}

/// The cluster's identity, applied once.
#[derive(Clone, PartialEq, Message)]
pub struct Form {
    /// The cluster id, which changes with each epoch.
    #[prost(string, tag = "1")]
    pub cluster: String,
    /// Survives recovery and restore.
    #[prost(string, tag = "2")]
    pub lineage: String,
    /// Starts at 0.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
}

/// A tick of the leader.
#[derive(Clone, PartialEq, Message)]
pub struct Tick {}

/// A replica's report about itself. It counts only in the term in which it was proposed, so that a report delayed by an
/// election cannot overwrite a newer one.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ReplicaReport {
    /// Its id.
    #[prost(uint64, tag = "1")]
    pub replica: u64,
    /// The newest format that its build reads.
    #[prost(uint32, tag = "2")]
    pub format_max: u32,
    /// Its build's version, for display.
    #[prost(string, tag = "3")]
    pub version: String,
    /// The last event that is durable in its history.
    #[prost(uint64, tag = "4")]
    pub events_durable: u64,
    /// The last audit record that is durable in its history.
    #[prost(uint64, tag = "5")]
    pub audit_durable: u64,
}

/// Raises the active format, once every member reads it. It never goes down.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RaiseFormat {
    /// The format.
    #[prost(uint32, tag = "1")]
    pub format: u32,
    /// All members of the cluster, including learners, as known to the proposing leader.
    #[prost(uint64, repeated, tag = "2")]
    pub members: Vec<u64>,
}

/// Removes a bounded number of events and audit records that are below these sequence numbers and outside the in-memory
/// window. The leader uses the numbers that a majority has persisted in history.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Trim {
    /// Events below this number may be removed.
    #[prost(uint64, tag = "1")]
    pub events_below: u64,
    /// Audit records below this number may be removed.
    #[prost(uint64, tag = "2")]
    pub audit_below: u64,
}

/// Drops what a removed replica reported.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ForgetReplica {
    /// Its id.
    #[prost(uint64, tag = "1")]
    pub replica: u64,
}

/// Which of a replica's two workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum Role {
    /// Runs everything but placement.
    Controllers = 0,
    /// Runs placement.
    Scheduler = 1,
}

impl Role {
    /// The prefix of the role's lease names.
    #[must_use]
    pub fn lease_prefix(self) -> &'static str {
        match self {
            Self::Controllers => "",
            Self::Scheduler => "scheduler/",
        }
    }

    /// The name of the role's lease for a shard.
    #[must_use]
    pub fn shard_lease(self, shard: crate::shard::Shard) -> String {
        format!("{}shard:{}", self.lease_prefix(), shard.0)
    }
}

/// Creates or renews a worker's session.
#[derive(Clone, PartialEq, Message)]
pub struct WorkerBeat {
    /// The worker: its replica's id.
    #[prost(string, tag = "1")]
    pub worker: String,
    /// Random for each start of the worker; a new one ends the old session.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// The role it works in.
    #[prost(enumeration = "Role", tag = "3")]
    pub role: i32,
    /// Names of the `singleton:` leases it can hold.
    #[prost(string, repeated, tag = "4")]
    pub singletons: Vec<String>,
    /// Whether the worker is shutting down, so that its leases should be handed over.
    #[prost(bool, tag = "5")]
    pub draining: bool,
    /// Whether it takes shard leases.
    #[prost(bool, tag = "6")]
    pub sharded: bool,
}

/// Releases leases, so that their successors get them immediately.
#[derive(Clone, PartialEq, Message)]
pub struct LeaseRelease {
    /// The owner.
    #[prost(string, tag = "1")]
    pub worker: String,
    /// Its incarnation.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// The leases, with the fences that it holds.
    #[prost(message, repeated, tag = "3")]
    pub leases: Vec<HeldLease>,
    /// The role.
    #[prost(enumeration = "Role", tag = "4")]
    pub role: i32,
    /// Ends the session too: the worker stops.
    #[prost(bool, tag = "5")]
    pub leave: bool,
}

/// A lease and the fence under which it is held.
#[derive(Clone, PartialEq, Message)]
pub struct HeldLease {
    /// The lease's name.
    #[prost(string, tag = "1")]
    pub lease: String,
    /// The fence.
    #[prost(message, optional, tag = "2")]
    pub fence: Option<FenceWire>,
}

/// A fence on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct FenceWire {
    /// The cluster's epoch.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The Raft term of the granting entry.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The log index of the granting entry.
    #[prost(uint64, tag = "3")]
    pub index: u64,
}

/// A transaction. Built by [`crate::tx::Tx`] and applied by the state machine. See `txn.rs` for the order of its
/// checks.
#[derive(Clone, PartialEq, Message)]
pub struct Txn {
    /// Makes it safe to propose twice.
    #[prost(message, optional, tag = "1")]
    pub idempotency: Option<Idempotency>,
    /// The lease under which it is written.
    #[prost(message, optional, tag = "2")]
    pub fence: Option<FenceCheck>,
    /// The revision of the view it was built on.
    #[prost(uint64, tag = "3")]
    pub view_rev: u64,
    /// Rows that must be as they were read.
    #[prost(message, repeated, tag = "4")]
    pub points: Vec<PointCheck>,
    /// Ranges in which nothing may have changed.
    #[prost(message, repeated, tag = "5")]
    pub ranges: Vec<RangeCheck>,
    /// Puts and deletes, including index rows.
    #[prost(message, repeated, tag = "6")]
    pub writes: Vec<Write>,
    /// Work to be done.
    #[prost(message, repeated, tag = "7")]
    pub enqueues: Vec<Enqueue>,
    /// Work that is done.
    #[prost(message, repeated, tag = "8")]
    pub finishes: Vec<Finish>,
    /// Work that is to be tried again.
    #[prost(message, repeated, tag = "9")]
    pub requeues: Vec<Requeue>,
    /// Events to publish.
    #[prost(message, repeated, tag = "10")]
    pub events: Vec<EventDraft>,
    /// The audit record to chain.
    #[prost(message, optional, tag = "11")]
    pub audit: Option<AuditDraft>,
    /// The response for the caller, stored in the idempotency record.
    #[prost(bytes = "vec", tag = "12")]
    pub response: Vec<u8>,
    /// The work row that this transaction is for, with the generation at which the run began. The row must still exist,
    /// at that generation or a later one.
    #[prost(message, optional, tag = "13")]
    pub work: Option<Finish>,
}

/// The key under which a transaction is applied at most once.
#[derive(Clone, PartialEq, Message)]
pub struct Idempotency {
    /// Principal and method.
    #[prost(string, tag = "1")]
    pub scope: String,
    /// The caller's key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// SHA-256 of the request.
    #[prost(bytes = "vec", tag = "3")]
    pub request_hash: Vec<u8>,
}

/// The lease that must be held for the transaction to be applied.
#[derive(Clone, PartialEq, Message)]
pub struct FenceCheck {
    /// The lease's name.
    #[prost(string, tag = "1")]
    pub lease: String,
    /// Its owner.
    #[prost(string, tag = "2")]
    pub worker: String,
    /// The owner's incarnation.
    #[prost(uint64, tag = "3")]
    pub incarnation: u64,
    /// The fence.
    #[prost(message, optional, tag = "4")]
    pub fence: Option<FenceWire>,
}

/// A row that was read.
#[derive(Clone, PartialEq, Message)]
pub struct PointCheck {
    /// Its table.
    #[prost(string, tag = "1")]
    pub table: String,
    /// Its key.
    #[prost(bytes = "vec", tag = "2")]
    pub key: Vec<u8>,
    /// The version that was read. 0 if the row did not exist.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// The revision at which the row was created. A row that was deleted and recreated can have the same version, but
    /// not the same creation revision.
    #[prost(uint64, tag = "4")]
    pub created_rev: u64,
}

/// A range that was scanned.
#[derive(Clone, PartialEq, Message)]
pub struct RangeCheck {
    /// Its table.
    #[prost(string, tag = "1")]
    pub table: String,
    /// First key.
    #[prost(bytes = "vec", tag = "2")]
    pub start: Vec<u8>,
    /// The exclusive end. `None` means the end of the table.
    #[prost(bytes = "vec", optional, tag = "3")]
    pub end: Option<Vec<u8>>,
}

/// A put or, without a value, a delete.
#[derive(Clone, PartialEq, Message)]
pub struct Write {
    /// The table.
    #[prost(string, tag = "1")]
    pub table: String,
    /// The key.
    #[prost(bytes = "vec", tag = "2")]
    pub key: Vec<u8>,
    /// The record.
    #[prost(bytes = "vec", optional, tag = "3")]
    pub value: Option<Vec<u8>>,
}

/// A request to run a reconciler for a key.
#[derive(Clone, PartialEq, Message)]
pub struct Enqueue {
    /// The reconciler's name.
    #[prost(string, tag = "1")]
    pub kind: String,
    /// The key to reconcile.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The minimum delay before the run.
    #[prost(uint64, tag = "3")]
    pub delay_ms: u64,
}

/// The end of a run.
#[derive(Clone, PartialEq, Message)]
pub struct Finish {
    /// The reconciler's name.
    #[prost(string, tag = "1")]
    pub kind: String,
    /// The key that was reconciled.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The generation when it began.
    #[prost(uint64, tag = "3")]
    pub generation: u64,
}

/// The end of a run that is to be repeated.
#[derive(Clone, PartialEq, Message)]
pub struct Requeue {
    /// The reconciler's name.
    #[prost(string, tag = "1")]
    pub kind: String,
    /// The key that was reconciled.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The generation when it began.
    #[prost(uint64, tag = "3")]
    pub generation: u64,
    /// The minimum delay before the next run.
    #[prost(uint64, tag = "4")]
    pub delay_ms: u64,
    /// The error. Empty if the run only asked to be repeated.
    #[prost(string, tag = "5")]
    pub error: String,
}

/// An event that has no sequence number yet.
#[derive(Clone, PartialEq, Message)]
pub struct EventDraft {
    /// For example `node.ready`.
    #[prost(string, tag = "1")]
    pub kind: String,
    /// The tenant it concerns; empty: the cluster.
    #[prost(string, tag = "2")]
    pub tenant: String,
    /// For example `node/nd_…`.
    #[prost(string, tag = "3")]
    pub subject: String,
    /// JSON.
    #[prost(bytes = "vec", tag = "4")]
    pub data: Vec<u8>,
}

/// An audit record before it is chained.
#[derive(Clone, PartialEq, Message)]
pub struct AuditDraft {
    /// The caller.
    #[prost(string, tag = "1")]
    pub actor: String,
    /// The method, as `group.method`.
    #[prost(string, tag = "2")]
    pub method: String,
    /// The target resource.
    #[prost(string, tag = "3")]
    pub resource: String,
    /// The resource's tenant.
    #[prost(string, tag = "4")]
    pub tenant: String,
    /// `ok` or an error code.
    #[prost(string, tag = "5")]
    pub outcome: String,
    /// The request's id.
    #[prost(string, tag = "6")]
    pub request_id: String,
}
