//! What this machine remembers about mounted directories, so that it reads only the files that have changed. All of it is
//! in the cache directory and only saves time, so a failure to store it is not reported. Everything here blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
};

use palisade_mirror::{
    Except,
    exchange::Entry,
    index::{Index, Memo},
    listing::{IGNORED, Listing, fingerprint, list_with},
};
use sha2::{Digest, Sha256};

use super::{
    engine::cache_directory,
    ignored::is_unreadable_data,
    keys::DEV_DIRECTORY,
    pack::{Archive, pack},
};
use crate::output::Outcome;

/// The file with one kind of facts about a directory. `None` if the user has no home directory.
fn cache_file(root: &Path, kind: &str) -> Option<PathBuf> {
    let name =
        hex::encode(Sha256::digest(root.canonicalize().ok()?.as_os_str().as_encoded_bytes()));
    Some(cache_directory()?.join("directories").join(name).with_extension(kind))
}

/// Runs a pass over a directory that leaves out its unreadable data.
fn with_index<T>(
    root: &Path,
    pass: impl FnOnce(&mut Index, Except<'_>) -> io::Result<T>,
) -> io::Result<T> {
    let mut index = cache_file(root, "").map(Index::open).unwrap_or_default();
    let unreadable = |path: &Path| is_unreadable_data(&root.join(path));
    let found = pass(&mut index, Except { names: &[DEV_DIRECTORY], unreadable: &unreadable })?;
    let _ = index.save();
    Ok(found)
}

/// Lists a mounted directory.
pub(super) fn list(root: &Path) -> io::Result<Listing> {
    with_index(root, |index, except| list_with(root, except, index))
}

/// The same with sizes and stamps.
pub(super) fn scan(root: &Path) -> io::Result<BTreeMap<String, Entry>> {
    with_index(root, |index, except| index.scan(root, |_| true, except, &BTreeSet::new()))
}

/// The fingerprint of its listing.
pub(super) fn fingerprint_of(root: &Path) -> io::Result<String> {
    let names = [&IGNORED[..], &[DEV_DIRECTORY]].concat();
    let unreadable = |path: &Path| is_unreadable_data(&root.join(path));
    let except = Except { names: &names, unreadable: &unreadable };
    let memo = cache_file(root, "fingerprint").and_then(|file| Memo::open(file, root, except));
    if let Some(known) = memo.as_ref().and_then(Memo::get) {
        return Ok(known);
    }

    let found = fingerprint(&list(root)?);
    let _ = memo.map(|memo| memo.set(&found));
    Ok(found)
}

/// A directory or a file of which services get read-only copies.
pub(super) struct CopySource<'a> {
    path: &'a Path,
    memo: Option<Memo>,
}

impl<'a> CopySource<'a> {
    pub(super) fn new(path: &'a Path) -> Self {
        let except = Except { names: &[DEV_DIRECTORY], ..Except::NOTHING };
        Self {
            path,
            memo: cache_file(path, "seed").and_then(|file| Memo::open(file, path, except)),
        }
    }

    /// The digest of its archive, if nothing has changed since it was last packed.
    pub(super) fn known_digest(&self) -> Option<String> {
        self.memo.as_ref()?.get()
    }

    pub(super) fn pack(&self) -> Outcome<Archive> {
        let archive = pack(self.path, false)?;
        let _ = self.memo.as_ref().map(|memo| memo.set(&archive.digest));
        Ok(archive)
    }
}
