//! Volumes whose `data` is a link to a volume of the container engine. All functions block.
//!
//! Making one needs no copy and no restart, and purging one deletes only the link and its snapshots.

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, symlink},
    path::{Path, PathBuf},
};

use palisade_node_config::disks::Label;
use sha2::{Digest, Sha256};

use super::disks::{Disks, PREFIX};
use crate::system::{durable, if_found};

/// The file beside `data` with the name of the engine's volume.
const ENGINE_NAME: &str = "engine-volume";
/// A directory beside it with an empty `data`, on which a program that follows no link can mount the files.
const MOUNT_DIR: &str = "mount";

/// The id of the volume that links to the engine's volume of this name.
pub(crate) fn id_for(engine_name: &str) -> String {
    format!("{PREFIX}{}", hex::encode(&Sha256::digest(engine_name)[..13]))
}

/// The name of the engine's volume, if a volume's `data` links to one.
pub(crate) fn engine_name(data: &Path) -> io::Result<Option<String>> {
    if_found(fs::read_to_string(data.with_file_name(ENGINE_NAME)))
}

/// Whether the volume in this directory is a link.
pub(crate) fn is_link(dir: &Path) -> bool {
    dir.join(ENGINE_NAME).exists() && dir.join("data").is_symlink()
}

/// The real path of the `data` in a volume's directory.
pub(crate) fn data_of(dir: &Path) -> io::Result<PathBuf> {
    if is_link(dir) { fs::read_link(dir.join("data")) } else { Ok(dir.join("data")) }
}

/// See [`MOUNT_DIR`].
pub(crate) fn mount_dir(dir: &Path) -> Option<PathBuf> {
    is_link(dir).then(|| dir.join(MOUNT_DIR))
}

impl Disks {
    /// Creates and reports the volume for one of the engine's, unless it exists. It can be repeated after a crash.
    pub(crate) fn link(&self, engine_name: &str, source: &Path, label: Label) -> io::Result<()> {
        let id = id_for(engine_name);
        let dir = self.root.join(&id);
        if is_link(&dir) {
            return Ok(());
        }

        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir.join(MOUNT_DIR).join("data"))?;
        durable::write(&dir.join(ENGINE_NAME), engine_name.as_bytes(), 0o600)?;
        self.change(&id, |disk| disk.label = label)?;

        // A volume without `data` is not reported.
        symlink(source, dir.join("data"))?;
        for made in dir.ancestors().take(3) {
            fs::File::open(made)?.sync_all()?;
        }
        self.change(&id, |disk| disk.add_generation(rand::random()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn purging_a_link_leaves_the_engines_files() {
        let (root, engine) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (disks, id) = (Disks::new(root.path().into()), id_for("queue"));
        fs::write(engine.path().join("rows"), "1").unwrap();
        for _ in 0..2 {
            disks.link("queue", engine.path(), Label::default()).unwrap();
        }
        assert!(disks.report_changes().unwrap().unwrap().disks.contains_key(&id));
        assert_eq!(data_of(&root.path().join(&id)).unwrap(), engine.path());

        disks.remove(&from_value(json!({"volume": id, "purge": true})).unwrap(), 1).unwrap();
        assert!(disks.names().unwrap().is_empty());
        assert!(engine.path().join("rows").exists(), "DOCKER-4");
    }
}
