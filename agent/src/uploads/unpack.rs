//! Unpacks an archive of files. It is a GNU tar archive whose first entry, `data`, is a directory or a file, and whose
//! other entries follow their directory in depth-first order. Everything here blocks.
//!
//! # Invariants
//! - `UPL-5` Unpacking creates only new entries, in directories that it has created itself, so it never writes outside
//!   its target. The target appears whole or not at all.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, BufReader, Read},
    os::unix::{
        ffi::OsStringExt,
        fs::{DirBuilderExt, PermissionsExt, lchown, symlink},
    },
    path::{Component, Path, PathBuf},
};

use palisade_node_config::uploads::UploadId;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};
use tar::{EntryType, Header};

use super::store::{Store, require_space};
use crate::system::if_found;

const ROOT: &str = "data";
const NAME_BYTES_MAX: u64 = 4096;
const DEPTH_MAX: usize = 256;
/// On the node, such a file could give its privileges to a process outside any container.
const SET_ID_BITS: u32 = 0o6000;

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why.into())
}

/// Creates `target` from an upload. `before` runs when everything is on disk, just before `target` appears.
pub(crate) fn unpack(
    store: &Store,
    upload: &UploadId,
    target: &Path,
    before: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let staging = target.with_extension("unpacking");
    if_found(fs::remove_dir_all(&staging))?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&staging)?;
    let staging = fs::canonicalize(staging)?;
    let work = || {
        let blob = store.open(upload, upload.hex())?;
        require_space(&staging, blob.bytes)?;
        let mut archive = BufReader::new(blob);
        let unpacked = unpack_into(&mut archive, &staging);
        // The digest is checked at the end, and a corrupt blob explains any other error.
        io::copy(&mut archive, &mut io::sink()).and(unpacked)?;
        before(&staging.join(ROOT))?;
        rustix::fs::syncfs(File::open(&staging)?)?;
        fs::rename(staging.join(ROOT), target)?;
        target.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    };
    work().and(fs::remove_dir_all(&staging))
}

fn unpack_into(archive: impl Read, staging: &Path) -> io::Result<()> {
    let mut archive = tar::Archive::new(archive);
    // The directories that entries can still go into, outermost first. Each gets its mode and time when it is complete.
    let mut open: Vec<(PathBuf, Header)> = Vec::new();
    let (mut long_name, mut long_link) = (None, None);
    // Otherwise the library would read a long name of any size into memory.
    for entry in archive.entries()?.raw(true) {
        let mut entry = entry?;
        let header = entry.header().clone();
        match header.entry_type() {
            EntryType::GNULongName => long_name = Some(read_name(&mut entry)?),
            EntryType::GNULongLink => long_link = Some(read_name(&mut entry)?),
            _ => {
                let name = long_name.take().unwrap_or_else(|| header.path_bytes().into_owned());
                let link = long_link.take().or_else(|| header.link_name_bytes().map(Vec::from));
                let path = below(staging, name)?;
                while let Some((dir, header)) = open.pop_if(|(dir, _)| path.parent() != Some(dir)) {
                    set_attributes(&dir, &header)?;
                }
                if (open.is_empty() && path != staging.join(ROOT)) || open.len() > DEPTH_MAX {
                    let name = path.strip_prefix(staging).unwrap_or(&path).display();
                    return Err(invalid(format!("{name} is too deep, or not after its directory")));
                }
                if create(&path, &header, &mut entry, (staging, link.unwrap_or_default()))? {
                    open.push((path, header));
                }
            }
        }
    }
    open.iter().rev().try_for_each(|(dir, header)| set_attributes(dir, header))?;
    match fs::symlink_metadata(staging.join(ROOT)) {
        Ok(root) if !root.is_symlink() => Ok(()),
        _ => Err(invalid("the upload is not an archive of a directory or a file")),
    }
}

fn read_name(entry: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut name = Vec::new();
    if entry.take(NAME_BYTES_MAX + 1).read_to_end(&mut name)? as u64 > NAME_BYTES_MAX {
        return Err(invalid(format!("a path has more than {NAME_BYTES_MAX} bytes")));
    }
    name.pop_if(|last| *last == 0);
    Ok(name)
}

/// The path of an entry.
fn below(staging: &Path, name: Vec<u8>) -> io::Result<PathBuf> {
    let name = PathBuf::from(OsString::from_vec(name));
    if name.starts_with(ROOT) && name.components().all(|one| matches!(one, Component::Normal(_))) {
        return Ok(staging.join(name.components().collect::<PathBuf>()));
    }
    Err(invalid(format!("the path {} is outside the directory `{ROOT}`", name.display())))
}

/// `UPL-5`: each call fails if the path exists. Returns whether the entry is a directory.
fn create(
    path: &Path,
    header: &Header,
    content: &mut impl Read,
    (staging, link): (&Path, Vec<u8>),
) -> io::Result<bool> {
    match header.entry_type() {
        EntryType::Directory => {
            return fs::DirBuilder::new().mode(0o700).create(path).map(|()| true);
        }
        EntryType::Regular => _ = io::copy(content, &mut File::create_new(path)?)?,
        EntryType::Symlink => symlink(OsString::from_vec(link), path)?,
        EntryType::Link => {
            let original = below(staging, link)?;
            if fs::canonicalize(&original).ok().as_ref() != Some(&original) {
                return Err(invalid("a hard link does not lead to an earlier file of the archive"));
            }
            return fs::hard_link(original, path).map(|()| false);
        }
        other => return Err(invalid(format!("the archive has an entry of the type {other:?}"))),
    }
    set_attributes(path, header).map(|()| false)
}

fn set_attributes(path: &Path, header: &Header) -> io::Result<()> {
    let is_root = rustix::process::geteuid().is_root();
    if is_root {
        let id = |id: u64| u32::try_from(id).map_err(|_| invalid("an owner's id is too large"));
        lchown(path, Some(id(header.uid()?)?), Some(id(header.gid()?)?))?;
    }
    let mode = header.mode()? & 0o7777;
    let mode = match header.entry_type() {
        EntryType::Symlink => None,
        // An agent that is not root could not delete it otherwise.
        EntryType::Directory => Some(if is_root { mode } else { mode | 0o700 }),
        _ => Some(mode & !SET_ID_BITS),
    };
    mode.map(|mode| fs::set_permissions(path, fs::Permissions::from_mode(mode))).transpose()?;
    // An archive without times leaves the present one.
    let Some(tv_sec) = i64::try_from(header.mtime()?).ok().filter(|seconds| *seconds > 0) else {
        return Ok(());
    };
    let time = Timespec { tv_sec, tv_nsec: 0 };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
