//! The options for starting a replica.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use palisade_state::{ReplicaId, Rt};

use crate::{
    Build, Disk, Identity, IdentityError, MembershipTuning, Neighbours, PeerTls, TlsError,
    history::HistorySizes, peer::Transport, snapshots::SnapshotsError, wal,
};

/// Times and sizes. The defaults are for a local network and a disk that syncs in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// The shortest election time-out.
    pub election_min: Duration,
    /// The longest one, and the length of the leader's lease.
    pub election_max: Duration,
    /// A follower starts an election after this long without a message. `None` relies on openraft's timers alone.
    pub silence: Option<Duration>,
    /// Whether a refused connection means that the process is gone. That does not hold behind a proxy or NAT.
    pub refused_means_gone: bool,
    /// How often the leader advances the cluster's clock while something waits on it.
    pub tick: Duration,
    /// The log bytes written since the last snapshot that trigger a new one. If the last snapshot is larger, its size
    /// is the threshold instead, up to 16 times this value.
    pub snapshot_log_bytes: u64,
    /// How often the snapshot threshold is checked.
    pub snapshot_check: Duration,
    /// How many entries covered by a snapshot are kept for slightly lagging followers.
    pub keep_entries: u64,
    /// Entries that may be in flight at a time.
    pub pipeline: usize,
    /// How long a caller waits for a leader or a quorum.
    pub patience: Duration,
    /// How long a stopping leader waits for its successor.
    pub handover: Duration,
    /// The log's sizes.
    pub log: LogSizes,
    /// How much history is kept.
    pub history: HistorySizes,
    /// Timeouts and limits for membership changes.
    pub membership: MembershipTuning,
    /// The shortest time between two reports of what is durable in history.
    pub report: Duration,
    /// The release that this replica claims to run. It differs from this build only when rehearsing an upgrade.
    pub build: Build,
    /// Peers detect a dead process within this time. A process is declared a copy if an earlier one with the same id is
    /// still heard from this long after it appeared.
    pub copy_hold: Duration,
}

/// Sizes of the log's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogSizes {
    /// The size of a segment.
    pub segment_bytes: u64,
    /// The size of the first segment. Later ones grow.
    pub first_segment_bytes: u64,
    /// Free space below which writes are refused.
    pub reserve_bytes: u64,
}

impl Default for LogSizes {
    fn default() -> Self {
        let wal::Options { segment_bytes, first_segment_bytes, reserve_bytes, .. } =
            wal::Options::default();
        Self { segment_bytes, first_segment_bytes, reserve_bytes }
    }
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(500),
            election_max: Duration::from_millis(1000),
            silence: Some(Duration::from_millis(400)),
            refused_means_gone: true,
            tick: Duration::from_millis(500),
            snapshot_log_bytes: 64 << 20,
            snapshot_check: Duration::from_secs(1),
            keep_entries: 1000,
            pipeline: 4,
            patience: Duration::from_secs(5),
            handover: Duration::from_secs(2),
            log: LogSizes::default(),
            history: HistorySizes::default(),
            membership: MembershipTuning::default(),
            report: Duration::from_secs(10),
            build: Build::default(),
            copy_hold: Duration::from_secs(15),
        }
    }
}

impl Tuning {
    pub(crate) fn openraft(&self, cluster: &str) -> Result<Arc<openraft::Config>, StartError> {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let config = openraft::Config {
            cluster_name: cluster.to_owned(),
            heartbeat_interval: ms(self.heartbeat),
            election_timeout_min: ms(self.election_min),
            election_timeout_max: ms(self.election_max),
            enable_pre_vote: Some(true),
            // A restarted leader must win a new term, because the term is the state machine's fencing token.
            enable_leader_restore: Some(false),
            broadcast_submitted_on_append: Some(true),
            max_payload_entries: 1024,
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: self.keep_entries,
            purge_batch_size: (self.keep_entries / 4).clamp(1, 256),
            backoff: Some("50ms 100ms 200ms ...500ms".to_owned()),
            // A snapshot has no deadline of its own: it ends with the leadership or with the connection.
            install_snapshot_timeout: 600_000,
            ..openraft::Config::default()
        };
        config.validate().map(Arc::new).map_err(|error| StartError::Tuning(error.to_string()))
    }
}

/// One member at formation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its id.
    pub id: ReplicaId,
    /// Where peers reach it, `host:port`.
    pub peer_addr: String,
    /// Where operators and agents reach it, `host:port`.
    pub api_addr: String,
}

/// How a replica is connected to its peers.
pub enum Wires {
    /// Mutual TLS over TCP.
    Tls {
        /// Where to listen for peers.
        listen: SocketAddr,
        /// The certificates.
        tls: PeerTls,
    },
    /// A custom transport, for simulations.
    Custom(Arc<dyn Transport>),
}

/// The options for starting a replica.
pub struct ReplicaOptions {
    /// The data directory.
    pub dir: PathBuf,
    /// The disk.
    pub disk: Disk,
    /// The replica's identity.
    pub identity: Identity,
    /// How its peers are reached.
    pub wires: Wires,
    /// Times and sizes.
    pub tuning: Tuning,
    /// The runtime that provides time, randomness and tasks for the whole replica.
    pub rt: Rt,
    /// What it knows about its peers, and what it shares with them.
    pub neighbours: Neighbours,
}

impl ReplicaOptions {
    /// A replica on the machine's disk, with peers over TLS, and default times and sizes.
    #[must_use]
    pub fn new(dir: PathBuf, identity: Identity, listen: SocketAddr, tls: PeerTls, rt: Rt) -> Self {
        let (disk, tuning) = (Disk::real(), Tuning::default());
        let (wires, neighbours) = (Wires::Tls { listen, tls }, Neighbours::default());
        Self { dir, disk, identity, wires, tuning, rt, neighbours }
    }
}

/// Why a replica did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be created or read.
    #[error("cannot use data directory {}", dir.display())]
    Dir {
        /// The directory.
        dir: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// The data directory is in use.
    #[error(transparent)]
    Lock(#[from] crate::disk::LockError),
    /// The data directory's identity is missing, unreadable or another replica's.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The replica was removed from its cluster.
    #[error("{0}")]
    Removed(String),
    /// The replica's log has lost entries that it had acknowledged.
    #[error("{0}")]
    Lost(String),
    /// The data directory was found to be a copy of another one in use.
    #[error("{0}")]
    Copy(String),
    /// The log cannot be opened.
    #[error(transparent)]
    Log(#[from] wal::WalError),
    /// The snapshots cannot be read.
    #[error(transparent)]
    Snapshots(#[from] SnapshotsError),
    /// There is not enough free space for a new log.
    #[error(
        "the disk under {} has {free_mib} MiB free, but a new replica needs {needed_mib} MiB: free some space, \
         or use another directory", dir.display()
    )]
    NoRoom {
        /// The data directory.
        dir: PathBuf,
        /// The free space, in MiB.
        free_mib: u64,
        /// The log's reserve plus its first segment, in MiB.
        needed_mib: u64,
    },
    /// No good snapshot covers the beginning of the log.
    #[error(
        "the log starts after index {purged}, and no intact snapshot covers the earlier entries ({damage}): this \
         replica cannot start from its own data; rejoin with `palisade cluster repair`"
    )]
    Gap {
        /// Up to where the log was purged.
        purged: u64,
        /// What is wrong with the snapshots.
        damage: String,
    },
    /// The TLS material cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The peer address cannot be listened on.
    #[error("cannot listen for peers on {addr}: is another process using it?")]
    Listen {
        /// The address.
        addr: SocketAddr,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// The timing settings are inconsistent.
    #[error("the consensus settings are inconsistent: {0}")]
    Tuning(String),
    /// The revoked keys cannot be read.
    #[error("cannot read the revoked keys from the replica's state: {0}")]
    Revoked(String),
    /// Consensus did not start.
    #[error("consensus did not start: {0}")]
    Consensus(String),
}

impl StartError {
    /// Whether the replica's data is damaged or lost, so that it must be repaired.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Identity(error) => error.is_damage(),
            Self::Log(error) => error.is_damage(),
            Self::Snapshots(error) => error.is_damage(),
            Self::Gap { .. } | Self::Lost(_) => true,
            _ => false,
        }
    }
}

/// Why a cluster was not formed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormError {
    /// This replica is not among the members.
    #[error("replica {0} is not among the members of the cluster to be formed")]
    NotAMember(ReplicaId),
    /// Consensus refused.
    #[error("consensus refused to form the cluster: {0}")]
    Refused(String),
    /// No quorum was reached.
    #[error("the cluster was not formed")]
    Store(#[from] palisade_state::StoreError),
}

pub(crate) fn nodes(members: &[Member]) -> BTreeMap<u64, crate::types::Node> {
    members
        .iter()
        .map(|member| {
            let (peer_addr, api_addr) = (member.peer_addr.clone(), member.api_addr.clone());
            (member.id.0, crate::types::Node { peer_addr, api_addr })
        })
        .collect()
}
