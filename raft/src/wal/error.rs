//! Errors of the log.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An error from the log. It is cloned for every affected caller.
#[derive(Debug, Clone, thiserror::Error)]
pub enum WalError {
    /// The disk failed. Fatal: its content is now unknown, so the log stops.
    #[error("the log cannot {op} {}: this replica is stopping; check the disk, then restart it", file.display())]
    Io {
        /// The operation that failed.
        op: &'static str,
        /// The file.
        file: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: Arc<io::Error>,
    },
    /// Bytes that had been acknowledged are damaged or gone.
    #[error(
        "log file {} is corrupt at byte {offset}: {what}; nothing was changed and this replica does not vote; \
         rejoin with `palisade cluster repair` (an older copy of the data is also rejected)", file.display()
    )]
    Corrupt {
        /// The damaged file.
        file: PathBuf,
        /// The byte offset of the corruption.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
    /// The file belongs to another cluster or replica.
    #[error("log file {} belongs to {found}, but this is {expected}: use that replica's own data directory, or rejoin \
     with `palisade cluster repair`", file.display())]
    Foreign {
        /// The file.
        file: PathBuf,
        /// The identity in the file.
        found: String,
        /// This replica's identity.
        expected: String,
    },
    /// The file was written by a newer release.
    #[error(
        "log file {} has format {found}, but this release supports formats up to {supported}: start the newer release", file.display()
    )]
    NewerFormat {
        /// The file.
        file: PathBuf,
        /// Its format.
        found: u32,
        /// The newest format that this release supports.
        supported: u32,
    },
    /// The disk is nearly full. Entries are rejected, but votes are not. Not fatal.
    #[error("the disk under {} is nearly full ({free} bytes left, {needed} needed): free some space; writes resume automatically", dir.display())]
    NoSpace {
        /// The log's directory.
        dir: PathBuf,
        /// The free bytes.
        free: u64,
        /// The required bytes.
        needed: u64,
    },
    /// An entry is larger than a segment. Not fatal.
    #[error("an entry of {bytes} bytes is larger than a log segment can hold ({limit})")]
    TooLarge {
        /// Its size.
        bytes: u64,
        /// The largest that fits.
        limit: u64,
    },
    /// The request would make the log inconsistent. Not fatal.
    #[error("the log rejected {what}")]
    Invalid {
        /// A description of the request.
        what: String,
    },
    /// The log stopped after an earlier failure.
    #[error("the log has stopped after an earlier failure: {first}")]
    Stopped {
        /// That failure.
        first: String,
    },
    /// The log was closed.
    #[error("the log is closed")]
    Closed,
}

impl WalError {
    /// Whether only this request was rejected and the log keeps running.
    #[must_use]
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self, Self::NoSpace { .. } | Self::TooLarge { .. } | Self::Invalid { .. })
    }

    /// Whether the disk is full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        match self {
            Self::NoSpace { .. } => true,
            Self::Io { source, .. } => crate::disk::is_full(source),
            _ => false,
        }
    }

    /// Whether the log's data is damaged or lost.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Corrupt { .. } | Self::Foreign { .. } => true,
            Self::Io { source, .. } => crate::disk::is_lost(source),
            _ => false,
        }
    }

    pub(super) fn io(op: &'static str, file: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { op, file: file.to_owned(), source: Arc::new(source) }
    }

    pub(super) fn corrupt(file: &Path, offset: u64, what: impl Into<String>) -> Self {
        Self::Corrupt { file: file.to_owned(), offset, what: what.into() }
    }
}

impl From<WalError> for io::Error {
    fn from(error: WalError) -> Self {
        let kind = match &error {
            WalError::Io { source, .. } => source.kind(),
            WalError::Corrupt { .. } | WalError::Foreign { .. } | WalError::NewerFormat { .. } => {
                io::ErrorKind::InvalidData
            }
            WalError::NoSpace { .. } => io::ErrorKind::StorageFull,
            WalError::TooLarge { .. } | WalError::Invalid { .. } => io::ErrorKind::InvalidInput,
            WalError::Stopped { .. } | WalError::Closed => io::ErrorKind::BrokenPipe,
        };
        io::Error::new(kind, error)
    }
}
