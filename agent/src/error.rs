//! Why the daemon does not run.

use crate::{
    commands::JournalError, config::ConfigError, identity::IdentityError, spec::SpecError,
    system::dir_lock::LockError,
};

/// Why the daemon does not run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory is in use.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The identity cannot be read.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The node has not joined.
    #[error(
        "{dir} contains no node identity: run `palisade agent join` first, using the command that `palisade join-token create` prints"
    )]
    NotJoined {
        /// The data directory.
        dir: String,
    },
    /// The site's server cannot start.
    #[error(
        "cannot serve network boot; check that --site is a free port on an address of this node"
    )]
    Site(#[source] std::io::Error),
    /// The stored spec cannot be used.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// The journal of commands cannot be used.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// An upgraded binary cannot be chosen or started.
    #[error("cannot switch binaries: check {dir}, or remove it to run the installed binary")]
    Upgrade {
        /// The directory of downloaded binaries.
        dir: String,
        /// The system's error.
        #[source]
        source: std::io::Error,
    },
}
