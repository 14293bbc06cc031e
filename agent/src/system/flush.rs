//! Puts on the disk what other processes have written.

use std::{
    fs::{self, File, Metadata, OpenOptions},
    io,
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{Mode, OFlags, ResolveFlags, fsync, open, openat2, syncfs},
    io::Errno,
};

use super::{if_found, ignoring, now_ms};

/// With more entries, it is faster to sync the whole file system than to find what has changed.
const ENTRIES_MAX: usize = 1000;
/// The times of files are coarser than the clock.
const SLACK_MS: u64 = 2000;
const READ: OFlags = OFlags::RDONLY.union(OFlags::NONBLOCK).union(OFlags::CLOEXEC);

/// Syncs a file, or the entries of a tree that have changed since a Unix time. It follows no link below `root`.
///
/// Processes that pass the same directory as `turns` share their syncs of a whole file system.
pub(crate) fn changed_since(root: &Path, since_ms: u64, turns: &Path) -> io::Result<()> {
    let Some(kind) = if_found(root.metadata())?.filter(holds_data) else { return Ok(()) };
    let top = File::from(open(root, READ, Mode::empty())?);
    if kind.is_file() {
        return sync(&top);
    }

    // If the clock has gone back, times say nothing.
    let since_ms = if now_ms() < since_ms { 0 } else { since_ms.saturating_sub(SLACK_MS) };
    let Ok(Some(changed)) = find_changed(root, since_ms) else {
        return sync_file_system(&top, turns);
    };
    for path in changed {
        // Another task may have moved it, or put a link in its way.
        match openat2(&top, &path, READ, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
            Ok(entry) => sync(&entry.into())?,
            Err(_) => return sync_file_system(&top, turns),
        }
    }
    Ok(())
}

fn holds_data(kind: &Metadata) -> bool {
    kind.is_file() || kind.is_dir()
}

fn sync(file: &File) -> io::Result<()> {
    // Some file systems have nothing to sync, and say so with this error.
    ignoring(Errno::INVAL, fsync(file)).map(drop)
}

/// The relative paths of the files and directories that have changed; `None` if the tree has too many entries.
fn find_changed(root: &Path, since_ms: u64) -> io::Result<Option<Vec<PathBuf>>> {
    let (mut changed, mut count) = (Vec::new(), 0);
    let mut unread = vec![(PathBuf::from("."), root.metadata()?)];
    while let Some((path, kind)) = unread.pop() {
        if kind.is_dir() {
            for entry in fs::read_dir(root.join(&path))? {
                count += 1;
                if count > ENTRIES_MAX {
                    return Ok(None);
                }
                let entry = entry?;
                unread.push((path.join(entry.file_name()), entry.metadata()?));
            }
        }
        // A program can set the time of modification, but not this one.
        if holds_data(&kind) && kind.ctime().unsigned_abs() >= since_ms / 1000 {
            changed.push(path);
        }
    }
    Ok(Some(changed))
}

/// Returns once a sync has succeeded that began after the call.
///
/// The length of a file counts the starts and the ends of syncs, so it is odd while one is under way.
fn sync_file_system(member: &File, turns: &Path) -> io::Result<()> {
    let path = turns.join(format!(".syncs-{}", member.metadata()?.dev()));
    let counter = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
    let enough = counter.metadata()?.len().next_multiple_of(2) + 2;

    counter.lock()?;
    let count = counter.metadata()?.len();
    if count >= enough {
        return Ok(());
    }
    counter.set_len(count | 1)?;
    syncfs(member)?;
    counter.set_len((count | 1) + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_entries_are_found_without_following_a_link() {
        let [root, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::create_dir(root.path().join("a")).unwrap();
        fs::write(root.path().join("a/rows"), "1").unwrap();
        fs::write(outside.path().join("other"), "1").unwrap();
        std::os::unix::fs::symlink(outside.path(), root.path().join("link")).unwrap();

        let found = |since_ms| find_changed(root.path(), since_ms).unwrap().unwrap();
        assert_eq!(found(0), [".", "./a", "./a/rows"].map(PathBuf::from));
        assert!(found(u64::MAX).is_empty());
    }

    #[test]
    fn only_a_large_tree_has_its_whole_file_system_synced() {
        let [root, turns] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let counts = || {
            changed_since(root.path(), now_ms(), turns.path()).unwrap();
            let counters = fs::read_dir(turns.path()).unwrap();
            Vec::from_iter(counters.map(|one| one.unwrap().metadata().unwrap().len()))
        };
        assert!(counts().is_empty());

        for number in 0..=ENTRIES_MAX {
            fs::write(root.path().join(number.to_string()), "").unwrap();
        }
        assert_eq!(counts(), [2]);
        assert_eq!(counts(), [4]);
    }
}
