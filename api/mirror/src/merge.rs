//! Applies the changes of a directory to a copy of it that a service may have written to.
//!
//! # Invariants
//! - `UPL-6` A merge replaces only files that are as they were sent. It deletes files only if the service has written none,
//!   since what it has written may need them, or if they are [`Sent::deletable`]. It follows no link.

#[cfg(test)]
pub(crate) mod tests;

use std::{collections::BTreeSet, io, os::fd::OwnedFd, path::Path};

use rustix::{
    fs::{
        AtFlags, CWD, FileType, Gid, Mode, Uid, chownat, fchmod, fchown, fstat, fsync, mkdirat,
        renameat, statat, unlinkat,
    },
    io::Errno,
};
use serde::{Deserialize, Serialize};

use crate::{
    exchange::{Checkout, Contents},
    index::Index,
    listing::{DIRECTORY, EXECUTABLE, Listing, describe, visit},
    walk::{at, look_up, open_directory, unless_gone},
};

/// The ends of the names of the files that `SQLite` keeps beside a database.
const DATABASE_SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];
/// In [`Sent::others`], a file that a merge under way may have deleted.
const ABSENT: &str = "absent";

/// What a copy has been sent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Sent {
    /// The directory as it was last sent.
    pub files: Listing,
    /// Files of other versions that may be in the copy: those that were not deleted, and those of a merge under way.
    pub others: Listing,
    /// Files that have nothing to do with what the service has written, as the last client found.
    pub deletable: BTreeSet<String>,
    /// The checkouts that have exchanged files with it, the latest first.
    pub checkouts: Vec<Checkout>,
    /// It has files of the project that no deploy has.
    pub is_ahead: bool,
}

impl Sent {
    /// Whether a path is one checkout's own.
    #[must_use]
    pub fn is_exchanged(&self, path: &str) -> bool {
        self.checkouts.iter().any(|checkout| checkout.files.contains_key(path))
    }

    /// Whether a merge of a new version could change a path.
    fn is_affected(&self, path: &str, new: &Listing) -> bool {
        self.files.get(path) != new.get(path) || self.others.contains_key(path)
    }

    /// The paths that decide what a merge of a new version does, unless it [`Merge::needs_no_writes`].
    #[must_use]
    pub fn decisive_paths(&self, new: &Listing) -> BTreeSet<String> {
        let all = self.files.keys().chain(self.others.keys()).chain(new.keys());
        let mut paths = BTreeSet::new();
        for path in all.filter(|path| self.is_affected(path, new)) {
            let name = database(path);
            paths.extend(parents(path).chain([name]).map(str::to_owned));
            paths.extend(DATABASE_SUFFIXES.map(|end| format!("{name}{end}")));
        }
        paths
    }

    /// Whether a service has written data below `part` of the copy, at or after the wall-clock second `since`.
    ///
    /// # Errors
    /// The copy cannot be read.
    pub fn has_writes(&self, copy: &Path, part: &Path, since: i64) -> io::Result<bool> {
        let mut has_writes = false;
        visit(copy, |found| {
            let path = found.path.to_string_lossy();
            // An engine leaves empty files where it has mounted something.
            let is_data = found.status.kind == FileType::RegularFile
                && found.status.size > 0
                && !is_incidental(&path);
            let is_new = found.path.starts_with(part) && found.status.modified.0 >= since;
            if has_writes || !is_data || !is_new || self.is_exchanged(&path) {
                return Ok(());
            }

            let sent = [&self.files, &self.others].map(|listing| content(listing.get(&*path)));
            has_writes =
                sent == [None, None] || !sent.contains(&content(describe(found)?.as_ref()));
            Ok(())
        })?;
        Ok(has_writes)
    }
}

/// Whether a file is one on which no other depends.
#[must_use]
pub fn is_incidental(path: &str) -> bool {
    [".log", ".pid"].iter().any(|end| path.ends_with(end))
}

/// The difference that a new version of the directory makes.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Merge {
    /// What it creates or replaces.
    pub puts: Listing,
    /// What it deletes.
    pub deletions: Vec<String>,
    /// Files that both sides have changed. They stay as the service left them.
    pub conflicts: Vec<String>,
    /// Files that the new version has dropped, but that stay because of `written`.
    pub kept: Vec<String>,
    /// One of the files that the service has written.
    pub written: Option<String>,
    /// The directories of either version below which the service has written files.
    pub written_in: BTreeSet<String>,
    /// The copy has never had a seed, and counts this version as sent.
    pub is_baseline: bool,
    /// If that was decided just now, the files of this version that the copy lacks, or has with other content.
    pub unsent: Vec<String>,
}

/// The database that a file belongs to, if it is named like one that `SQLite` keeps beside it. Otherwise the file itself.
#[must_use]
pub fn database(path: &str) -> &str {
    DATABASE_SUFFIXES.iter().find_map(|end| path.strip_suffix(end)).unwrap_or(path)
}

/// The directories above a path, outermost first.
fn parents(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(end, _)| &path[..end])
}

/// Entrypoints often change modes, which is no change of the data.
fn content(entry: Option<&String>) -> Option<&str> {
    entry.map(|text| text.trim_end_matches(EXECUTABLE))
}

/// What a copy has at each of these paths.
///
/// # Errors
/// One cannot be read.
pub fn contents_at(copy: &Path, paths: impl IntoIterator<Item = String>) -> io::Result<Contents> {
    let read = |path: String| {
        let content = look_up(copy, Path::new(&path), describe);
        let content = content.map_err(|error| at(Path::new(&path), &error))?;
        Ok((path, content.flatten()))
    };
    paths.into_iter().map(read).collect()
}

impl Merge {
    /// Reads the copy, and decides.
    ///
    /// # Errors
    /// The copy cannot be read.
    pub fn plan(copy: &Path, sent: &Sent, new: &Listing) -> io::Result<Self> {
        Self::plan_with(copy, sent, new, &mut Index::default())
    }

    /// As [`Merge::plan`], but it does not read the files that `index` knows and that stay as they are.
    ///
    /// # Errors
    /// The copy cannot be read.
    pub fn plan_with(
        copy: &Path,
        sent: &Sent,
        new: &Listing,
        index: &mut Index,
    ) -> io::Result<Self> {
        let paths = sent.files.keys().chain(sent.others.keys()).chain(new.keys());
        let known = BTreeSet::from_iter(paths);
        let names = BTreeSet::from_iter(known.iter().map(|path| database(path)));
        let (mut databases, mut written_in) = (BTreeSet::<&str>::new(), BTreeSet::<&str>::new());
        let mut note_written = |path: &str| {
            written_in.extend(parents(path).filter_map(|one| names.get(one).copied()));
            // A reader writes this file too.
            databases
                .extend(names.get(database(path)).copied().filter(|_| !path.ends_with("-shm")));
        };
        let (mut merge, mut present) = (Self::default(), Listing::new());
        visit(copy, |found| {
            let path = found.path.to_string_lossy().into_owned();
            if known.contains(&path) {
                // A write through a mapping need not change a file's times, so they never justify replacing it.
                let is_affected = sent.is_affected(&path, new);
                let content = if is_affected { describe(found)? } else { index.describe(found)? };
                present.extend(content.map(|content| (path, content)));
            // An engine leaves empty files and directories where it has mounted something.
            } else if found.status.kind == FileType::RegularFile && found.status.size > 0 {
                note_written(&path);
                merge.written.get_or_insert(path);
            }
            Ok(())
        })?;
        for &path in &known {
            let (before, wanted, now) = (sent.files.get(path), new.get(path), present.get(path));
            let is_other = content(sent.others.get(path)) == Some(content(now).unwrap_or(ABSENT));
            let is_file = |one: &str| present.get(one).is_some_and(|kind| kind != DIRECTORY);
            let is_free = now.is_none() && !parents(path).any(is_file);
            let is_changed = content(now) != content(before) && content(now) != content(wanted);
            if is_changed && !is_other && !is_free {
                note_written(path);
                merge.written = merge.written.or(now.map(|_| path.clone()));
                merge.conflicts.extend((wanted != before).then(|| path.clone()));
            } else if now != wanted && (is_other || wanted != before) {
                let is_directory = |entry| content(entry) == Some(DIRECTORY);
                if now.is_some() && (wanted.is_none() || is_directory(now) != is_directory(wanted))
                {
                    merge.deletions.push(path.clone());
                }
                merge.puts.extend(wanted.map(|wanted| (path.clone(), wanted.clone())));
            }
        }
        // A database and its log are valid only together.
        let is_mixed = |path: &str| databases.contains(database(path));
        // The service has written a file where the new version has a directory.
        let is_in_the_way = |path: &&String| present.get(*path).is_some_and(|one| one != DIRECTORY);
        let in_the_way = BTreeSet::from_iter(merge.conflicts.iter().filter(is_in_the_way).cloned());
        let is_refused =
            |path: &str| is_mixed(path) || parents(path).any(|one| in_the_way.contains(one));
        merge.conflicts.extend(merge.puts.keys().filter(|path| is_refused(path)).cloned());
        merge.puts.retain(|path, _| !is_refused(path));
        merge.written_in = written_in.into_iter().map(str::to_owned).collect();
        merge.deletions.retain(|path| !sent.is_exchanged(path));
        if merge.written.is_some() {
            let may_be_needed = |path: &mut String| !sent.deletable.contains(path.as_str());
            merge.kept = merge.deletions.extract_if(.., may_be_needed).collect();
            merge.kept.retain(|path| present.get(path).is_some_and(|one| one != DIRECTORY));
        }
        Ok(merge)
    }

    /// Whether it deletes files that a write anywhere in the copy would make it keep.
    #[must_use]
    pub fn needs_no_writes(&self, sent: &Sent) -> bool {
        self.deletions.iter().any(|path| !sent.deletable.contains(path))
    }

    /// What the copy may have been sent while this merge is under way.
    #[must_use]
    pub fn under_way(&self, sent: &Sent) -> Sent {
        let mut sent = sent.clone();
        let deleted = self.deletions.iter().filter(|path| sent.files.contains_key(*path));
        sent.others.extend(deleted.map(|path| (path.clone(), ABSENT.to_owned())));
        sent.others.extend(self.puts.clone());
        sent
    }

    /// What the copy has been sent once this merge is applied.
    #[must_use]
    pub fn outcome(&self, sent: &Sent, new: Listing) -> Sent {
        let kept = |path: &String| {
            Some((path.clone(), sent.files.get(path).or(sent.others.get(path))?.clone()))
        };
        let mut checkouts = sent.checkouts.clone();
        for checkout in &mut checkouts {
            checkout.files.retain(|path, _| !self.puts.contains_key(path));
        }
        let others = self.kept.iter().filter_map(kept).collect();
        Sent { files: new, others, deletable: sent.deletable.clone(), checkouts, is_ahead: false }
    }

    /// Moves files from `new` into the copy, on the same file system. Each gets the owner of the file that it replaces, or
    /// else that of its directory. The files must be on disk already.
    ///
    /// # Errors
    /// The file system refuses a change.
    pub fn apply(&self, new: &Path, copy: &Path) -> io::Result<()> {
        for path in self.deletions.iter().rev().map(Path::new) {
            delete(new, copy, path).map_err(|error| at(path, &error))?;
        }
        for (path, content) in &self.puts {
            let path = Path::new(path);
            let done = match content.as_str() {
                DIRECTORY => directory(new, copy, path).map(drop),
                _ => put(new, copy, path),
            };
            done.map_err(|error| at(path, &error))?;
        }

        // To sync the file system would wait for all that other programs have written.
        let changed = self.puts.keys().chain(&self.deletions);
        for path in BTreeSet::from_iter(changed.flat_map(|path| parents(path))) {
            look_up(copy, Path::new(path), |found| {
                unless_gone(open_directory(found.parent, found.name))?
                    .map_or(Ok(()), |dir| Ok(fsync(dir)?))
            })?;
        }
        Ok(fsync(open_directory(CWD, copy.as_os_str())?)?)
    }
}

/// Opens a directory of the copy. What is missing of it is created as it is in `new`.
fn directory(new: &Path, copy: &Path, path: &Path) -> io::Result<OwnedFd> {
    let (Some(above), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok(open_directory(CWD, copy.as_os_str())?);
    };
    let parent = directory(new, copy, above)?;
    if let Some(found) = unless_gone(open_directory(&parent, name))? {
        return Ok(found);
    }
    let (model, owner) = (statat(CWD, new.join(path), AtFlags::SYMLINK_NOFOLLOW)?, fstat(&parent)?);
    mkdirat(&parent, name, Mode::RWXU)?;
    let created = open_directory(&parent, name)?;
    if rustix::process::geteuid().is_root() {
        fchown(&created, Some(Uid::from_raw(owner.st_uid)), Some(Gid::from_raw(owner.st_gid)))?;
    }
    fchmod(&created, Mode::from_raw_mode(model.st_mode))?;
    Ok(created)
}

fn put(new: &Path, copy: &Path, path: &Path) -> io::Result<()> {
    let (parent, source) = (directory(new, copy, path.parent().unwrap_or(path))?, new.join(path));
    let name = path.file_name().unwrap_or_default();
    if rustix::process::geteuid().is_root() {
        let owner = statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW).or_else(|_| fstat(&parent))?;
        let (uid, gid) = (Uid::from_raw(owner.st_uid), Gid::from_raw(owner.st_gid));
        chownat(CWD, &source, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(renameat(CWD, &source, &parent, name)?)
}

/// A directory that still has something in it stays.
fn delete(new: &Path, copy: &Path, path: &Path) -> io::Result<()> {
    let parent = directory(new, copy, path.parent().unwrap_or(path))?;
    let name = path.file_name().unwrap_or_default();
    let deleted = match unlinkat(&parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => unlinkat(&parent, name, AtFlags::REMOVEDIR),
        other => other,
    };
    match deleted {
        Err(Errno::NOTEMPTY | Errno::NOENT) => Ok(()),
        other => Ok(other?),
    }
}
