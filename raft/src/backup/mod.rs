//! Backup files: a whole cluster in one file, with end-to-end checksums.
//!
//! ```text
//! magic "PALBKUP1", format, length of the header, header (JSON), CRC-32 of all of that
//! chunk: length, CRC-32 over (number, length, bytes), bytes          (repeated)
//! trailer: mark, CRC-32, chunks, bytes, SHA-256 of everything before the trailer
//! ```
//!
//! In format 2 the chunks are encrypted. The checksums cover the ciphertext, so they need no key.
//!
//! # Invariants
//! - `BAK-1` Everything read from a backup is verified: each piece by its CRC before it is used, and the whole file by
//!   its totals and SHA-256 before anything is created from it.
//! - `BAK-2` Writing and reading hold at most one chunk in memory. Only loading the state holds the whole state.
//! - `BAK-3` A backup contains the CA's key only in sealed form, and never contains the key that unseals it.
//! - `BAK-4` Without the backup key, no record or key in a format 2 backup can be read, and a restore detects any
//!   change to the file.

mod cipher;
mod format;
mod head;
mod reader;
mod seal;
mod writer;

use std::{
    io,
    path::{Path, PathBuf},
};

use palisade_state::snapshot::LoadError;

pub use cipher::Encryption;
pub use format::{FORMAT, MAX_CHUNK, Totals};
pub use head::{BackupHead, BackupMember};
pub use reader::{BackupReader, Checker, Chunks, Info};
pub use seal::{BackupKey, Sealed, SealedFile};
pub use writer::{Encoder, write_encrypted_backup};

/// An error in creating, reading or decrypting a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A file cannot be read or written.
    #[error("cannot {op} {}", file.display())]
    Io {
        /// The operation that failed.
        op: &'static str,
        /// The file.
        file: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The file is corrupt, truncated or not a backup.
    #[error("backup {} is corrupt at byte {offset}: {what}; nothing was created from it; use another backup", file.display())]
    Corrupt {
        /// The file.
        file: PathBuf,
        /// The byte offset of the corruption.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
    /// It was written by a newer release.
    #[error(
        "backup {} has format {found}, but this release supports formats up to {supported}: use the newer release", file.display()
    )]
    NewerFormat {
        /// The file.
        file: PathBuf,
        /// Its format.
        found: u32,
        /// The newest format that this release supports.
        supported: u32,
    },
    /// Its content cannot be loaded.
    #[error("backup {} contains data that this build cannot load", file.display())]
    Load {
        /// The file.
        file: PathBuf,
        /// The underlying error.
        #[source]
        source: LoadError,
    },
    /// It was sealed with another key.
    #[error(
        "backup {} was encrypted with backup key {wanted}, but {} is {given}: use the \
         pki/backup.key of the cluster that wrote it", file.display(), key.display()
    )]
    WrongKey {
        /// The backup.
        file: PathBuf,
        /// The key file that was given.
        key: PathBuf,
        /// The id of the key that it was sealed with.
        wanted: String,
        /// The id of the key that was given.
        given: String,
    },
    /// It is encrypted, and no key was given.
    #[error(
        "backup {} is encrypted with backup key {wanted}: pass --key FILE with the pki/backup.key of the cluster \
         that wrote it", file.display()
    )]
    KeyNeeded {
        /// The backup.
        file: PathBuf,
        /// The id of its key.
        wanted: String,
    },
    /// The checksums match, but authentication failed.
    #[error(
        "backup {} was altered after it was written: authentication failed at byte {offset}; nothing was created \
         from it; use another backup, and check who can write to this one", file.display()
    )]
    Altered {
        /// The file.
        file: PathBuf,
        /// Where the first piece that fails begins.
        offset: u64,
    },
    /// A file that should hold a backup key does not.
    #[error("{} is not a backup key: it has {bytes} bytes, but a key has {}", file.display(), seal::KEY_BYTES)]
    NoKey {
        /// The file.
        file: PathBuf,
        /// Its length.
        bytes: u64,
    },
    /// The cipher failed.
    #[error("cannot encrypt the backup")]
    Seal,
    /// Something is too large, or cannot be encoded.
    #[error("cannot back up {0}")]
    Unfit(String),
    /// The state cannot be encoded.
    #[error("the state cannot be encoded")]
    Encode(#[from] serde_json::Error),
}

impl BackupError {
    fn io(op: &'static str, file: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { op, file: file.to_owned(), source }
    }

    fn corrupt(file: &Path, offset: u64, what: impl Into<String>) -> Self {
        Self::Corrupt { file: file.to_owned(), offset, what: what.into() }
    }
}

#[cfg(test)]
mod encryption_tests;
#[cfg(test)]
pub(crate) mod tests;
