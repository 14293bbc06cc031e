//! Sends and receives the entries at a list of paths that both sides know.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::File,
    io::{self, Read},
    os::fd::{AsFd, OwnedFd},
    path::{Component, Path},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use rustix::{
    fs::{
        AtFlags, CWD, FileType, Gid, Mode, OFlags, RawMode, Uid, chownat, fchmod, fsync, mkdirat,
        openat, readlinkat, renameat, statat, symlinkat, unlinkat,
    },
    io::Errno,
};
use serde::{Deserialize, Serialize};

use super::{Contents, survey::stamp};
use crate::{
    Link,
    listing::{DIRECTORY, describe, is_same},
    system::Status,
    walk::{DEPTH_MAX, Found, at, open_directory, status_of, unless_gone},
    wire::invalid,
};

/// Why a receiver has left a path alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Refusal {
    /// The receiver has something else there than it expected, or a link above it.
    Changed,
    /// The sender's file changed while it was read.
    Unfinished,
    /// It is a link that leads out of the directory.
    Outside,
}

/// Precedes an entry. A file's bytes follow, and then whether it has stayed the same while it was read.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Header {
    Absent,
    Directory { mode: u32 },
    Link { target: String },
    File { mode: u32, bytes: u64 },
}

/// Which symbolic links a receiver creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Links {
    /// Only a container will resolve them.
    All,
    /// Those that lead to a path within the directory.
    Within,
}

/// What has become of each path.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Received {
    /// These are now as the sender has them.
    pub done: Contents,
    /// These are as they were, each for a reason.
    pub refused: BTreeMap<String, Refusal>,
}

/// A name in an open directory.
struct Slot<'a> {
    parent: OwnedFd,
    name: &'a str,
}

impl<'a> Slot<'a> {
    /// `None` if something above it is no directory. With `creates`, missing directories are created.
    fn find(root: &Path, path: &'a str, creates: bool) -> io::Result<Option<Self>> {
        // Git runs programs that its directory names.
        let is_plain =
            |part: &str| !matches!(&*part.to_ascii_lowercase(), "" | "." | ".." | ".git");
        if !path.split('/').all(is_plain) || path.split('/').count() > DEPTH_MAX {
            return Err(invalid("it is not a path within the directory"));
        }
        let mut parts = path.split('/');
        let parent = open_directory(CWD, root.as_os_str())?;
        let mut slot = Self { parent, name: parts.next().unwrap_or_default() };
        for name in parts {
            if creates && slot.look(slot.name)?.is_none() {
                slot.create_directory(0o755)?;
            }
            let opened = unless_gone(open_directory(&slot.parent, OsStr::new(slot.name)))?;
            let Some(parent) = opened else { return Ok(None) };
            slot = Self { parent, name };
        }
        Ok(Some(slot))
    }

    fn look<'s>(&'s self, name: &'s str) -> io::Result<Option<Found<'s>>> {
        let status = unless_gone(statat(&self.parent, name, AtFlags::SYMLINK_NOFOLLOW))?;
        Ok(status.map(|status| Found {
            parent: self.parent.as_fd(),
            name: OsStr::new(name),
            path: Path::new(name),
            status: Status::from(status),
            directory: None,
        }))
    }

    fn content(&self, name: &str) -> io::Result<Option<String>> {
        self.look(name)?.map_or(Ok(None), |found| describe(&found))
    }

    fn give(&self, name: &str, (uid, gid): (u32, u32)) -> io::Result<()> {
        if rustix::process::geteuid().is_root() {
            let (uid, gid) = (Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)));
            chownat(&self.parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(())
    }

    fn create_directory(&self, mode: u32) -> io::Result<()> {
        mkdirat(&self.parent, self.name, Mode::RWXU)?;
        fchmod(open_directory(&self.parent, OsStr::new(self.name))?, permissions(mode | 0o700))?;
        self.give(self.name, status_of(&self.parent)?.owner)
    }

    /// Gives a finished entry its name, and the owner of what it replaces or else of its directory.
    fn replace_with(&self, temporary: &str, expected: Option<&str>) -> io::Result<Placed> {
        let (new, now) = (self.content(temporary)?, self.content(self.name)?);
        if !is_same(now.as_deref(), expected) && now != new {
            return Ok(Err(Refusal::Changed));
        }
        let replaced = self.look(self.name)?.map(|found| found.status);
        self.give(temporary, replaced.unwrap_or(status_of(&self.parent)?).owner)?;
        if now.as_deref() == Some(DIRECTORY) {
            unlinkat(&self.parent, self.name, AtFlags::REMOVEDIR)?;
        }
        renameat(&self.parent, temporary, &self.parent, self.name)?;
        Ok(Ok(new))
    }

    /// A directory that still has something in it stays.
    fn delete(&self, expected: Option<&str>) -> io::Result<Placed> {
        let flags = match self.content(self.name)?.as_deref() {
            None => return Ok(Ok(None)),
            now if !is_same(now, expected) => return Ok(Err(Refusal::Changed)),
            Some(DIRECTORY) => AtFlags::REMOVEDIR,
            Some(_) => AtFlags::empty(),
        };
        match unlinkat(&self.parent, self.name, flags) {
            Ok(()) | Err(Errno::NOTEMPTY) => Ok(Ok(None)),
            Err(error) => Err(error.into()),
        }
    }
}

/// The new content of a path, or why it was left alone.
type Placed = Result<Option<String>, Refusal>;

#[allow(clippy::unnecessary_cast, reason = "the type differs between systems")]
fn permissions(mode: u32) -> Mode {
    Mode::from_raw_mode((mode & 0o777) as RawMode)
}

/// A `..` after a name is refused, because that name could be another link.
fn stays_within(path: &str, target: &str) -> bool {
    let parts = || Path::new(target).components().filter(|part| *part != Component::CurDir);
    let ups = parts().take_while(|part| *part == Component::ParentDir).count();
    ups <= path.matches('/').count()
        && parts().skip(ups).all(|part| matches!(part, Component::Normal(_)))
}

/// Sends what `root` has at these paths, which are sorted.
///
/// # Errors
/// A path is invalid or cannot be read, or the link is broken.
pub fn send_files(link: &mut Link, root: &Path, paths: &[String]) -> io::Result<()> {
    let root = root.canonicalize()?;
    let mut absent = Vec::new();
    for path in paths {
        let slot = Slot::find(&root, path, false).map_err(|error| at(Path::new(path), &error))?;
        absent.push(match &slot {
            Some(slot) => slot.look(slot.name)?.is_none(),
            None => true,
        });
    }
    link.send_message(&absent)?;
    for (path, _) in paths.iter().zip(absent).filter(|(_, is_absent)| !is_absent) {
        send_one(link, &root, path).map_err(|error| at(Path::new(path), &error))?;
    }
    Ok(())
}

fn send_one(link: &mut Link, root: &Path, path: &str) -> io::Result<()> {
    let Some(slot) = Slot::find(root, path, false)? else {
        return link.send_message(&Header::Absent);
    };
    let Some(found) = slot.look(slot.name)? else { return link.send_message(&Header::Absent) };
    match found.status.kind {
        FileType::Directory => link.send_message(&Header::Directory { mode: found.status.mode }),
        FileType::Symlink => {
            let target = readlinkat(found.parent, found.name, Vec::new())?.into_string();
            let target = target.map_err(|_| invalid("its target is not UTF-8"))?;
            link.send_message(&Header::Link { target })
        }
        FileType::RegularFile if let Some((file, status)) = found.open()? => {
            link.send_message(&Header::File { mode: status.mode, bytes: status.size })?;
            link.send_bytes((&file).chain(io::repeat(0)), status.size)?;
            link.send_message(&(stamp(&status_of(&file)?) == stamp(&status)))
        }
        _ => link.send_message(&Header::Absent),
    }
}

/// Receives the paths of `expected`, which says what `root` must still have there. Each file appears whole or not at all.
///
/// # Errors
/// A path is invalid or cannot be written, or the link is broken.
pub fn receive_files(
    link: &mut Link,
    root: &Path,
    expected: &Contents,
    links: Links,
) -> io::Result<Received> {
    let (root, absent) = (root.canonicalize()?, link.receive_message::<Vec<bool>>()?);
    if absent.len() != expected.len() {
        return Err(invalid("the other side sends other files than were asked for"));
    }
    // Deletions come first, from the inside out, so that a file can take the place of a directory.
    let (deleted, present): (Vec<_>, Vec<_>) =
        expected.iter().zip(absent).partition(|(_, is_absent)| *is_absent);

    let mut received = Received::default();
    for ((path, content), is_absent) in deleted.into_iter().rev().chain(present) {
        let placed = Slot::find(&root, path, !is_absent).and_then(|slot| match (slot, is_absent) {
            (Some(slot), true) => slot.delete(content.as_deref()),
            (None, true) => Ok(Ok(None)),
            (Some(slot), false) => receive_one(link, &slot, (path, content.as_deref()), links),
            (None, false) => skip(link).map(|()| Err(Refusal::Changed)),
        });
        match placed.map_err(|error| at(Path::new(path), &error))? {
            Ok(content) => _ = received.done.insert(path.clone(), content),
            Err(why) => _ = received.refused.insert(path.clone(), why),
        }
    }
    Ok(received)
}

fn skip(link: &mut Link) -> io::Result<()> {
    if let Header::File { bytes, .. } = link.receive_message()? {
        link.receive_bytes(io::sink(), bytes)?;
        link.receive_message::<bool>()?;
    }
    Ok(())
}

fn receive_one(
    link: &mut Link,
    slot: &Slot<'_>,
    (path, expected): (&str, Option<&str>),
    links: Links,
) -> io::Result<Placed> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let temporary = format!(".palisade-{}-{}", std::process::id(), COUNT.fetch_add(1, Relaxed));
    let mut place = || match link.receive_message()? {
        Header::Absent => Ok(Err(Refusal::Unfinished)),
        Header::Directory { mode } => {
            if slot.content(slot.name)?.as_deref() != Some(DIRECTORY) {
                if let refused @ Err(_) = slot.delete(expected)? {
                    return Ok(refused);
                }
                slot.create_directory(mode)?;
            }
            Ok(Ok(Some(DIRECTORY.to_owned())))
        }
        Header::Link { target } if links == Links::Within && !stays_within(path, &target) => {
            Ok(Err(Refusal::Outside))
        }
        Header::Link { target } => {
            symlinkat(&target, &slot.parent, &temporary)?;
            slot.replace_with(&temporary, expected)
        }
        Header::File { mode, bytes } => {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            let file = File::from(openat(&slot.parent, &temporary, flags, Mode::RUSR)?);
            link.receive_bytes(&file, bytes)?;
            if !link.receive_message::<bool>()? {
                return Ok(Err(Refusal::Unfinished));
            }
            fchmod(&file, permissions(mode | 0o400))?;
            // A power cut must not lose both versions.
            if expected.is_some() {
                fsync(&file)?;
            }
            slot.replace_with(&temporary, expected)
        }
    };
    let placed = place();
    unless_gone(unlinkat(&slot.parent, &temporary, AtFlags::empty()))?;
    placed
}
