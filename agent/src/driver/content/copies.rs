//! The read-only copies of a user's files that a service mounts, which `palisade compose` changes while it runs.
//!
//! A change lasts through restarts, until the instance is replaced or its spec has other files.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{
    driver::{read_json, write_json},
    system::if_found,
};

/// In an instance's directory of generated files: its [`Copies`].
const INDEX: &str = "copies.json";

/// By their paths in the container.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Copies(BTreeMap<String, MountedCopy>);

#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct MountedCopy {
    /// The file or directory that is mounted.
    pub path: PathBuf,
    /// Where a file's new content is kept. The name depends on the content in the spec.
    edited: PathBuf,
    /// The draft or the volume of a [shared file](super::shared_files). The container sees that, and `path` is what it was
    /// last sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) shared: Option<PathBuf>,
    /// Identifies what the spec has for it.
    #[serde(default)]
    pub(super) version: String,
}

impl Copies {
    pub(crate) fn read(dir: &Path) -> io::Result<Self> {
        Ok(read_json(&dir.join(INDEX))?.unwrap_or_default())
    }

    /// Two mounts with equal uploads share one copy, so neither can be changed.
    pub(crate) fn get(&self, mount: &str) -> Option<&MountedCopy> {
        let copy = self.0.get(mount)?;
        (self.0.values().filter(|other| other.path == copy.path).count() == 1).then_some(copy)
    }

    pub(super) fn get_mut(&mut self, mount: &str) -> Option<&mut MountedCopy> {
        self.0.get_mut(mount)
    }

    /// `version` identifies what the spec has for this mount.
    pub(super) fn add(&mut self, mount: &str, path: &Path, version: &[u8]) {
        let hash = Sha256::digest([mount.as_bytes(), b"\0", version].concat());
        let edited = path.with_file_name(format!("edited-{}", hex::encode(hash)));
        let version = hex::encode(Sha256::digest(version));
        let copy = MountedCopy { path: path.to_owned(), edited, shared: None, version };
        self.0.insert(mount.to_owned(), copy);
    }

    /// Gives the files of a run that is about to start their changes again.
    pub(super) fn apply_edits(&self) -> io::Result<()> {
        self.0.values().try_for_each(MountedCopy::apply_edit)
    }

    /// Records the copies of that run, and deletes the changes of earlier ones.
    pub(super) fn record(&self, dir: &Path) -> io::Result<()> {
        let before = Self::read(dir)?;
        if before != *self {
            for old in before.0.values() {
                if self.0.values().all(|copy| copy.edited != old.edited) {
                    if_found(fs::remove_file(&old.edited))?;
                }
            }
            write_json(&dir.join(INDEX), self)?;
        }
        Ok(())
    }
}

impl MountedCopy {
    /// Gives a file the content that `write` produces.
    pub(crate) fn replace(&self, write: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
        let incoming = self.edited.with_extension(format!("{:?}", std::thread::current().id()));
        let file = File::create(&incoming)?;
        let share = |()| match &self.shared {
            Some(dir) => super::shared_files::send_edit(dir, &incoming),
            None => Ok(()),
        };
        if let Err(error) = write(&file).and_then(|()| file.sync_all()).and_then(share) {
            return fs::remove_file(incoming).and(Err(error));
        }
        fs::rename(incoming, &self.edited)?;
        self.apply_edit()
    }

    fn apply_edit(&self) -> io::Result<()> {
        let Some(edited) = if_found(File::open(&self.edited))? else { return Ok(()) };
        overwrite(&self.path, edited)
    }
}

/// It writes in place, because a container keeps the inode that it has mounted.
pub(super) fn overwrite(path: &Path, mut content: File) -> io::Result<()> {
    let permissions = fs::metadata(path)?.permissions();
    fs::set_permissions(path, fs::Permissions::from_mode(permissions.mode() | 0o200))?;
    let mut file = File::options().write(true).open(path)?;
    file.set_permissions(permissions)?;
    let bytes = io::copy(&mut content, &mut file)?;
    file.set_len(bytes)?;
    file.sync_data()
}
