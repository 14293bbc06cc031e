//! The agent's own records. A write that finds the disk full takes its space from the reserve.

use std::{fs, io, path::Path};

use palisade_files::{Durability, Writer};

use crate::system::{if_found, space::reserve};

/// Replaces `path` with `bytes` so that a crash leaves the old content or the new, never a mix.
pub(crate) fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_content(path, bytes, mode)?;
    sync_parent(path)
}

/// As [`write`], but a crash can bring the old content back until the directory is next synced.
pub(crate) fn write_content(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    count_sync();
    swap(path, bytes, mode, Durability::Content)
}

/// Replaces `path` atomically but leaves its durability to the kernel.
pub(crate) fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    swap(path, bytes, mode, Durability::None)
}

fn swap(path: &Path, bytes: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    reserve::with(path, || Writer::new(mode).durability(durability).write(path, bytes))
}

/// The content, or `None` when there is no such file.
pub(crate) fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    if_found(fs::read(path))
}

/// Removes `path` if it is there, durably.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    if_found(fs::remove_file(path))?.map_or(Ok(()), |()| sync_parent(path))
}

fn sync_parent(path: &Path) -> io::Result<()> {
    count_sync();
    palisade_files::sync_parent(path)
}

fn count_sync() {
    #[cfg(test)]
    SYNCS.set(SYNCS.get() + 1);
}

#[cfg(test)]
thread_local! {
    /// The syncs of this thread.
    pub(crate) static SYNCS: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
}
