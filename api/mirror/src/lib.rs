//! Copies a directory tree through a tunnel, and in later passes only what has changed. `docs/internals/volumes.md`
//! describes the protocol. Everything here blocks, except [`over`].
//!
//! # Invariants
//! - `VOL-5` The sender follows no link and changes nothing, whatever happens to its tree meanwhile.
//! - `VOL-6` The receiver writes only below its target, whatever it is sent. A pass succeeds only when every block has
//!   been read back with the sender's hash, and is on disk.
#![allow(clippy::disallowed_methods, reason = "these are real files and sockets, never simulated")]

mod attributes;
mod blocks;
mod changes;
pub mod exchange;
pub mod index;
mod link;
pub mod listing;
pub mod local;
pub mod merge;
mod receive;
mod send;
mod system;
#[cfg(test)]
mod tests;
mod walk;
mod wire;

use std::{
    io,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

pub use link::{Link, over};
pub use receive::{SAME_NAME, Target, receive};
pub use send::{Source, send};
pub use system::is_system_file;
pub use walk::{Except, disk_usage, touch_changed_since};

/// The progress of some work, and the means to stop it.
#[derive(Debug, Default)]
pub struct Meter {
    bytes: AtomicU64,
    files: AtomicU64,
    is_cancelled: AtomicBool,
}

impl Meter {
    /// How many bytes have been handled.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Sets that number.
    pub fn set(&self, bytes: u64) {
        self.bytes.store(bytes, Relaxed);
    }

    /// How many files have been handled. Many small ones take long, and add few bytes.
    #[must_use]
    pub fn files(&self) -> u64 {
        self.files.load(Relaxed)
    }

    /// Sets that number.
    pub fn set_files(&self, files: u64) {
        self.files.store(files, Relaxed);
    }

    pub(crate) fn count_file(&self) {
        self.files.fetch_add(1, Relaxed);
    }

    /// Makes the work fail soon.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Relaxed);
    }

    /// Counts bytes.
    ///
    /// # Errors
    /// The work was cancelled.
    pub fn add(&self, bytes: u64) -> io::Result<()> {
        self.bytes.fetch_add(bytes, Relaxed);
        match self.is_cancelled.load(Relaxed) {
            true => Err(io::Error::other("it was cancelled")),
            false => Ok(()),
        }
    }
}

/// What a pass has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The size of the files, without their holes.
    pub bytes: u64,
    /// How many of those bytes had to be sent.
    pub sent: u64,
    /// How many entries changed or vanished while they were read.
    pub changed: u64,
    /// How many device files, set-id bits and privileged attributes the receiver left out.
    pub dropped: u64,
    /// [`Source::note`].
    pub note: Vec<u8>,
}
