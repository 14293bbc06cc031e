//! Gives volumes and generated files to the user that an instance runs as.

use std::{
    fs, io,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::{MetadataExt, PermissionsExt, chown},
    },
    path::Path,
};

use palisade_node_config::{instance::instance_of, user::DEFAULT_UID};
use palisade_proto::agent::{InstanceSpec, Mount};
use rustix::fs::{
    AtFlags, Dir, FileType, Gid, Mode, OFlags, Stat, Uid, chownat, fstat, open, openat,
};

use super::seeds::{COPY_PREFIX, SEEDED};
use crate::{
    driver::{Problem, is_default_user, isolated_uid, prepare::io_problem, read_json, write_json},
    storage::kinds,
    system::if_found,
};

/// The file beside the `data` of a volume that was copied in, until a user is given it.
pub(crate) const IMPORTED: &str = "imported";

/// A user id and a group id.
type Owner = (u32, u32);

/// The ids of the accounts on a Mac. Those of Linux start at 1000.
const MAC_USERS: std::ops::Range<u32> = 501..1000;
/// Their group, `staff`.
const MAC_GROUP: u32 = 20;

/// The mounts of a task that go to its user. A volume that has an owner keeps it if others use it too: other instances,
/// or for an init task or a sidecar, the main task. Root keeps none from the default user, because it can use it anyway.
/// This blocks.
pub(crate) fn mounts_to_own(spec: &InstanceSpec) -> Vec<Mount> {
    let is_companion = instance_of(&spec.id) != spec.id;
    let is_left_by_root = |mount: &Mount| {
        is_default_user(&spec.user)
            && fs::metadata(&mount.host_path).is_ok_and(|top| top.uid() == 0)
    };
    let is_taken = |mount: &&Mount| {
        !mount.volume.is_empty()
            && !is_left_by_root(mount)
            && (is_companion || super::volumes::is_shared(mount))
            && Path::new(&mount.host_path).with_file_name(super::OWNER).exists()
            && !Path::new(&mount.host_path).with_file_name(IMPORTED).exists()
    };
    // An agent without root would open such a file to all, although it has the owner that it asks for.
    let (agent, settings) = (rustix::process::geteuid(), crate::driver::settings::of(spec));
    let has_its_owner = |mount: &Mount| {
        let named = settings.mounts.get(&mount.path).map(|own| (own.uid, own.gid));
        !agent.is_root() && named == Some((Some(agent.as_raw()), None))
    };
    spec.mounts.iter().filter(|mount| !is_taken(mount) && !has_its_owner(mount)).cloned().collect()
}

/// Lets a container's user write its volumes and read its files. Host paths are left alone. This blocks.
///
/// # Errors
/// The file system refuses a change.
pub(crate) fn set_owner(mounts: &[Mount], owner: Owner) -> Result<(), Problem> {
    each(mounts, |mount, path, dir| {
        // The engine resolves the path, so no user of the node needs to pass through.
        set_mode(dir, 0o700)?;
        if dir.join(SEEDED).exists() {
            return if mount.read_only { Ok(()) } else { share_if_from_mac(path, owner) };
        }
        if rustix::process::geteuid().is_root() {
            return give(mount, path, dir, owner);
        }
        // Only root can give files away, so open them to all inside the container.
        let mode = fs::metadata(path)?.permissions().mode() & 0o777;
        match set_mode(path, if mount.generated { mode | (mode >> 6) } else { 0o777 }) {
            // The container has taken ownership itself.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            other => other,
        }
    })
}

/// Gives a container's files the owners and groups that its spec names. An isolated tenant has only one user, who keeps
/// them, and an agent that is not root has opened them to all. This blocks.
pub(crate) fn set_named_owners(spec: &InstanceSpec) -> Result<(), Problem> {
    if isolated_uid(&spec.user).is_some() || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let settings = crate::driver::settings::of(spec);
    each(&spec.mounts, |mount, path, _| match settings.mounts.get(&mount.path) {
        Some(own) if mount.generated => chown(path, own.uid, own.gid),
        _ => Ok(()),
    })
}

/// On a Mac, every user of a container can write to a shared folder, so its owner means nothing to the service. Its
/// files go to the first user other than root. Directories that all can read become writable for all, for further services
/// and for a program that drops root. Files keep their modes: MySQL, for one, ignores settings that all can write.
fn share_if_from_mac(path: &Path, user: Owner) -> io::Result<()> {
    let top = fs::metadata(path)?;
    let is_from_mac = MAC_USERS.contains(&top.uid()) && top.gid() == MAC_GROUP;
    if !is_from_mac || top.uid() == user.0 || !rustix::process::geteuid().is_root() {
        return Ok(());
    }

    let is_only_readable = |mode: u32| mode & 0o007 == 0o005;
    if is_only_readable(top.mode()) {
        walk(&open_path(path)?, 0, &|entry, found| {
            let is_directory = FileType::from_raw_mode(found.st_mode) == FileType::Directory;
            if is_directory && found.st_uid == top.uid() && is_only_readable(found.st_mode) {
                let opened = format!("/proc/self/fd/{}", entry.as_raw_fd());
                set_mode(opened.as_ref(), (found.st_mode & 0o7777) | 0o022)?;
            }
            Ok(())
        })?;
    }
    if user.0 == 0 { Ok(()) } else { hand_over(path, Some(top.uid()), user) }
}

/// Gives an isolated tenant the files that came from an upload or from `volume cp`. Other containers find their owners
/// unchanged, but this one can neither choose its user nor change an owner. This blocks.
pub(crate) fn give_seeds(spec: &InstanceSpec) -> Result<(), Problem> {
    let Some(uid) = isolated_uid(&spec.user) else { return Ok(()) };
    each(&spec.mounts, |mount, path, dir| {
        let is_copy = is_copy_of_seed(mount, path);
        if !is_copy && !dir.join(SEEDED).try_exists()? {
            return Ok(());
        }
        set_mode(dir, 0o700)?;
        if !rustix::process::geteuid().is_root() {
            return open_to_all(path);
        }
        if fs::metadata(path)?.uid() != uid || dir.join(IMPORTED).try_exists()? {
            if !is_copy {
                write_json(&dir.join(super::OWNER), &(uid, uid))?;
            }
            give_all(path, (uid, uid))?;
            if_found(fs::remove_file(dir.join(IMPORTED)))?;
        }
        Ok(())
    })
}

fn is_copy_of_seed(mount: &Mount, path: &Path) -> bool {
    mount.generated
        && path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(COPY_PREFIX))
}

/// Only root can give files away. This gives every user the agent's permissions instead.
fn open_to_all(path: &Path) -> io::Result<()> {
    if fs::metadata(path)?.mode() & 0o777 == 0o777 {
        return Ok(());
    }
    walk(&open_path(path)?, 0, &|entry, found| {
        let is_link = FileType::from_raw_mode(found.st_mode) == FileType::Symlink;
        if is_link || found.st_uid != rustix::process::geteuid().as_raw() {
            return Ok(());
        }
        let mode = ((found.st_mode >> 6) & 0o7) * 0o111;
        set_mode(format!("/proc/self/fd/{}", entry.as_raw_fd()).as_ref(), mode)
    })
}

/// As [`set_owner`] for a process, which reaches them through the node's file system.
pub(crate) fn set_process_owner(spec: &InstanceSpec, owner: Owner) -> Result<(), Problem> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    each(&mounts_to_own(spec), |mount, path, dir| {
        // Files from an upload have their sender's id, which nobody could have chosen to be the default user's.
        let is_unclaimed = !mount.generated && !dir.join(super::OWNER).try_exists()?;
        if owner.0 == DEFAULT_UID && (is_unclaimed || is_copy_of_seed(mount, path)) {
            give_all(path, owner)?;
        }
        give(mount, path, dir, owner)?;
        if !mount.generated && dir.join(IMPORTED).try_exists()? {
            fs::remove_file(dir.join(IMPORTED))?;
        }
        let_pass(dir, owner)
    })?;

    // A copy of a shared volume comes with its owner, but in a new directory that is closed to all.
    each(&spec.mounts, |_, _, dir| {
        let is_own = read_json::<Owner>(&dir.join(super::OWNER))? == Some(owner);
        if is_own { let_pass(dir, owner) } else { Ok(()) }
    })
}

/// The instance cannot change this directory, so no mode that it sets below lets other groups in.
fn let_pass(dir: &Path, owner: Owner) -> io::Result<()> {
    chown(dir, None, Some(owner.1))?;
    set_mode(dir, 0o710)
}

/// Calls `change` with each volume and generated file, its path, and the agent's directory that holds it.
fn each(
    mounts: &[Mount],
    change: impl Fn(&Mount, &Path, &Path) -> io::Result<()>,
) -> Result<(), Problem> {
    for mount in mounts.iter().filter(|mount| mount.generated || !mount.volume.is_empty()) {
        let path = Path::new(&mount.host_path);
        let Some(dir) = path.parent() else { continue };
        if !kinds::of(dir).may_change_owners() {
            continue;
        }
        change(mount, path, dir).map_err(|error| {
            io_problem(&format!("cannot give {} to the instance's user", mount.path), &error)
        })?;
    }
    Ok(())
}

fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

/// A volume's owner changes only when its instance's user does. Owners that the instance has set are kept.
fn give(mount: &Mount, path: &Path, dir: &Path, owner: Owner) -> io::Result<()> {
    // Neither root, which needs no ownership, nor a reader takes a shared file from the user who writes to it.
    let is_shared_file = mount.generated && !mount.volume.is_empty();
    if is_shared_file && (owner.0 == 0 || (mount.read_only && fs::metadata(path)?.uid() != 0)) {
        return Ok(());
    }
    if mount.generated {
        return chown(path, Some(owner.0), Some(owner.1));
    }
    let record = dir.join(super::OWNER);
    let before = read_json::<Owner>(&record)?;
    if before == Some(owner) {
        return Ok(());
    }
    if let Some((old_uid, _)) = before {
        hand_over(path, Some(old_uid), owner)?;
    }
    // A new volume belongs to root, unless it has its owner from an image.
    if before.is_some() || fs::metadata(path)?.uid() == 0 {
        chown(path, Some(owner.0), Some(owner.1))?;
    }
    write_json(&record, &owner)
}

/// Gives `owner` a directory and all that is in it.
pub(super) fn give_all(path: &Path, owner: Owner) -> io::Result<()> {
    hand_over(path, None, owner)
}

/// Deeper trees would exhaust the stack or the open files.
const DEPTH_MAX: usize = 256;

/// Gives `owner` all that `old_uid` owns at and below `path`, or everything.
fn hand_over(path: &Path, old_uid: Option<u32>, owner: Owner) -> io::Result<()> {
    walk(&open_path(path)?, 0, &|entry, found| {
        if old_uid.is_none_or(|uid| found.st_uid == uid) {
            let (uid, gid) = (Uid::from_raw(owner.0), Gid::from_raw(owner.1));
            chownat(entry, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?;
        }
        Ok(())
    })
}

fn open_path(path: &Path) -> io::Result<OwnedFd> {
    Ok(open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
}

/// Changes all that is below `entry`, and `entry` last, which so shows that the change is complete. It follows no link,
/// and checks and changes each entry through one descriptor, because other processes may be renaming things.
fn walk(
    entry: &OwnedFd,
    depth: usize,
    change: &dyn Fn(&OwnedFd, &Stat) -> io::Result<()>,
) -> io::Result<()> {
    let found = fstat(entry)?;
    if FileType::from_raw_mode(found.st_mode) != FileType::Directory {
        return change(entry, &found);
    }
    if depth >= DEPTH_MAX {
        return Err(io::Error::other(format!(
            "it has more than {DEPTH_MAX} levels of directories"
        )));
    }
    let listing = openat(entry, ".", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    for child in Dir::new(listing)? {
        let child = child?;
        if ![c".", c".."].contains(&child.file_name()) {
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let child = openat(entry, child.file_name(), flags, Mode::empty())?;
            walk(&child, depth + 1, change)?;
        }
    }
    change(entry, &found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_user_gets_what_root_wrote_to_a_volume() {
        // Only root can give files away.
        if !rustix::process::geteuid().is_root() {
            return;
        }
        for has_run_as_root in [true, false] {
            let volume = tempfile::tempdir().unwrap();
            let file = volume.path().join("data/rows");
            fs::create_dir(volume.path().join("data")).unwrap();
            fs::write(&file, "").unwrap();
            let host_path = volume.path().join("data").display().to_string();
            let mounts = vec![Mount { volume: "data".to_owned(), host_path, ..Mount::default() }];
            if has_run_as_root {
                let spec = InstanceSpec { mounts: mounts.clone(), ..Default::default() };
                set_process_owner(&spec, (0, 0)).unwrap();
            }

            // A companion is given no volume that has another owner than root.
            let id = "inst_1.sidecar".to_owned();
            let spec =
                InstanceSpec { id, user: DEFAULT_UID.to_string(), mounts, ..Default::default() };
            set_process_owner(&spec, (DEFAULT_UID, DEFAULT_UID)).unwrap();
            assert_eq!(fs::metadata(file).unwrap().uid(), DEFAULT_UID);
        }
    }

    #[test]
    fn a_seed_from_a_mac_becomes_writable_and_any_other_keeps_its_owners() {
        // Only root can set up files of other users.
        if !rustix::process::geteuid().is_root() {
            return;
        }
        for (sender, user, expected) in [
            ((501, 20), 1000, [(1000, 0o777), (1000, 0o644)]),
            ((501, 20), 0, [(501, 0o777), (501, 0o644)]),
            ((999, 999), 1000, [(999, 0o755), (999, 0o644)]),
        ] {
            let volume = tempfile::tempdir().unwrap();
            let (data, file) = (volume.path().join("data"), volume.path().join("data/logo"));
            fs::write(volume.path().join(SEEDED), "").unwrap();
            fs::create_dir(&data).and_then(|()| set_mode(&data, 0o755)).unwrap();
            fs::write(&file, "").and_then(|()| set_mode(&file, 0o644)).unwrap();
            give_all(&data, sender).unwrap();

            let host_path = data.display().to_string();
            let mount = Mount { volume: "uploads".to_owned(), host_path, ..Mount::default() };
            set_owner(&[mount], (user, user)).unwrap();
            let found = [data, file].map(|path| fs::metadata(path).unwrap());
            assert_eq!(found.map(|found| (found.uid(), found.mode() & 0o777)), expected);
        }
    }
}
