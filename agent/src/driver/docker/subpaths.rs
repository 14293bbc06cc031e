//! Mounts one directory or file of a volume into a container.
//!
//! The engine resolves the source of a mount by its path, and follows links. A container that has the whole volume could
//! replace the directory with a link to `/` at any moment. So the agent opens the directory, and mounts that handle in a
//! place of its own, which the engine then gets as the source.
//!
//! # Invariants
//! - `DOCKER-5` A mount with a subpath gives its container a directory or a file within its volume, whatever others do to that.

use std::{
    ffi::OsStr,
    fs, io,
    os::{
        fd::OwnedFd,
        unix::fs::{DirBuilderExt, MetadataExt, chown},
    },
    path::{Component, Path, PathBuf},
};

use palisade_node_config::instance::Settings;
use palisade_proto::agent::{InstanceSpec, Mount};
use rustix::{
    fs::{FileType, Gid, Mode, OFlags, Uid, fchown, fstat, mkdirat, open, openat},
    io::Errno,
    thread::{CapabilitySet, capabilities},
};

use crate::{
    driver::{Problem, prepare::io_problem},
    storage::pools::{command, run},
    system::{blocking, if_found, program},
};

/// Whether this agent can create mounts.
pub(crate) fn are_possible() -> bool {
    let may_mount =
        capabilities(None).is_ok_and(|own| own.effective.contains(CapabilitySet::SYS_ADMIN));
    may_mount && ["mount", "umount"].iter().all(|name| program::find(name).is_some())
}

/// A task's mounts that have a subpath.
#[derive(Clone)]
pub(super) struct Subpaths {
    /// A small tmpfs with a mount point for each. An engine that does not see the agent's mounts finds none of them, and
    /// fails. It is outside the task's directory, whose removal must not reach into a volume.
    holder: PathBuf,
    all: Vec<(Mount, String)>,
}

fn holder_of(driver_dir: &Path, task: &str) -> PathBuf {
    driver_dir.join("subpaths").join(task)
}

impl Subpaths {
    pub fn of(driver_dir: &Path, spec: &InstanceSpec, settings: &Settings) -> Self {
        let with_subpath = |mount: &Mount| {
            let subpath = settings.mounts.get(&mount.path)?.subpath.clone()?;
            Some((mount.clone(), subpath))
        };
        let all = spec.mounts.iter().filter_map(with_subpath).collect();
        Self { holder: holder_of(driver_dir, &spec.id), all }
    }

    fn points(&self) -> impl Iterator<Item = (PathBuf, &Mount, &str)> {
        let numbered = self.all.iter().enumerate();
        numbered.map(|(number, (mount, subpath))| {
            (self.holder.join(number.to_string()), mount, &**subpath)
        })
    }

    /// The path that the engine is to mount.
    pub(crate) fn source_of(&self, mount: &Mount) -> PathBuf {
        let own = self.points().find(|(_, own, _)| own.path == mount.path);
        own.map_or_else(|| PathBuf::from(&mount.host_path), |(point, ..)| point)
    }

    /// Creates the sources. They must stay while the container runs, because the engine uses them to copy files.
    pub async fn pin(&self) -> Result<(), Problem> {
        if self.all.is_empty() {
            return Ok(());
        }
        let own = self.clone();
        let pinned = blocking(move || own.pin_all()).await.flatten();
        pinned.map_err(|error| io_problem("cannot mount a part of a volume", &error))
    }

    fn pin_all(&self) -> io::Result<()> {
        unmount(&self.holder)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.holder)?;
        run(command("mount -n -t tmpfs -o size=64k,mode=0700 tmpfs").arg(&self.holder))?;

        for (point, mount, subpath) in self.points() {
            let handle = open_within(Path::new(&mount.host_path), subpath).map_err(|error| {
                io::Error::new(error.kind(), format!("{subpath} in {}: {error}", mount.volume_name))
            })?;
            if FileType::from_raw_mode(fstat(&handle)?.st_mode) == FileType::Directory {
                fs::create_dir(&point)?;
            } else {
                fs::write(&point, "")?;
            }
            bind(handle, &point)?;
        }
        Ok(())
    }

    /// Gives the container's user each writable one that is empty, as it gets a new volume. This blocks.
    pub(crate) fn give_empty(&self, (uid, gid): (u32, u32)) -> io::Result<()> {
        for (point, ..) in self.points().filter(|(_, mount, _)| !mount.read_only && uid != 0) {
            if point.is_dir() && fs::read_dir(&point)?.next().is_none() {
                chown(&point, Some(uid), Some(gid))?;
            }
        }
        Ok(())
    }
}

/// Removes the sources of a task that does not run. Its next start and its removal try again after a failure.
pub(super) async fn release(driver_dir: &Path, task: &str) {
    let holder = holder_of(driver_dir, task);
    if let Err(error) = blocking(move || unmount(&holder)).await.flatten() {
        tracing::warn!(instance = task, %error, "cannot unmount the directories of its volumes");
    }
}

fn unmount(holder: &Path) -> io::Result<()> {
    let Some(top) = if_found(fs::metadata(holder))? else { return Ok(()) };
    if top.dev() != fs::metadata(holder.join(".."))?.dev() {
        run(command("umount -n --lazy").arg(holder))?;
    }
    fs::remove_dir(holder)
}

/// Opens a directory or a regular file below `root` without following a link. What is missing is created as a directory,
/// with its parent's owner.
fn open_within(root: &Path, subpath: &str) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let mut directory = open(root, flags, Mode::empty())?;
    let mut parts = Path::new(subpath).components().peekable();
    while let Some(part) = parts.next() {
        let Component::Normal(name) = part else {
            return Err(io::Error::other("the path leads out of the volume"));
        };
        let is_new = match mkdirat(&directory, name, Mode::from_raw_mode(0o755)) {
            Err(Errno::EXIST) => false,
            created => created.map(|()| true)?,
        };
        let next = match openat(&directory, name, flags | OFlags::NOFOLLOW, Mode::empty()) {
            Err(Errno::LOOP | Errno::NOTDIR) if parts.peek().is_none() => {
                return open_file(&directory, name);
            }
            Err(Errno::LOOP | Errno::NOTDIR) => {
                return Err(io::Error::other(
                    "it leads through a link or a file; use its real path",
                ));
            }
            opened => opened?,
        };
        if is_new {
            let parent = fstat(&directory)?;
            fchown(&next, Some(Uid::from_raw(parent.st_uid)), Some(Gid::from_raw(parent.st_gid)))?;
        }
        directory = next;
    }
    Ok(directory)
}

/// `O_PATH` opens a link, a pipe or a device without using it, so the handle shows what is there.
fn open_file(directory: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = openat(directory, name, flags, Mode::empty())?;
    if FileType::from_raw_mode(fstat(&file)?.st_mode) != FileType::RegularFile {
        return Err(io::Error::other(
            "it is a link or a special file; mount a real directory or file",
        ));
    }
    Ok(file)
}

/// Mounts an open directory or file. `mount` gets it as its standard input, and must not turn that into a path again.
fn bind(handle: OwnedFd, point: &Path) -> io::Result<()> {
    let wanted = fs::File::from(handle.try_clone()?).metadata()?;
    run(command("mount -n --no-canonicalize --bind /proc/self/fd/0").arg(point).stdin(handle))?;

    let found = fs::metadata(point)?;
    if (found.dev(), found.ino()) != (wanted.dev(), wanted.ino()) {
        return Err(io::Error::other("`mount` has mounted something else"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn no_link_is_followed_and_a_missing_directory_is_created() {
        let volume = tempfile::tempdir().unwrap();
        fs::create_dir(volume.path().join("public")).unwrap();
        symlink("/", volume.path().join("root")).unwrap();
        symlink("..", volume.path().join("public/up")).unwrap();

        for subpath in ["root", "root/etc", "public/up", "public/up/public", "..", "/etc"] {
            assert!(open_within(volume.path(), subpath).is_err(), "DOCKER-5: {subpath}");
        }
        open_within(volume.path(), "public/new/deep").unwrap();
        assert!(volume.path().join("public/new/deep").is_dir());
    }

    #[test]
    fn a_regular_file_is_opened_but_no_link_to_one_and_no_pipe() {
        let volume = tempfile::tempdir().unwrap();
        let outside = tempfile::NamedTempFile::new().unwrap();
        fs::write(volume.path().join("site.conf"), "").unwrap();
        symlink(outside.path(), volume.path().join("link")).unwrap();
        let pipe = volume.path().join("pipe");
        rustix::fs::mknodat(rustix::fs::CWD, &pipe, FileType::Fifo, Mode::RUSR, 0).unwrap();

        for subpath in ["link", "pipe", "site.conf/below"] {
            assert!(open_within(volume.path(), subpath).is_err(), "DOCKER-5: {subpath}");
        }
        let file = fs::File::from(open_within(volume.path(), "site.conf").unwrap());
        assert!(file.metadata().unwrap().is_file());
    }

    #[test]
    fn a_directory_that_becomes_a_link_after_it_was_opened_stays_the_one_that_is_mounted() {
        if !palisade_test_engine::has_root() || !palisade_test_engine::has_programs(&["mount"]) {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let [volume, outside, point] =
            ["volume", "outside", "point"].map(|name| dir.path().join(name));
        for path in [&volume.join("public"), &outside, &point] {
            fs::create_dir_all(path).unwrap();
        }
        fs::write(volume.join("public/own"), "").unwrap();

        let handle = open_within(&volume, "public").unwrap();
        fs::rename(volume.join("public"), volume.join("moved")).unwrap();
        symlink(&outside, volume.join("public")).unwrap();
        bind(handle, &point).unwrap();

        let is_own = point.join("own").exists();
        run(command("umount -n").arg(&point)).unwrap();
        assert!(is_own, "DOCKER-5");
    }
}
