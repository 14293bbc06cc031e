//! Lets restic skip the files of a snapshot that the volume's last backup has.
//!
//! A snapshot's path, inodes and change times are all new, so restic is given its parent, and compares only sizes and
//! modification times. The stamps of the live files show where that would miss a change.

use std::{io, os::unix::ffi::OsStrExt, path::Path};

use palisade_mirror::local::Stamps;

use crate::system::durable;

/// The file in a volume's directory with a [`LastBackup`]: a line with the id, and then the stamps.
const FILE: &str = "last-backup";
/// restic matches each pattern against each file, so with more it may as well read everything.
const EXCLUDED_MAX: usize = 500;

/// The last backup that was made from a snapshot of a volume.
pub(super) struct LastBackup {
    /// The id of its restic snapshot, before that got its tags.
    pub id: String,
    pub stamps: Stamps,
}

impl LastBackup {
    pub(super) fn read(home: &Path) -> io::Result<Option<Self>> {
        let Some(bytes) = durable::read(&home.join(FILE))? else { return Ok(None) };
        let mut parts = bytes.splitn(2, |byte| *byte == b'\n');
        let id = String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned();
        Ok(Some(Self { id, stamps: Stamps::decode(parts.next().unwrap_or_default())? }))
    }

    pub(super) fn write(&self, home: &Path) -> io::Result<()> {
        durable::write(
            &home.join(FILE),
            &[self.id.as_bytes(), b"\n", &self.stamps.encode()?].concat(),
            0o600,
        )
    }

    /// The flags that leave out the files which restic would wrongly skip. `None` if there are too many.
    pub(super) fn exclusions(&self, new: &Stamps) -> Option<Vec<String>> {
        let hidden = new.hidden_changes(&self.stamps);
        (hidden.len() <= EXCLUDED_MAX).then(|| hidden.into_iter().map(exclusion).collect())
    }
}

/// The flags with which restic skips the files that look as they do in this restic snapshot.
pub(super) fn based_on(parent: &str) -> Vec<String> {
    vec![format!("--parent={parent}"), "--ignore-inode".into(), "--ignore-ctime".into()]
}

/// A wildcard stands for anything that could need quoting. Other files that it matches are only read again.
fn exclusion(path: &Path) -> String {
    let mut flag = "--exclude=data/".to_owned();
    for byte in path.as_os_str().as_bytes() {
        if byte.is_ascii_alphanumeric() || b"/._-".contains(byte) {
            flag.push(char::from(*byte));
        } else if !flag.ends_with('*') {
            flag.push('*');
        }
    }
    flag
}
