//! Reads and sets owners, modes, times and extended attributes.

use std::{
    fs, io,
    os::{
        fd::AsFd,
        unix::fs::{PermissionsExt, lchown},
    },
    path::Path,
};

use rustix::{
    fs::{
        AtFlags, CWD, FileType, Timespec, Timestamps, XattrFlags, fgetxattr, flistxattr,
        llistxattr, lremovexattr, lsetxattr, utimensat,
    },
    io::Errno,
};

use crate::wire::{ATTRIBUTE_BYTES_MAX, Entry, Kind};

/// Each machine's policy sets this one.
const LABEL: &[u8] = b"security.selinux";
/// macOS sets these, such as the mark of a download.
const OF_MACOS: &[u8] = b"com.apple.";
const SET_ID_BITS: u32 = 0o6000;

fn names(list: impl Fn(&mut [u8]) -> rustix::io::Result<usize>) -> io::Result<Vec<Vec<u8>>> {
    // Most files have none, so one byte is tried first.
    if matches!(list(&mut [0]), Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(Vec::new());
    }
    let mut buffer = vec![0; ATTRIBUTE_BYTES_MAX];
    let length = list(&mut buffer)?;
    let names = buffer[..length].split(|byte| *byte == 0);
    let is_own = |name: &&[u8]| !name.is_empty() && *name != LABEL && !name.starts_with(OF_MACOS);
    Ok(names.filter(is_own).map(Vec::from).collect())
}

/// The extended attributes of an open file, which include its access control lists.
pub(crate) fn read(file: impl AsFd) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut found = Vec::new();
    for name in names(|buffer| flistxattr(&file, buffer))? {
        let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
        match fgetxattr(&file, &name[..], &mut value[..]) {
            Err(Errno::NODATA) => {}
            length => found.push((name, value[..length?].to_vec())),
        }
    }
    Ok(found)
}

/// What the receiver may give its files.
#[derive(Clone, Copy)]
pub(crate) struct Rights {
    pub is_root: bool,
    /// Set-id bits, capabilities and devices.
    pub keeps_privileges: bool,
}

/// Gives a path all that its entry says. Returns how many privileges it left out.
pub(crate) fn set(path: &Path, entry: &Entry, rights: Rights) -> io::Result<u64> {
    let (mut mode, mut dropped) = (entry.mode & 0o7777, 0);
    if rights.is_root {
        // This clears set-id bits and capabilities, so it comes first.
        lchown(path, Some(entry.owner.0), Some(entry.owner.1))?;
    }
    if ![Kind::Symlink, Kind::Special].contains(&entry.kind) {
        for name in names(|buffer| llistxattr(path, buffer))? {
            lremovexattr(path, &name[..])?;
        }
        for (name, value) in &entry.attributes {
            let is_plain = name.starts_with(b"user.") || name.starts_with(b"system.posix_acl_");
            match is_plain || (rights.keeps_privileges && rights.is_root) {
                true => lsetxattr(path, &name[..], value, XattrFlags::empty())?,
                false => dropped += 1,
            }
        }
    }
    if entry.kind == Kind::Directory {
        // Without root, nothing in it could be changed or deleted otherwise.
        mode |= if rights.is_root { 0 } else { 0o700 };
    } else if mode & SET_ID_BITS != 0 && !rights.keeps_privileges {
        (mode, dropped) = (mode & !SET_ID_BITS, dropped + 1);
    }
    if entry.kind != Kind::Symlink {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    let time = Timespec { tv_sec: entry.modified.0, tv_nsec: entry.modified.1.into() };
    let times = Timestamps { last_access: time, last_modification: time };
    utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    Ok(dropped)
}

/// Whether the receiver creates a special file of this type.
pub(crate) fn may_create(kind: FileType, rights: Rights) -> bool {
    match kind {
        FileType::Fifo | FileType::Socket => true,
        FileType::BlockDevice | FileType::CharacterDevice => {
            rights.is_root && rights.keeps_privileges
        }
        _ => false,
    }
}
