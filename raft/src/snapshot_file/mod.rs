//! Snapshot files: CRC-checked chunks between a header and a trailer, written to a temporary file and renamed when
//! complete.
//!
//! ```text
//! header   "PALSNAP1", format u32, cluster [16], last term u64, last index u64,
//!          len u32 + membership bytes, len u32 + counts bytes, crc u32 over all of it
//! chunk    len u32 (1 to 16 MiB), crc u32 over number u64, len and bytes; bytes
//! trailer  0xffff_ffff, crc u32 over the rest of it, chunks u64, bytes u64, running crc u32 over header and bytes
//! ```
//! Integers are little-endian; nothing follows the trailer. A peer is sent exactly the file's bytes, so one parser
//! checks both.
//!
//! * S1 A file is named `<index>-<term>.snap` only when it is complete and durable.
//! * S2 No part of a snapshot is used before all of it was verified, which [`SnapshotReader::open`] does. Anything
//!   built during verification is used only if verification succeeds.

mod format;
mod keep;
mod reader;
mod receiver;
mod writer;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) use self::format::Head;
pub use self::format::{MAX_CHUNK, Totals};
pub(crate) use self::keep::surplus;
pub use self::keep::{clean, set_aside};
pub(crate) use self::keep::{keep_newest, newest_good_with};
pub(crate) use self::reader::SnapshotReader;
pub use self::receiver::Part;
pub(crate) use self::receiver::{SnapshotReceiver, clean_parts};
pub(crate) use self::writer::SnapshotWriter;
use crate::wal::Position;

/// An error in reading or writing a snapshot file.
#[derive(Debug, Clone, thiserror::Error)]
pub enum SnapshotError {
    /// The disk failed or is full.
    #[error("cannot {op} snapshot file {}", file.display())]
    Io {
        /// The operation that failed.
        op: &'static str,
        /// The file.
        file: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: Arc<io::Error>,
    },
    /// The bytes are damaged, or fewer or more than they should be.
    #[error("snapshot file {} is corrupt at byte {offset}: {what}", file.display())]
    Corrupt {
        /// The damaged file.
        file: PathBuf,
        /// The byte offset of the corruption.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
    /// It was written by a newer release.
    #[error("snapshot file {} has format {found}, but this release supports formats up to {supported}: start the newer release", file.display())]
    NewerFormat {
        /// The file.
        file: PathBuf,
        /// Its format.
        found: u32,
        /// The newest format that this release supports.
        supported: u32,
    },
    /// It belongs to another cluster.
    #[error("snapshot file {} belongs to another cluster", file.display())]
    Foreign {
        /// The file.
        file: PathBuf,
    },
    /// The caller gave a chunk that is empty or too large.
    #[error("a snapshot chunk has {bytes} bytes: it must have 1 to {limit}", limit = MAX_CHUNK)]
    ChunkSize {
        /// Its size.
        bytes: usize,
    },
}

impl SnapshotError {
    /// Whether the snapshot's data is damaged or lost.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Corrupt { .. } | Self::Foreign { .. } => true,
            Self::Io { source, .. } => crate::disk::is_lost(source),
            Self::NewerFormat { .. } | Self::ChunkSize { .. } => false,
        }
    }

    fn io(op: &'static str, file: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { op, file: file.to_owned(), source: Arc::new(source) }
    }

    /// The file that it is about.
    #[must_use]
    pub fn file(&self) -> Option<&Path> {
        match self {
            Self::Io { file, .. }
            | Self::Corrupt { file, .. }
            | Self::NewerFormat { file, .. }
            | Self::Foreign { file } => Some(file),
            Self::ChunkSize { .. } => None,
        }
    }

    /// Whether the disk was full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if crate::disk::is_full(source))
    }

    /// Whether the failure is temporary, and so says nothing about the file.
    pub(super) fn is_passing(&self) -> bool {
        use io::ErrorKind::{Interrupted, OutOfMemory, PermissionDenied, WouldBlock};
        let Self::Io { source, .. } = self else { return false };
        let no_handles = [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE];
        matches!(source.kind(), Interrupted | OutOfMemory | PermissionDenied | WouldBlock)
            || source
                .raw_os_error()
                .is_some_and(|raw| no_handles.iter().any(|errno| errno.raw_os_error() == raw))
    }

    fn corrupt(file: &Path, offset: u64, what: impl Into<String>) -> Self {
        Self::Corrupt { file: file.to_owned(), offset, what: what.into() }
    }
}

impl From<SnapshotError> for io::Error {
    fn from(error: SnapshotError) -> Self {
        let kind = match &error {
            SnapshotError::Io { source, .. } => source.kind(),
            SnapshotError::ChunkSize { .. } => io::ErrorKind::InvalidInput,
            _ => io::ErrorKind::InvalidData,
        };
        io::Error::new(kind, error)
    }
}

/// A summary of a complete, verified snapshot file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SnapshotInfo {
    /// The file.
    pub path: PathBuf,
    /// Its header.
    pub head: Head,
    /// How many chunks and bytes it holds.
    pub totals: Totals,
    /// The file's length.
    pub file_bytes: u64,
    /// The running checksum in its trailer.
    pub crc: u32,
}

fn file_name(position: Position) -> String {
    format!("{}-{}.snap", position.index, position.term)
}

fn position_of(name: &str) -> Option<Position> {
    let (index, term) = name.strip_suffix(".snap")?.split_once('-')?;
    let position = Position { term: term.parse().ok()?, index: index.parse().ok()? };
    (file_name(position) == name).then_some(position)
}

#[cfg(test)]
mod tests;
