//! Unpacks an archive of files. It is a GNU tar archive whose first entry, `data`, is a directory or a file, and whose
//! other entries follow their directory in depth-first order. Everything here blocks.
//!
//! # Invariants
//! - `UPL-5` Unpacking creates only new entries, in directories that it has created itself, so it never writes outside
//!   its target. The target appears whole or not at all.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fs::{self, File},
    io::{self, BufReader, Read},
    os::unix::{
        ffi::OsStringExt,
        fs::{DirBuilderExt, PermissionsExt, lchown, symlink},
    },
    path::{Component, Path, PathBuf},
};

use palisade_mirror::listing::{DIRECTORY, IGNORED, Listing, admit, describe_file, describe_link};
use palisade_node_config::uploads::UploadId;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};
use tar::{EntryType, Header};

use super::store::{Store, require_space};
use crate::system::if_found;

const ROOT: &str = "data";
const NAME_BYTES_MAX: u64 = 4096;
const DEPTH_MAX: usize = 256;
const BUFFER_BYTES: usize = 256 * 1024;
/// On the node, such a file could give its privileges to a process outside any container.
const SET_ID_BITS: u32 = 0o6000;

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why.into())
}

fn broken_link() -> io::Error {
    invalid("a hard link does not lead to an earlier file of the archive")
}

fn unsupported(kind: EntryType) -> io::Error {
    invalid(format!("the archive has an entry of the type {kind:?}"))
}

/// An entry of an archive.
struct Entry<'a> {
    /// It starts with [`ROOT`].
    name: PathBuf,
    header: Header,
    link: Vec<u8>,
    content: &'a mut dyn Read,
}

/// Passes each entry to `take`, and checks the upload's digest.
fn read_entries(
    store: &Store,
    upload: &UploadId,
    mut take: impl FnMut(Entry<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let mut blob = BufReader::with_capacity(BUFFER_BYTES, store.open(upload, upload.hex())?);
    let mut read = || {
        let mut archive = tar::Archive::new(&mut blob);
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
                    let link = link.unwrap_or_default();
                    take(Entry { name: checked(name)?, header, link, content: &mut entry })?;
                }
            }
        }
        io::Result::Ok(())
    };
    let outcome = read();
    // The digest is checked at the end, and a corrupt blob explains any other error.
    io::copy(&mut blob, &mut io::sink()).and(outcome)
}

/// What an archive has.
pub(crate) struct Listed {
    /// The same as a listing of the unpacked files.
    pub files: Listing,
    /// The name of the entry that each hard link among them leads to.
    originals: BTreeMap<String, PathBuf>,
}

impl Listed {
    /// Reads an archive, and writes nothing.
    pub(crate) fn read(store: &Store, upload: &UploadId) -> io::Result<Self> {
        let mut listed = Self { files: Listing::new(), originals: BTreeMap::new() };
        // A hard link can lead to one of them.
        let mut ignored = BTreeMap::<PathBuf, String>::new();
        read_entries(store, upload, |Entry { name, header, link, content }| {
            let mut original = None;
            let description = match header.entry_type() {
                EntryType::Directory => DIRECTORY.to_owned(),
                EntryType::Regular => describe_file(content, header.mode()?)?,
                EntryType::Symlink => describe_link(&link),
                EntryType::Link => {
                    let name = original.insert(checked(link)?);
                    let known = relative(name).to_str().and_then(|path| listed.files.get(path));
                    known.or(ignored.get(name.as_path())).cloned().ok_or_else(broken_link)?
                }
                other => return Err(unsupported(other)),
            };

            if name.iter().any(|part| IGNORED.iter().any(|one| part == *one)) {
                ignored.insert(name, description);
            } else if name != Path::new(ROOT) {
                let path = admit(relative(&name), listed.files.len())?;
                listed.files.insert(path.to_owned(), description);
                listed.originals.extend(original.map(|original| (path.to_owned(), original)));
            }
            Ok(())
        })?;
        Ok(listed)
    }

    /// Creates `target` with only these paths, and what they need.
    pub(crate) fn unpack<'a>(
        &self,
        store: &Store,
        upload: &UploadId,
        paths: impl Iterator<Item = &'a String>,
        target: &Path,
    ) -> io::Result<()> {
        let mut names = BTreeSet::from([PathBuf::from(ROOT)]);
        for path in paths {
            for name in self.originals.get(path).into_iter().chain([&Path::new(ROOT).join(path)]) {
                names.extend(name.ancestors().map(Path::to_owned));
            }
        }
        create_whole(target, |staging| {
            unpack_into(store, upload, staging, |name| names.contains(name))
        })
    }
}

/// Creates `target` from an upload. `before` runs when everything is on disk, just before `target` appears.
pub(crate) fn unpack(
    store: &Store,
    upload: &UploadId,
    target: &Path,
    before: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    create_whole(target, |staging| {
        require_space(staging, store.open(upload, upload.hex())?.bytes)?;
        unpack_into(store, upload, staging, |_| true)?;
        before(&staging.join(ROOT))
    })
}

/// Moves the [`ROOT`] that `fill` creates in an empty directory to `target`.
fn create_whole(target: &Path, fill: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let staging = target.with_extension("unpacking");
    if_found(fs::remove_dir_all(&staging))?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&staging)?;
    let staging = fs::canonicalize(staging)?;
    let work = || {
        fill(&staging)?;
        rustix::fs::syncfs(File::open(&staging)?)?;
        fs::rename(staging.join(ROOT), target)?;
        target.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    };
    work().and(fs::remove_dir_all(&staging))
}

fn unpack_into(
    store: &Store,
    upload: &UploadId,
    staging: &Path,
    is_wanted: impl Fn(&Path) -> bool,
) -> io::Result<()> {
    // The directories that entries can still go into, outermost first. Each gets its mode and time when it is complete.
    let mut open: Vec<(PathBuf, Header)> = Vec::new();
    read_entries(store, upload, |Entry { name, header, link, mut content }| {
        if !is_wanted(&name) {
            return Ok(());
        }
        let path = staging.join(&name);
        while let Some((dir, header)) = open.pop_if(|(dir, _)| path.parent() != Some(dir)) {
            set_attributes(&dir, &header)?;
        }
        if (open.is_empty() && name != Path::new(ROOT)) || open.len() > DEPTH_MAX {
            let name = name.display();
            return Err(invalid(format!("{name} is too deep, or not after its directory")));
        }
        require_space(staging, header.entry_size()?)?;
        if create(&path, &header, &mut content, (staging, link))? {
            open.push((path, header));
        }
        Ok(())
    })?;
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

/// An entry's name without [`ROOT`].
fn relative(name: &Path) -> &Path {
    name.strip_prefix(ROOT).unwrap_or(name)
}

/// The name of an entry, if it is within [`ROOT`].
fn checked(name: Vec<u8>) -> io::Result<PathBuf> {
    let name = PathBuf::from(OsString::from_vec(name));
    if name.starts_with(ROOT) && name.components().all(|one| matches!(one, Component::Normal(_))) {
        return Ok(name.components().collect());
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
            let original = staging.join(checked(link)?);
            if fs::canonicalize(&original).ok().as_ref() != Some(&original) {
                return Err(broken_link());
            }
            return fs::hard_link(original, path).map(|()| false);
        }
        other => return Err(unsupported(other)),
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
