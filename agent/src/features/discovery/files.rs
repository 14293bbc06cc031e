//! Compares, replaces and removes a file below a root.
//!
//! Other users may own the directories below the root, so every step is relative to an open directory and follows no
//! symbolic link.

use std::{
    ffi::{OsStr, OsString},
    fs::File,
    io::{self, Read},
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::MetadataExt,
    },
    path::{Component, Path, PathBuf},
};

use palisade_files::{Durability, Writer};
use rustix::{
    fs::{AtFlags, Mode, OFlags, fchmod, fsync, linkat, mkdirat, open, openat, renameat, unlinkat},
    io::Errno,
};

use super::hash;
use crate::system::{if_found, ignoring};

/// A user id and a group id.
pub(super) type Owner = (u32, u32);

/// What a file is to be.
pub(super) struct Wanted<'a> {
    pub(super) content: &'a [u8],
    pub(super) mode: u32,
    pub(super) owner: Owner,
}

/// Where a file is.
pub(super) struct Place {
    root: PathBuf,
    relative: PathBuf,
}

impl Place {
    pub(super) fn new(root: &Path, relative: &Path) -> io::Result<Self> {
        let is_plain = relative.components().all(|part| matches!(part, Component::Normal(_)));
        if !is_plain || relative.file_name().is_none() {
            return Err(refused("it is not a plain path to a file".to_owned()));
        }
        Ok(Self { root: root.to_owned(), relative: relative.to_owned() })
    }

    /// `PLAN-3` A bundle's file.
    pub(super) fn on_host(path: &str, roots: &[PathBuf], data_dir: &Path) -> io::Result<Self> {
        let below =
            roots.iter().filter_map(|root| Some((root, Path::new(path).strip_prefix(root).ok()?)));
        let (root, relative) =
            below.max_by_key(|(root, _)| root.as_os_str().len()).ok_or_else(|| {
                let hint = crate::config::how_to_allow("--allow-file-root DIR");
                refused(format!("it is outside the allowed roots; {hint}"))
            })?;
        let real = |dir: &Path| dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
        if real(root).join(relative).starts_with(real(data_dir)) {
            return Err(refused("it is in the agent's data directory".to_owned()));
        }
        Self::new(root, relative)
    }

    fn name(&self) -> &OsStr {
        self.relative.file_name().unwrap_or_default()
    }

    fn open_parent(&self, create: bool) -> io::Result<OwnedFd> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        if create {
            std::fs::create_dir_all(&self.root)?;
        }
        let mut dir = open(&self.root, flags, Mode::empty())?;
        for part in self.relative.parent().into_iter().flatten() {
            let mode = Mode::from_raw_mode(0o755);
            let is_new = match create.then(|| mkdirat(&dir, part, mode)) {
                None | Some(Err(Errno::EXIST)) => false,
                Some(made) => made.map(|()| true)?,
            };
            dir = openat(&dir, part, flags | OFlags::NOFOLLOW, Mode::empty()).map_err(|error| {
                match error {
                    Errno::NOTDIR | Errno::LOOP => refused(format!(
                        "{} is a symbolic link or a file, not a directory",
                        part.display()
                    )),
                    error => error.into(),
                }
            })?;
            if is_new {
                fchmod(&dir, mode)?;
            }
        }
        Ok(dir)
    }

    /// Whether the file is as wanted already.
    pub(super) fn holds(&self, wanted: &Wanted) -> io::Result<bool> {
        let Some(dir) = if_found(self.open_parent(false))? else { return Ok(false) };
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let Ok(file) = openat(&dir, self.name(), flags, Mode::empty()).map(File::from) else {
            return Ok(false);
        };
        let found = file.metadata()?;
        if !found.is_file() || (found.mode() & 0o7777, found.uid()) != (wanted.mode, wanted.owner.0)
        {
            return Ok(false);
        }
        let mut content = Vec::new();
        file.take(wanted.content.len() as u64 + 1).read_to_end(&mut content)?;
        Ok(content == wanted.content)
    }

    /// Readers see the old file or the new one, with its mode and owner.
    pub(super) fn replace(&self, wanted: &Wanted, is_durable: bool) -> io::Result<()> {
        let dir = self.open_parent(true)?;
        let aside = format!(".palisade-{:016x}", hash(&[&self.name().to_string_lossy()]));
        let durability = if is_durable { Durability::Full } else { Durability::None };
        let writer = Writer::new(wanted.mode).owner(wanted.owner).temporary(&aside);
        writer.durability(durability).write_in(dir.as_fd(), self.name(), wanted.content)
    }

    fn original_name(&self) -> OsString {
        [".".as_ref(), self.name(), ".palisade-original".as_ref()].into_iter().collect()
    }

    /// Gives the file a second name. Returns whether there is a file.
    pub(super) fn keep_original(&self) -> io::Result<bool> {
        let Some(dir) = if_found(self.open_parent(false))? else { return Ok(false) };
        match linkat(&dir, self.name(), &dir, self.original_name(), AtFlags::empty()) {
            Ok(()) | Err(Errno::EXIST) => Ok(fsync(&dir).map(|()| true)?),
            Err(Errno::NOENT) => Ok(false),
            Err(error) => Err(io::Error::other(format!("cannot keep what is there now: {error}"))),
        }
    }

    /// Does nothing if the original is no longer there.
    pub(super) fn restore_original(&self) -> io::Result<()> {
        let Some(dir) = if_found(self.open_parent(false))? else { return Ok(()) };
        ignoring(Errno::NOENT, renameat(&dir, self.original_name(), &dir, self.name()))?;
        // If the file was never replaced, both names are one file, and renaming leaves both.
        unlink(&dir, &self.original_name())?;
        Ok(fsync(&dir)?)
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        if_found(self.open_parent(false))?.map_or(Ok(()), |dir| unlink(&dir, self.name()))
    }
}

fn unlink(dir: &OwnedFd, name: &OsStr) -> io::Result<()> {
    ignoring(Errno::NOENT, unlinkat(dir, name, AtFlags::empty())).map(drop)
}

fn refused(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why)
}
