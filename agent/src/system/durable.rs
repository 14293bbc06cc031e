//! Crash-safe file writes: write a temporary file, sync it, rename it, and sync the directory.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use crate::system::{if_found, space::reserve};

/// Replaces `path` with `bytes` so that a crash leaves the old content or the new, never a mix.
pub(crate) fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_content(path, bytes, mode)?;
    sync_parent(path)
}

/// As [`write`], but a crash can bring the old content back until the directory is next synced.
pub(crate) fn write_content(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    swap(path, bytes, mode, sync)
}

/// Replaces `path` atomically but leaves its durability to the kernel.
pub(crate) fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    swap(path, bytes, mode, |_| Ok(()))
}

fn swap(path: &Path, bytes: &[u8], mode: u32, sync: fn(&File) -> io::Result<()>) -> io::Result<()> {
    let aside = aside(path);
    reserve::with(path, || {
        // A leftover file may have another mode, so create a new one.
        if_found(fs::remove_file(&aside))?;
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&aside)?;
        if let Err(error) = file.write_all(bytes).and_then(|()| sync(&file)) {
            return fs::remove_file(&aside).and(Err(error));
        }
        drop(file);
        fs::rename(&aside, path)
    })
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
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => sync(&File::open(parent)?),
        _ => Ok(()),
    }
}

fn sync(file: &File) -> io::Result<()> {
    #[cfg(test)]
    SYNCS.set(SYNCS.get() + 1);
    file.sync_all()
}

#[cfg(test)]
thread_local! {
    /// The syncs of this thread.
    pub(crate) static SYNCS: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
}

fn aside(path: &Path) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_os_string();
    name.push(".new");
    path.with_file_name(name)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_second_write_replaces_the_first_and_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        write(&path, b"one", 0o644).unwrap();
        write(&path, b"two", 0o600).unwrap();
        assert_eq!(read(&path).unwrap().unwrap(), b"two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
