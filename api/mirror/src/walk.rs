//! Walks a tree that others may be changing. It goes from descriptor to descriptor, so it never follows a link (`VOL-5`).

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs::File,
    io,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Component, Path, PathBuf},
};

use rustix::{
    fs::{
        AtFlags, CWD, Dir, FileType, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, fstat, openat,
        statat, utimensat,
    },
    io::Errno,
};

use crate::{
    system::{SEARCH, Status, is_system_file},
    wire::invalid,
};

/// Deeper trees would exhaust the stack or the open files.
pub(crate) const DEPTH_MAX: usize = 256;

/// An entry of the tree.
pub(crate) struct Found<'a> {
    pub parent: BorrowedFd<'a>,
    pub name: &'a OsStr,
    /// Relative to the root.
    pub path: &'a Path,
    pub status: Status,
    /// The open directory, if it is one.
    pub directory: Option<BorrowedFd<'a>>,
}

pub(crate) fn status_of(file: impl AsFd) -> io::Result<Status> {
    Ok(fstat(file)?.into())
}

/// `None` if the entry was removed or replaced.
pub(crate) fn unless_gone<T>(result: rustix::io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(Errno::NOENT | Errno::LOOP | Errno::NOTDIR | Errno::NXIO) => Ok(None),
        other => Ok(Some(other?)),
    }
}

/// Says which entry an error is about.
pub(crate) fn at(path: &Path, error: &io::Error) -> io::Error {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

pub(crate) fn open_directory(parent: impl AsFd, name: &OsStr) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, name, flags, Mode::empty())
}

impl Found<'_> {
    /// Opens a regular file. `None` if it is no longer one.
    pub(crate) fn open(&self) -> io::Result<Option<(File, Status)>> {
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let opened = openat(self.parent, self.name, OFlags::RDONLY | flags, Mode::empty());
        let Some(file) = unless_gone(opened)? else { return Ok(None) };
        let status = status_of(&file)?;
        Ok((status.kind == FileType::RegularFile).then(|| (file.into(), status)))
    }
}

/// What a walk leaves out.
#[derive(Clone, Copy)]
pub struct Except<'a> {
    /// Entries with these names, at any depth.
    pub names: &'a [&'a str],
    /// Accepts the relative paths of the entries that are left out if they may not be read.
    pub unreadable: &'a dyn Fn(&Path) -> bool,
}

impl Except<'_> {
    /// It leaves out nothing.
    pub const NOTHING: Self = Self { names: &[], unreadable: &|_| false };
}

type Visit<'a> = dyn FnMut(&Found<'_>) -> io::Result<()> + 'a;

/// Visits `base/below` and all that is in it, depth first and by name. Only `base` may contain links. Returns how many
/// entries vanished.
pub(crate) fn walk(base: &Path, below: &Path, visit: &mut Visit<'_>) -> io::Result<u64> {
    walk_except(base, below, Except::NOTHING, visit)
}

/// As [`walk`], but leaves out some entries.
pub(crate) fn walk_except(
    base: &Path,
    below: &Path,
    except: Except<'_>,
    visit: &mut Visit<'_>,
) -> io::Result<u64> {
    let base = base.canonicalize()?;
    let mut name = base.file_name().unwrap_or(OsStr::new("."));
    let flags = SEARCH | OFlags::CLOEXEC;
    let mut parent = openat(CWD, base.parent().unwrap_or(&base), flags, Mode::empty())?;
    for part in
        below.components().filter(|part| ![Component::CurDir, Component::RootDir].contains(part))
    {
        let Component::Normal(next) = part else { return Err(invalid("a path cannot have `..`")) };
        parent = open_directory(&parent, name).map_err(|error| at(below, &error.into()))?;
        name = next;
    }
    statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW).map_err(|error| at(below, &error.into()))?;
    descend(parent.as_fd(), name, (&mut PathBuf::new(), 0), except, visit)
}

fn descend(
    parent: BorrowedFd<'_>,
    name: &OsStr,
    (path, depth): (&mut PathBuf, usize),
    except: Except<'_>,
    visit: &mut Visit<'_>,
) -> io::Result<u64> {
    let mut enter = || {
        let status = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).map(Status::from);
        let Some(status) = unless_gone(status)? else { return Ok(None) };
        if status.kind != FileType::Directory {
            return visit(&Found { parent, name, path, status, directory: None })
                .map(|()| Some(None));
        }
        if depth >= DEPTH_MAX {
            return Err(invalid(format!("there are more than {DEPTH_MAX} levels of directories")));
        }
        let Some(directory) = unless_gone(open_directory(parent, name))? else { return Ok(None) };
        let status = status_of(&directory)?;
        visit(&Found { parent, name, path, status, directory: Some(directory.as_fd()) })?;
        let mut names = Vec::new();
        for child in unless_gone(Dir::read_from(&directory))?.into_iter().flatten() {
            names.extend(unless_gone(child)?.map(|child| child.file_name().to_owned()));
        }
        Ok(Some(Some((directory, names))))
    };
    let (directory, mut names) = match enter() {
        Err(error)
            if error.kind() == io::ErrorKind::PermissionDenied
                && depth > 0
                && (except.unreadable)(path) =>
        {
            return Ok(0);
        }
        Err(error) => return Err(at(path, &error)),
        Ok(None) => return Ok(1),
        Ok(Some(None)) => return Ok(0),
        Ok(Some(Some(listed))) => listed,
    };
    names.retain(|name| ![c".", c".."].contains(&name.as_c_str()));
    names.retain(|name| !is_system_file(OsStr::from_bytes(name.to_bytes())));
    names.retain(|name| except.names.iter().all(|other| other.as_bytes() != name.to_bytes()));
    names.sort_unstable();
    // A directory that changes can list a name twice.
    names.dedup();
    let mut vanished = 0;
    for name in &names {
        let name = OsStr::from_bytes(name.to_bytes());
        path.push(name);
        vanished += descend(directory.as_fd(), name, (path, depth + 1), except, visit)?;
        path.pop();
    }
    Ok(vanished)
}

/// Visits the one entry at a relative path. `None` if there is none, or something above it is no directory.
pub(crate) fn look_up<T>(
    root: &Path,
    path: &Path,
    visit: impl FnOnce(&Found<'_>) -> io::Result<T>,
) -> io::Result<Option<T>> {
    let Some((above, name)) = path.parent().zip(path.file_name()) else { return Ok(None) };
    let mut parent = openat(CWD, root, SEARCH | OFlags::CLOEXEC, Mode::empty())?;
    for part in above.components() {
        let Component::Normal(part) = part else { return Err(invalid("a path cannot have `..`")) };
        let Some(next) = unless_gone(open_directory(&parent, part))? else { return Ok(None) };
        parent = next;
    }
    let status = match statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NAMETOOLONG) => None,
        other => unless_gone(other)?,
    };
    let found = |status| Found { parent: parent.as_fd(), name, path, status, directory: None };
    status.map(|status| visit(&found(status.into()))).transpose()
}

/// The bytes that a tree takes on its disk.
///
/// # Errors
/// It cannot be read.
pub fn disk_usage(root: &Path) -> io::Result<u64> {
    let (mut bytes, mut linked) = (0, BTreeSet::new());
    walk(root, Path::new(""), &mut |Found { status, directory, .. }| {
        if directory.is_some() || !status.is_linked || linked.insert(status.identity) {
            bytes += status.disk_bytes;
        }
        Ok(())
    })?;
    Ok(bytes)
}

/// Gives a new change time to each file whose change time is `since` (seconds and nanoseconds) or later. A write through
/// a mapping need not change it, so a program that relies on it could otherwise skip such a file.
///
/// # Errors
/// The tree cannot be read, or a time cannot be set.
pub fn touch_changed_since(root: &Path, since: (i64, i64)) -> io::Result<()> {
    let visit = &mut |Found { parent, name, status, .. }: &Found<'_>| {
        let changed = (status.changed.0, status.changed.1.into());
        if status.kind != FileType::RegularFile || changed < since {
            return Ok(());
        }
        let (tv_sec, tv_nsec) = (status.accessed.0, status.accessed.1.into());
        let times = Timestamps {
            last_access: Timespec { tv_sec, tv_nsec },
            last_modification: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        };
        unless_gone(utimensat(parent, *name, &times, AtFlags::SYMLINK_NOFOLLOW)).map(drop)
    };
    walk(root, Path::new(""), visit).map(drop)
}
