//! A rename that an interrupted recovery or repair can repeat.

use std::{fs, io, path::Path};

use palisade_files::sync_parent;

/// Renames within one directory tree, unless that was done already: the old name is gone then.
pub(crate) fn rename_once(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && to.exists() => {}
        other => other?,
    }
    sync_parent(from)?;
    sync_parent(to)
}
