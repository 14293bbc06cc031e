//! Replaces a file so that a reader, or a crash, finds the old content or the new and never a mix.
//!
//! The steps are: create a temporary file in the same directory, fill it, sync it, rename it, and sync the directory.
//! An error removes the temporary file. Its name follows from the file's, so a crash leaves at most one, which the next
//! write removes. For the same reason, only one thread or process may write a path at a time.
//!
//! No step follows a link at the file's name or at the temporary name.

#[cfg(test)]
mod tests;

use std::{
    ffi::{OsStr, OsString},
    fs::{File, Permissions},
    io::{self, Write},
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::fs::{PermissionsExt, fchown},
    },
    path::Path,
};

use rustix::{
    fs::{
        AtFlags, CWD, Mode, OFlags, RawMode, RenameFlags, fsync, linkat, open, openat, renameat,
        renameat_with, symlinkat, unlinkat,
    },
    io::Errno,
};

/// Replaces a file durably. The umask applies to `mode`, and the temporary file is `NAME.new`.
///
/// # Errors
/// As [`Writer::write`].
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    Writer::new(mode).write(path, bytes)
}

/// Returns once the names in a directory survive a power cut.
///
/// # Errors
/// The directory cannot be opened or synced.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    sync_names(open_dir(dir)?.as_fd())
}

/// [`sync_dir`] for the directory that holds `path`.
///
/// # Errors
/// The directory cannot be opened or synced.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync_dir(parent(path))
}

/// What survives a power cut after a write has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The new content.
    Full,
    /// The old content or the new, until the directory is next synced.
    Content,
    /// Nothing is synced, so the file may also be empty.
    None,
}

#[derive(Clone, Copy, Debug)]
enum Temporary<'a> {
    Suffixed,
    Hidden,
    Named(&'a str),
}

/// How to replace a file, where [`replace`] is not enough.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Writer<'a> {
    mode: u32,
    ignores_umask: bool,
    owner: Option<(u32, u32)>,
    durability: Durability,
    temporary: Temporary<'a>,
    keeps_existing: bool,
}

impl<'a> Writer<'a> {
    /// One that writes as [`replace`] does.
    pub const fn new(mode: u32) -> Self {
        Self {
            mode,
            ignores_umask: false,
            owner: None,
            durability: Durability::Full,
            temporary: Temporary::Suffixed,
            keeps_existing: false,
        }
    }

    /// Gives the file exactly its mode, whatever the umask is.
    pub fn exact_mode(self) -> Self {
        Self { ignores_umask: true, ..self }
    }

    /// Gives the file this user and group, and exactly its mode.
    pub fn owner(self, (user, group): (u32, u32)) -> Self {
        Self { owner: Some((user, group)), ..self.exact_mode() }
    }

    /// Syncs less than everything.
    pub fn durability(self, durability: Durability) -> Self {
        Self { durability, ..self }
    }

    /// Names the temporary file `.NAME.palisade`, for a directory that is not ours. Programs that read a whole directory
    /// skip such a name, and `NAME.new` could be a user's file.
    pub fn hidden(self) -> Self {
        Self { temporary: Temporary::Hidden, ..self }
    }

    /// Names the temporary file, for a file whose own name may be too long to extend.
    pub fn temporary(self, name: &'a str) -> Self {
        Self { temporary: Temporary::Named(name), ..self }
    }

    /// Fails with [`io::ErrorKind::AlreadyExists`] if the name is taken.
    pub fn keep_existing(self) -> Self {
        Self { keeps_existing: true, ..self }
    }

    /// Writes a file.
    ///
    /// # Errors
    /// A step has failed. The path has its old content, unless only the sync of the directory has failed.
    pub fn write(self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.write_with(path, |file| file.write_all(bytes))
    }

    /// Writes a file that `fill` produces.
    ///
    /// # Errors
    /// As [`Writer::write`], or that of `fill`.
    pub fn write_with(
        self,
        path: &Path,
        fill: impl FnOnce(&mut File) -> io::Result<()>,
    ) -> io::Result<()> {
        let (dir, name) = split(path)?;
        self.swap(dir.as_fd(), name, |temporary| self.create(dir.as_fd(), temporary, fill))
    }

    /// Writes a file in an open directory, for a caller that must not follow links on the way to it.
    ///
    /// # Errors
    /// As [`Writer::write`].
    pub fn write_in(self, dir: BorrowedFd<'_>, name: &OsStr, bytes: &[u8]) -> io::Result<()> {
        self.swap(dir, name, |temporary| self.create(dir, temporary, |file| file.write_all(bytes)))
    }

    /// Writes a symbolic link, to which the mode and the owner do not apply.
    ///
    /// # Errors
    /// As [`Writer::write`].
    pub fn link(self, path: &Path, target: &Path) -> io::Result<()> {
        let (dir, name) = split(path)?;
        self.swap(dir.as_fd(), name, |temporary| Ok(symlinkat(target, &dir, temporary)?))
    }

    /// Removes a file if it exists, and what a crash has left of a write to it. It syncs nothing.
    ///
    /// # Errors
    /// One of them cannot be removed.
    pub fn remove(self, path: &Path) -> io::Result<()> {
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        remove(CWD, path.with_file_name(self.temporary_name(name)).as_os_str())?;
        remove(CWD, path.as_os_str())
    }

    fn swap(
        self,
        dir: BorrowedFd<'_>,
        name: &OsStr,
        create: impl FnOnce(&OsStr) -> io::Result<()>,
    ) -> io::Result<()> {
        let temporary = self.temporary_name(name);
        // A leftover may have another mode or be a link, so it is never reused.
        remove(dir, &temporary)?;

        if let Err(error) = create(&temporary).and_then(|()| self.rename(dir, &temporary, name)) {
            // The first error says more. If this fails too, the next write removes the file.
            let _ = remove(dir, &temporary);
            return Err(error);
        }
        if self.durability == Durability::Full {
            sync_names(dir)?;
        }
        Ok(())
    }

    fn temporary_name(self, name: &OsStr) -> OsString {
        let parts: [&OsStr; 3] = match self.temporary {
            Temporary::Suffixed => ["".as_ref(), name, ".new".as_ref()],
            Temporary::Hidden => [".".as_ref(), name, ".palisade".as_ref()],
            Temporary::Named(name) => return name.into(),
        };
        parts.into_iter().collect()
    }

    fn create(
        self,
        dir: BorrowedFd<'_>,
        name: &OsStr,
        fill: impl FnOnce(&mut File) -> io::Result<()>,
    ) -> io::Result<()> {
        // Until the file has its owner, the final mode would open it to the wrong group.
        let mode = if self.ignores_umask { 0o600 } else { self.mode };
        #[allow(clippy::unnecessary_cast, reason = "the type differs between systems")]
        let mode = Mode::from_raw_mode(mode as RawMode);
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = File::from(openat(dir, name, flags, mode)?);
        fill(&mut file)?;

        // The mode comes last, because a write or a new owner clears the set-id bits.
        if let Some((user, group)) = self.owner {
            fchown(&file, Some(user), Some(group))?;
        }
        if self.ignores_umask {
            file.set_permissions(Permissions::from_mode(self.mode))?;
        }
        if self.durability != Durability::None {
            file.sync_all()?;
        }
        Ok(())
    }

    fn rename(self, dir: BorrowedFd<'_>, from: &OsStr, to: &OsStr) -> io::Result<()> {
        if !self.keeps_existing {
            return Ok(renameat(dir, from, dir, to)?);
        }
        match renameat_with(dir, from, dir, to, RenameFlags::NOREPLACE) {
            // NFS lacks the flag. FAT has it, and lacks hard links.
            Err(Errno::INVAL | Errno::NOSYS) => {
                linkat(dir, from, dir, to, AtFlags::empty())?;
                remove(dir, from)
            }
            renamed => Ok(renamed?),
        }
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn split(path: &Path) -> io::Result<(OwnedFd, &OsStr)> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    Ok((open_dir(parent(path))?, name))
}

fn open_dir(dir: &Path) -> io::Result<OwnedFd> {
    Ok(open(dir, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

fn sync_names(dir: BorrowedFd<'_>) -> io::Result<()> {
    match fsync(dir) {
        // Some shared folders cannot sync a directory at all.
        Err(Errno::INVAL) => Ok(()),
        synced => Ok(synced?),
    }
}

fn remove(dir: BorrowedFd<'_>, name: &OsStr) -> io::Result<()> {
    match unlinkat(dir, name, AtFlags::empty()) {
        Err(Errno::NOENT) => Ok(()),
        removed => Ok(removed?),
    }
}
