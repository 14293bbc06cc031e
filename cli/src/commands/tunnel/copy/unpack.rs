//! Extracts an archive that an instance controls.
//!
//! It writes only at and below the target, and never through a link. It sets no owner and no set-id bit.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, Permissions},
    io::{self, Read},
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, symlink},
    path::{Component, Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use tar::{Archive, Entry, EntryType};

use super::{End, Kind, split};
use crate::output;

/// The mode of a directory for which the archive has no entry.
const DIRECTORY_MODE: u32 = 0o755;

struct Unpacker<'a> {
    from: &'a End,
    target: &'a Path,
    /// The directories that it has created, and the modes that they get at the end.
    created: BTreeMap<PathBuf, u32>,
    /// The files that it has written. A hard link can only name one of these.
    files: BTreeSet<PathBuf>,
    /// The path and the inode of each entry so far.
    paths: BTreeSet<PathBuf>,
    inodes: BTreeSet<(u64, u64)>,
}

/// Makes `target` a copy of `from`. A directory that exists keeps its other files.
pub(super) fn unpack(archive: impl Read, from: &End, target: &Path) -> io::Result<()> {
    let (created, files, paths, inodes) = Default::default();
    let mut unpacker = Unpacker { from, target, created, files, paths, inodes };
    if from.kind == Kind::Directory {
        unpacker.directory(target)?;
    }
    for entry in Archive::new(archive).entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        let added = unpacker.add(&name, &mut entry);
        added.map_err(|error| io::Error::new(error.kind(), format!("{name:?}: {error}")))?;
    }
    if from.kind == Kind::File && unpacker.files.is_empty() {
        return Err(io::Error::other("it is not a regular file"));
    }
    // Children first, because a mode can close a directory.
    let mut created = unpacker.created.iter().rev();
    created.try_for_each(|(path, mode)| fs::set_permissions(path, Permissions::from_mode(*mode)))
}

impl Unpacker<'_> {
    /// Where an entry goes. Each directory from the target down to it then exists, and is not a link.
    fn place(&mut self, name: &Path) -> io::Result<PathBuf> {
        if name.components().any(|part| part == Component::ParentDir) {
            return Err(io::Error::other("the path leads out of the destination"));
        }
        let parts = name.components().filter(|part| matches!(part, Component::Normal(_)));
        let mut path = self.target.to_owned();
        // The first part is the source's own name, unless that is the root.
        for part in parts.skip(self.from.path.file_name().is_some().into()) {
            self.directory(&path)?;
            path.push(part);
        }
        Ok(path)
    }

    fn directory(&mut self, path: &Path) -> io::Result<()> {
        match fs::symlink_metadata(path) {
            _ if self.from.kind != Kind::Directory => {
                Err(io::Error::other("a single file was expected"))
            }
            Ok(found) if found.is_dir() => Ok(()),
            Ok(_) => {
                Err(io::Error::other(format!("{path:?} is a file or a link, not a directory")))
            }
            Err(_) => {
                self.created.insert(path.to_owned(), DIRECTORY_MODE);
                DirBuilder::new().mode(0o700).create(path)
            }
        }
    }

    fn add(&mut self, name: &Path, entry: &mut Entry<impl Read>) -> io::Result<()> {
        let path = self.place(name)?;
        let inode = || fs::symlink_metadata(&path).ok().map(|found| (found.dev(), found.ino()));
        let is_new = self.paths.insert(path.clone());
        if is_new && inode().is_some_and(|inode| self.inodes.contains(&inode)) {
            return Err(io::Error::other(palisade_mirror::SAME_NAME));
        }
        self.write(name, path.clone(), entry)?;
        self.inodes.extend(inode());
        Ok(())
    }

    fn write(
        &mut self,
        name: &Path,
        path: PathBuf,
        entry: &mut Entry<impl Read>,
    ) -> io::Result<()> {
        let mode = entry.header().mode()? & 0o777;
        let link = entry.link_name()?.unwrap_or_default().into_owned();
        // A rename replaces a link instead of following it, and fails on a directory.
        let (staging, parent) = (tempfile::Builder::new(), split(&path).0);
        match entry.header().entry_type() {
            EntryType::Directory => {
                self.directory(&path)?;
                self.created.entry(path).and_modify(|own| *own = mode);
            }
            EntryType::Regular => {
                let mut file = staging.tempfile_in(parent)?;
                if io::copy(entry, &mut file)? != entry.size() {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                let time = UNIX_EPOCH.checked_add(Duration::from_secs(entry.header().mtime()?));
                file.as_file().set_modified(time.unwrap_or(UNIX_EPOCH))?;
                file.as_file().set_permissions(Permissions::from_mode(mode))?;
                file.persist(&path)?;
                self.files.insert(path);
            }
            _ if path == self.target => {
                return Err(io::Error::other("it is neither a file nor a directory"));
            }
            EntryType::Symlink => {
                staging.make_in(parent, |new| symlink(&link, new))?.persist(&path)?;
                self.files.remove(&path);
            }
            EntryType::Link => {
                let first = self.place(&link)?;
                if !self.files.contains(&first) {
                    return Err(io::Error::other("it is a hard link to a file outside the copy"));
                }
                staging.make_in(parent, |new| fs::hard_link(&first, new))?.persist(&path)?;
            }
            EntryType::Char | EntryType::Block | EntryType::Fifo => {
                output::say(format!("note: {name:?} is a pipe or device, and is left out"));
            }
            other => return Err(io::Error::other(format!("its type {other:?} is not supported"))),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use EntryType::{Directory, Link, Regular, Symlink};

    use super::{super::tests::end, *};

    fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (kind, name, link) in entries {
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_link_name_literal(link).unwrap();
            header.set_entry_type(*kind);
            header.set_mode(0o4755);
            header.set_size(0);
            header.set_cksum();
            builder.append(&header, io::empty()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    /// Runs a function when it is read, and is empty.
    struct Then<F>(Option<F>);

    impl<F: FnOnce()> Read for Then<F> {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            self.0.take().into_iter().for_each(|then| then());
            Ok(0)
        }
    }

    #[test]
    fn names_that_are_one_on_this_file_system_do_not_overwrite_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let bytes = archive(&[(Regular, "d/Makefile", ""), (Regular, "d/makefile", "")]);
        // Where case is ignored, a file has both names as soon as it is written.
        let alias = || fs::hard_link(dir.path().join("Makefile"), dir.path().join("makefile"));
        let stream = bytes[..512].chain(Then(Some(|| alias().unwrap()))).chain(&bytes[512..]);
        let error = unpack(stream, &end("/d", Kind::Directory), dir.path()).unwrap_err();
        assert!(error.to_string().contains("ignores case"), "{error}");
        unpack(&*bytes, &end("/d", Kind::Directory), dir.path()).unwrap();
    }

    #[test]
    fn an_archive_changes_nothing_outside_its_target() {
        let cases: [(Kind, &[_], bool); 10] = [
            (Kind::Directory, &[(Regular, "d/../kept", "")], false),
            (Kind::Directory, &[(Symlink, "d/l", ".."), (Regular, "d/l/kept", "")], false),
            (Kind::Directory, &[(Symlink, "d/l", ".."), (Directory, "d/l", "")], false),
            (Kind::Directory, &[(Directory, "d/l", ""), (Symlink, "d/l", "..")], false),
            (Kind::Directory, &[(Symlink, "d/l", "../kept"), (Link, "d/h", "d/l")], false),
            (Kind::Directory, &[(Link, "d/h", "d/../kept")], false),
            (Kind::Directory, &[(Symlink, "d/l", "../kept"), (Regular, "d/l", "")], true),
            (Kind::File, &[(Symlink, "d", "kept")], false),
            (Kind::File, &[(Regular, "d/more", "")], false),
            (Kind::File, &[(Regular, "kept", "")], true),
        ];
        for (kind, entries, is_accepted) in cases {
            let dir = tempfile::tempdir().unwrap();
            let (kept, target) = (dir.path().join("kept"), dir.path().join("out"));
            fs::write(&kept, "mine").unwrap();
            let result = unpack(&*archive(entries), &end("/d", kind), &target);
            assert_eq!(result.is_ok(), is_accepted, "{entries:?}: {result:?}");
            assert_eq!(fs::read_to_string(kept).unwrap(), "mine", "{entries:?}");
            if is_accepted {
                assert_eq!(target.metadata().unwrap().permissions().mode() & 0o7777, 0o755);
            }
        }
    }
}
