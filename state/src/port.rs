//! The ports: the only interfaces between Palisade's modules and the outside world.
//!
//! `Store` is the only access to state. `Runtime` provides time, randomness and tasks. Production implements them with
//! Raft and tokio; tests and the simulator implement them in memory. Nothing in this file has side effects of its own.

use std::{fmt, sync::Arc, time::Duration};

use futures::future::BoxFuture;

use crate::{
    change::Watch,
    command::{Command, Outcome},
    view::View,
};

/// A shared handle to the runtime port.
pub type Rt = Arc<dyn Runtime>;

/// A shared handle to the state port.
pub type SharedStore = Arc<dyn Store>;

/// Time, randomness and tasks.
pub trait Runtime: Send + Sync + 'static {
    /// Monotonic time since some fixed moment of this process; never goes back.
    fn now(&self) -> Duration;

    /// Wall-clock milliseconds since the Unix epoch. For display, never for decisions.
    fn wall_ms(&self) -> u64;

    /// Ends after `duration` of monotonic time.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;

    /// Runs a task until it ends. The task's owner keeps a way to stop it.
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>);

    /// A random number, from the seed in simulation and from the system elsewhere.
    fn random(&self) -> u64;

    /// A named point at which the simulator may crash this process. Does nothing elsewhere.
    fn crash_point(&self, _name: &'static str) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// A crash point for synchronous code. The simulator ends the process as soon as the running task yields, and
    /// discards what it did after this point.
    fn reach(&self, _point: &'static str) {}

    /// Adds an event to the simulator's trace hash; does nothing elsewhere.
    fn trace(&self, _event: &[u64]) {}
}

/// Runs `work` for at most `limit`; `None` when the time ran out first.
pub async fn timeout<T: Send>(
    rt: &dyn Runtime,
    limit: Duration,
    work: impl Future<Output = T> + Send,
) -> Option<T> {
    let work = std::pin::pin!(work);
    match futures::future::select(work, rt.sleep(limit)).await {
        futures::future::Either::Left((value, _)) => Some(value),
        futures::future::Either::Right(((), _)) => None,
    }
}

/// A random duration between 0.5 and 1.5 times `base`, so that retries do not synchronize.
#[must_use]
pub fn jittered(rt: &dyn Runtime, base: Duration) -> Duration {
    let permille = u32::try_from(500 + rt.random() % 1001).unwrap_or(1000);
    base.saturating_mul(permille) / 1000
}

/// Why a store operation failed. These errors concern reaching a quorum; a transaction's own rejections are in
/// [`Outcome`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// No leader with a quorum within the deadline; nothing was proposed, or it is certain that
    /// nothing was applied.
    #[error("no quorum of replicas responded within {waited_ms} ms")]
    NoQuorum {
        /// How long the caller waited.
        waited_ms: u64,
    },
    /// The command was proposed and its outcome is unknown: it may still be applied. A retry is safe only with an
    /// idempotency key or a version guard.
    #[error(
        "the outcome is unknown: the write was not confirmed in time, or the leader has changed"
    )]
    Unknown,
    /// The leader's disk is nearly full. Reads work for as long as it leads.
    #[error("the leader's disk is nearly full: {0}")]
    NoSpace(String),
    /// A new leader cannot confirm the current state, because too few replicas have the space to store an entry.
    #[error("too many replicas have a full disk to confirm the current state: {0}")]
    DisksFull(String),
    /// What was proposed is over a limit.
    #[error("too large: {0}")]
    TooLarge(String),
    /// The command breaks a rule, so every replica would reject it. This is a bug in the code that built it.
    #[error("invalid command: {0}")]
    Invalid(String),
    /// There is no such revision yet.
    #[error("revision {revision} does not exist yet; the cluster is at {current}")]
    NotReached {
        /// The requested revision.
        revision: u64,
        /// The committed revision.
        current: u64,
    },
    /// The revision exists, but this replica has not caught up with it.
    #[error(
        "this replica is behind: it has applied up to {applied} and did not reach {revision} within {waited_ms} ms"
    )]
    Behind {
        /// The requested revision.
        revision: u64,
        /// The last index that this replica has applied.
        applied: u64,
        /// How long the caller waited.
        waited_ms: u64,
    },
    /// This replica is stopping or was removed from the cluster.
    #[error("this replica is not serving: {0}")]
    Unavailable(String),
}

/// Access to the replicated state.
pub trait Store: Send + Sync + 'static {
    /// This replica's newest view, at once; may be behind the leader.
    fn view(&self) -> View;

    /// A view that contains every write acknowledged before the call (ReadIndex).
    fn linearizable(&self) -> BoxFuture<'_, Result<View, StoreError>>;

    /// Waits until this replica has applied `revision`.
    fn at_revision(&self, revision: u64) -> BoxFuture<'_, Result<View, StoreError>>;

    /// Proposes a command, locally or through the leader, and returns its outcome.
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, StoreError>>;

    /// Proposes with a shorter timeout than the store's own. After `limit` it reports no quorum, if nothing can have
    /// been applied. A store without timeouts behaves like [`Store::propose`].
    fn propose_within(
        &self,
        command: Command,
        limit: Duration,
    ) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        let _ = limit;
        self.propose(command)
    }

    /// A stream of change sets, one for each published batch, from now on.
    fn watch(&self) -> Watch;

    /// A stream of all change sets after `revision`. It starts with
    /// [`WatchEvent::Reset`](crate::change::WatchEvent::Reset) if that revision is no longer retained.
    fn watch_from(&self, revision: u64) -> Watch;

    /// This replica's id.
    fn replica(&self) -> ReplicaId;

    /// This replica's view of its cluster, for display.
    fn status(&self) -> ClusterStatus;

    /// Whether a replica is known to run and to call its peers, but not to accept their calls, as behind a firewall.
    /// For this replica itself, that is true only while the others can do without it.
    fn is_firewalled(&self, replica: ReplicaId) -> bool {
        let _ = replica;
        false
    }

    /// Tests this replica's link to each other member, on new connections. It needs no quorum, and takes up to two
    /// election timeouts.
    fn links(&self) -> BoxFuture<'_, Vec<Link>> {
        Box::pin(std::future::ready(Vec::new()))
    }
}

/// What happens when one replica calls another on a new connection.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "camelCase")]
pub enum Reach {
    /// Small and large calls succeed.
    Ok,
    /// The port refuses the connection.
    Refused,
    /// No connection opens.
    Dropped,
    /// A connection opens, but a call gets no response.
    Stalled,
    /// A small call succeeds, and a large one gets no response.
    LosesLarge,
    /// A connection opens, but a call fails at once.
    Rejected,
    /// A result that only a later release knows.
    #[serde(other)]
    Unknown,
}

/// One replica's test of its link to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Link {
    /// The replica that was called.
    pub to: ReplicaId,
    /// The result.
    pub reach: Reach,
    /// Whether that replica sent anything during the test, on any connection.
    #[serde(rename = "heard")]
    pub is_heard: bool,
}

/// A control-plane member. Taken from a committed log index (or the formation of the cluster);
/// never reused.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
#[serde(transparent)]
pub struct ReplicaId(pub u64);

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// One member as [`ClusterStatus`] shows it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberStatus {
    /// Its id.
    pub id: ReplicaId,
    /// Where its peers reach it, `host:port`.
    pub peer_addr: String,
    /// Where operators and agents reach it, `host:port`.
    pub api_addr: String,
    /// Whether it votes, or only follows.
    pub voter: bool,
    /// Whether it leads, as far as the responding replica knows.
    pub leader: bool,
    /// The last index it acknowledged; known to the leader only.
    pub matched_index: Option<u64>,
    /// How many entries it is behind the leader's last; known to the leader only.
    pub lag: Option<u64>,
    /// Milliseconds since it last responded to the leader; known to the leader only.
    pub last_ack_ms: Option<u64>,
    /// The same, as the leader has last told this voter.
    #[serde(skip)]
    pub reported_silence_ms: Option<u64>,
    /// Whether it takes no leadership, no leases and no agents.
    #[serde(default)]
    pub drained: bool,
    /// A learner's progress in joining; known to the leader only.
    #[serde(default)]
    pub phase: Option<String>,
    /// The release that it runs, as it last reported.
    #[serde(default)]
    pub version: Option<String>,
    /// The newest format that it reads, as it last reported.
    #[serde(default)]
    pub format_max: Option<u32>,
}

/// A disk with too little free space. Its replica accepts no writes while it leads.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Shortage {
    /// The replica that uses the disk.
    pub replica: ReplicaId,
    /// The directory on that disk.
    pub path: String,
    /// The free bytes.
    pub free_bytes: u64,
    /// The required bytes.
    pub needed_bytes: u64,
}

impl Shortage {
    /// Describes the shortage without the path, for callers who should not see the machine's layout.
    #[must_use]
    pub fn in_brief(&self) -> String {
        let Self { replica, free_bytes, needed_bytes, .. } = self;
        format!("replica {replica} has {free_bytes} bytes free, but needs {needed_bytes}")
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { replica, path, free_bytes, needed_bytes } = self;
        write!(
            f,
            "replica {replica} has {free_bytes} bytes ({} MiB) free under {path}, but needs {needed_bytes} ({} MiB)",
            free_bytes >> 20,
            needed_bytes >> 20
        )
    }
}

/// A replica that is enrolled but has not joined yet.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PendingJoin {
    /// The id that it was given.
    pub id: ReplicaId,
    /// Where its peers will reach it, `host:port`.
    pub peer_addr: String,
    /// Where operators and agents will reach it, `host:port`.
    pub api_addr: String,
    /// The member that it replaces.
    pub replaces: Option<ReplicaId>,
    /// Milliseconds since it was enrolled, on the cluster's clock.
    pub for_ms: u64,
}

/// A membership change in progress. It is waiting for members that do not respond.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PendingChange {
    /// The voters until the change completes. Empty once the old voters no longer count.
    pub from: Vec<ReplicaId>,
    /// The voters after the change.
    pub to: Vec<ReplicaId>,
}

/// What a replica knows of its cluster.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatus {
    /// The cluster id, which changes with each epoch.
    pub cluster: String,
    /// The lineage, which survives recovery and restore.
    pub lineage: String,
    /// Raised by each restore or recovery.
    pub epoch: u64,
    /// The responding replica.
    pub replica: ReplicaId,
    /// The leader, if one is known.
    pub leader: Option<ReplicaId>,
    /// The Raft term.
    pub term: u64,
    /// The last index in the responding replica's log.
    pub last_index: u64,
    /// The last index known committed.
    pub committed_index: u64,
    /// The last index applied.
    pub applied_index: u64,
    /// The index of the newest snapshot, if one was taken.
    pub snapshot_index: Option<u64>,
    /// `leader`, `follower`, `candidate`, `learner` or `stopped`.
    pub state: String,
    /// All members by id.
    pub members: Vec<MemberStatus>,
    /// Why this replica does not serve, if it does not.
    pub fault: Option<String>,
    /// The format in which entries are written: every member reads it.
    #[serde(default)]
    pub format: u32,
    /// Non-fatal warnings about the responding replica.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The responding replica's disk shortage, if its disk is nearly full.
    #[serde(default)]
    pub no_space: Option<Shortage>,
    /// The enrolled replicas that have not joined yet, sorted by id.
    #[serde(default)]
    pub pending: Vec<PendingJoin>,
    /// The membership change in progress, if any.
    #[serde(default)]
    pub change: Option<PendingChange>,
}
