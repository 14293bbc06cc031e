//! Packs a directory or a file into the archive that agents unpack. Everything here blocks.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fs::{self, File, Metadata},
    io::{self, BufWriter, Read, Seek},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use super::{
    engine::no_temporary_file,
    ignored::is_unreadable_data,
    keys::{DEV_DIRECTORY, refuse_to_pack},
    patterns::Patterns,
};
use crate::output::{self, Failure, Outcome};

/// The name of the archive's first entry.
const ROOT: &str = "data";

/// An archive in a temporary file.
pub(super) struct Archive {
    pub(super) digest: String,
    pub(super) file: File,
    /// The digest of an earlier version. A node that has it gets only the differences.
    pub(super) base: Option<String>,
}

/// By its path in a directory, the file that is packed in place of one. Without a file, the path is left out.
pub(super) type StandIns = BTreeMap<PathBuf, Option<PathBuf>>;

struct Packer<'a> {
    stand_ins: StandIns,
    archive: Builder<BufWriter<&'a File>>,
    keeps_times: bool,
    skips_unreadable_data: bool,
    /// The first name of each file that has several, by device and inode.
    linked: BTreeMap<(u64, u64), PathBuf>,
}

/// Without times, the digest stays the same in a new checkout of the same files.
pub(super) fn pack(path: &Path, keeps_times: bool) -> Outcome<Archive> {
    pack_with(path, keeps_times, None)
}

/// Packs a directory for a volume that has its own data already.
pub(super) fn pack_update(path: &Path, stand_ins: StandIns) -> Outcome<Archive> {
    pack_with(path, true, Some(stand_ins))
}

fn pack_with(path: &Path, keeps_times: bool, update: Option<StandIns>) -> Outcome<Archive> {
    let (skips_unreadable_data, stand_ins) = (update.is_some(), update.unwrap_or_default());
    refuse_to_pack(path)?;
    let file = tempfile::tempfile().map_err(|error| no_temporary_file(&error))?;
    let found = fs::metadata(path).map_err(|error| unreadable(path, &error))?;
    if !found.is_dir() && !found.is_file() {
        return Err(Failure::usage(format!(
            "{} is neither a directory nor a file",
            path.display()
        )));
    }
    let written = {
        let mut packer =
            Packer { stand_ins, keeps_times, skips_unreadable_data, ..Packer::new(&file) };
        packer.add(path, Path::new(ROOT), &found)?;
        // The directory lacks the files for which these stand.
        for (name, stand_in) in std::mem::take(&mut packer.stand_ins) {
            let Some(stand_in) = stand_in else { continue };
            let found =
                fs::symlink_metadata(&stand_in).map_err(|error| unreadable(&stand_in, &error))?;
            packer.add(&stand_in, &Path::new(ROOT).join(name), &found)?;
        }
        packer.archive.into_inner().and_then(|out| Ok(out.into_inner().map(drop)?))
    };
    written.and_then(|()| Archive::of(file)).map_err(|error| no_temporary_file(&error))
}

impl Archive {
    fn of(mut file: File) -> io::Result<Self> {
        let mut hasher = Sha256::new();
        file.rewind()?;
        io::copy(&mut file, &mut hasher)?;
        Ok(Self { digest: format!("sha256:{}", hex::encode(hasher.finalize())), file, base: None })
    }

    /// The same files under another digest than this one. A tar archive may end with any number of empty blocks.
    pub(super) fn unlike(self, digest: Option<&str>) -> Outcome<Self> {
        if digest != Some(self.digest.as_str()) {
            return Ok(self);
        }
        let padded = self.file.metadata().and_then(|found| self.file.set_len(found.len() + 512));
        padded.and_then(|()| Self::of(self.file)).map_err(|error| no_temporary_file(&error))
    }
}

/// Packs each path under a name, into a temporary file.
pub(in crate::commands) fn pack_as(entries: &[(PathBuf, PathBuf)]) -> Outcome<File> {
    let file = tempfile::tempfile().map_err(|error| no_temporary_file(&error))?;
    let written = {
        let mut packer = Packer::new(&file);
        for (path, name) in entries {
            let found = fs::symlink_metadata(path).map_err(|error| unreadable(path, &error))?;
            if !found.is_symlink() {
                refuse_to_pack(path)?;
            }
            packer.add(path, name, &found)?;
        }
        packer.archive.into_inner().and_then(|out| Ok(out.into_inner().map(drop)?))
    };
    written.map(|()| file).map_err(|error| no_temporary_file(&error))
}

/// Packs the context of a build. It keeps times, by which a compiler with a cache mount finds what has changed.
pub(super) fn pack_context(root: &Path, ignored: &Patterns) -> Outcome<Archive> {
    let mut paths = Vec::new();
    list_context(root, ignored, &mut paths)?;

    let file = tempfile::tempfile().map_err(|error| no_temporary_file(&error))?;
    let written = {
        let mut packer = Packer::new(&file);
        let added =
            fs::metadata(root).and_then(|found| packer.append(root, Path::new(ROOT), &found));
        added.map_err(|error| unreadable(root, &error))?;
        for path in &paths {
            let name = Path::new(ROOT).join(path.strip_prefix(root).unwrap_or(path));
            let added =
                fs::symlink_metadata(path).and_then(|found| packer.append(path, &name, &found));
            added.map_err(|error| unreadable(path, &error))?;
        }
        packer.archive.into_inner().and_then(|out| Ok(out.into_inner().map(drop)?))
    };
    written.and_then(|()| Archive::of(file)).map_err(|error| no_temporary_file(&error))
}

/// Adds the paths below a directory, depth first. An ignored directory is listed only if an exception keeps something in it.
fn list_context(dir: &Path, ignored: &Patterns, paths: &mut Vec<PathBuf>) -> Outcome {
    let listed: io::Result<Vec<fs::DirEntry>> = fs::read_dir(dir).and_then(Iterator::collect);
    let mut children = match listed {
        Ok(children) => children,
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && ignored.cover(dir) => {
            Vec::new()
        }
        Err(error) => return Err(unreadable(dir, &error)),
    };
    children.sort_by_cached_key(fs::DirEntry::file_name);

    for child in children {
        let path = child.path();
        let kind = child.file_type().map_err(|error| unreadable(&path, &error))?;
        paths.push(path.clone());
        if kind.is_dir() && !ignored.cover_wholly(&path) {
            list_context(&path, ignored, paths)?;
        }
        if paths.last() == Some(&path) && ignored.cover(&path) {
            paths.pop();
        }
    }
    Ok(())
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    let failure = Failure::caused(format!("cannot pack {}", path.display()), error);
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            failure.hint("a container's user may own it: run this once as a user who can read it")
        }
        _ => failure,
    }
}

impl<'a> Packer<'a> {
    fn new(file: &'a File) -> Self {
        let archive = Builder::new(BufWriter::new(file));
        Self {
            stand_ins: StandIns::new(),
            archive,
            keeps_times: true,
            skips_unreadable_data: false,
            linked: BTreeMap::new(),
        }
    }

    fn add(&mut self, path: &Path, name: &Path, found: &Metadata) -> Outcome {
        let children = self.append(path, name, found).map_err(|error| unreadable(path, &error))?;
        for child in children {
            let name = name.join(child.file_name());
            let stand_in =
                name.strip_prefix(ROOT).ok().and_then(|path| self.stand_ins.remove(path));
            let Some(path) = stand_in.unwrap_or_else(|| Some(child.path())) else {
                continue;
            };
            let found = fs::symlink_metadata(&path).map_err(|error| unreadable(&path, &error))?;
            if self.skips_unreadable_data && found.is_dir() && is_unreadable_data(&path) {
                continue;
            }
            self.add(&path, &name, &found)?;
        }
        Ok(())
    }

    /// Appends one entry, and returns its children if it is a directory.
    fn append(
        &mut self,
        path: &Path,
        name: &Path,
        found: &Metadata,
    ) -> io::Result<Vec<fs::DirEntry>> {
        let mut header = Header::new_gnu();
        header.set_uid(found.uid().into());
        header.set_gid(found.gid().into());
        header.set_mode(found.mode() & 0o7777);
        header
            .set_mtime(u64::try_from(found.mtime()).ok().filter(|_| self.keeps_times).unwrap_or(0));
        header.set_size(0);
        if found.is_dir() {
            header.set_entry_type(EntryType::Directory);
            self.archive.append_data(&mut header, name, io::empty())?;
            let mut children = fs::read_dir(path)?.collect::<io::Result<Vec<_>>>()?;
            children.retain(|child| !palisade_mirror::is_system_file(&child.file_name()));
            children.retain(|child| child.file_name() != DEV_DIRECTORY);
            children.sort_by_cached_key(fs::DirEntry::file_name);
            return Ok(children);
        } else if found.is_symlink() {
            header.set_entry_type(EntryType::Symlink);
            self.archive.append_link(&mut header, name, fs::read_link(path)?)?;
        } else if found.is_file() {
            self.append_file(path, name, found, header)?;
        } else {
            output::say(format!(
                "note: {} is a socket, pipe or device, and is left out",
                path.display()
            ));
        }
        Ok(Vec::new())
    }

    fn append_file(
        &mut self,
        path: &Path,
        name: &Path,
        found: &Metadata,
        mut header: Header,
    ) -> io::Result<()> {
        if found.nlink() > 1 {
            match self.linked.entry((found.dev(), found.ino())) {
                Entry::Vacant(first) => _ = first.insert(name.to_owned()),
                Entry::Occupied(first) => {
                    header.set_entry_type(EntryType::Link);
                    return self.archive.append_link(&mut header, name, first.get());
                }
            }
        }
        header.set_entry_type(EntryType::Regular);
        header.set_size(found.len());
        let mut content = File::open(path)?.take(found.len());
        self.archive.append_data(&mut header, name, &mut content)?;
        let now = content.get_ref().metadata()?;
        if content.limit() > 0 || (now.len(), now.modified()?) != (found.len(), found.modified()?) {
            return Err(io::Error::other(
                "it changed while it was read; stop the program that writes it",
            ));
        }
        Ok(())
    }
}
