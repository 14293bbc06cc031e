//! Operations on the data of a stopped replica: checking for damage, reading a survivor, and creating the data of a new
//! epoch.
//!
//! # Invariants
//! - `OFF-1` Data created here has the state as its newest snapshot, an empty log after it, and a vote that no entry
//!   outranks. So the next leader has a higher term than any leader of the old epoch.
//! - `OFF-2` Reading a survivor loses nothing and acknowledges nothing: it changes no more than a start would.

mod examine;
mod new_epoch;
mod seed;
mod survivor;

use std::{io, path::PathBuf};

use palisade_state::{ApplyError, TxError};

use crate::{
    IdentityError, SnapshotsError, StartError,
    disk::{LockError, is_lost},
    snapshot_file::SnapshotError,
    wal::WalError,
};

pub use examine::{Examined, examine};
pub use new_epoch::Reborn;
pub use seed::{seed, seed_files};
pub use survivor::{Survivor, SurvivorMember};

/// Why a replica's data cannot be read or created.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// A directory cannot be used.
    #[error("cannot use data directory {}", dir.display())]
    Dir {
        /// The directory.
        dir: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The directory cannot be locked, usually because a replica is running in it.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// Its identity is missing, unreadable or another replica's.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// Its replica was removed from the cluster, or it is a copy.
    #[error("{0}")]
    Removed(String),
    /// Its log has lost entries that it had acknowledged.
    #[error("{0}")]
    Lost(String),
    /// It has no identity: no replica has run on it.
    #[error("{} has no identity.json: no replica has ever run on it", dir.display())]
    Unused {
        /// The directory.
        dir: PathBuf,
    },
    /// Its log cannot be used.
    #[error(transparent)]
    Log(#[from] WalError),
    /// Its snapshots cannot be used.
    #[error(transparent)]
    Snapshots(#[from] SnapshotsError),
    /// A snapshot cannot be written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// There is a gap between its snapshots and its log.
    #[error(transparent)]
    Gap(#[from] Box<StartError>),
    /// An entry of the log cannot be read.
    #[error("entry {index} of the log in {} cannot be read", dir.display())]
    Entry {
        /// The data directory.
        dir: PathBuf,
        /// The entry's index.
        index: u64,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// An entry of the log cannot be applied.
    #[error("the log in {} cannot be applied", dir.display())]
    Apply {
        /// The data directory.
        dir: PathBuf,
        /// The underlying error.
        #[source]
        source: ApplyError,
    },
    /// The replica was never a member of a formed cluster.
    #[error("{} contains no formed cluster: there is nothing to recover from", dir.display())]
    Nothing {
        /// The data directory.
        dir: PathBuf,
    },
    /// The directory already contains a log.
    #[error("{} already contains a log", dir.display())]
    Taken {
        /// The data directory.
        dir: PathBuf,
    },
    /// The first entry of the new epoch cannot be built.
    #[error("cannot build the first entry of the new epoch")]
    Build(#[from] TxError),
    /// The state machine rejected the first entry of the new epoch.
    #[error("the state machine rejected the first entry of the new epoch: {0}")]
    Refused(String),
    /// The membership cannot be created.
    #[error("cannot create the membership of the new epoch: {0}")]
    Membership(String),
    /// Something cannot be encoded.
    #[error("cannot encode the snapshot of the new epoch")]
    Encode(#[from] serde_json::Error),
}

impl OfflineError {
    /// Whether the replica's data is damaged or lost. False if it is in use, from a newer release, or inaccessible to
    /// this user.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Dir { source, .. } => is_lost(source),
            Self::Identity(error) => error.is_damage(),
            Self::Log(error) => error.is_damage(),
            Self::Snapshots(error) => error.is_damage(),
            Self::Snapshot(error) => error.is_damage(),
            Self::Gap(error) => error.is_damage(),
            Self::Lock(LockError::Io { source, .. }) => is_lost(source),
            Self::Lost(_) => true,
            _ => false,
        }
    }
}
