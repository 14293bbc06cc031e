//! `task.fileVolumes`: files that a container may write to, and that become shared volumes when one does.
//!
//! Until then a spec has no volume for such a file, so nothing ties its instances to a node. Afterwards the cluster adds
//! an ordinary mount of that volume to the spec, and all rules for volumes apply. See [`crate::written_files`].

use std::collections::BTreeMap;

use palisade_contract::{
    Problems, Result,
    id::{NAME_RULE, is_name},
    input::pointer_segment,
};
use palisade_instances::volumes;
use palisade_node_config::{
    instance::SharedFile,
    volume_names::{self, FILE_PREFIX, FILES_PATH},
};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{MountEntry, WorkloadSpec};

/// The volume that a file becomes when a container writes to it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FileVolume {
    /// The tasks of an app that give the same name share the file. In the app `shop`, its volume is `shop_FILE-<name>`.
    pub name: String,
    /// This task only reads what others write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Once it is written, let an update still start the new instance before it stops the old one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub overlap: bool,
}

impl FileVolume {
    /// The hint for a change that leaves a written file behind.
    pub const HOW_TO_KEEP: &str = "to keep it, mount the same file without `ro`; if your checkout lacks it, create it \
                                   empty, and pass --keep-written";

    fn mount(&self) -> MountEntry {
        MountEntry {
            volume: Some(format!("{FILE_PREFIX}{}", self.name)),
            path: format!("{FILES_PATH}/{}", self.name),
            shared: true,
            read_only: self.read_only,
            overlap: self.overlap,
            ..MountEntry::default()
        }
    }
}

impl MountEntry {
    /// Whether it is the mount that the cluster adds for a written file.
    pub(crate) fn is_of_file(&self) -> bool {
        let name = self.volume.as_ref().and_then(|volume| volume.strip_prefix(FILE_PREFIX));
        self.shared
            && name.is_some_and(|name| is_name(name) && self.path == format!("{FILES_PATH}/{name}"))
    }
}

/// Adds a mount, or lets the one at its path do what this one does too.
fn add(mounts: &mut Vec<MountEntry>, new: &MountEntry) {
    match mounts.iter_mut().find(|mount| mount.path == new.path) {
        Some(mount) if mount.read_only && !new.read_only => mount.clone_from(new),
        Some(_) => {}
        None => mounts.push(new.clone()),
    }
}

impl WorkloadSpec {
    /// Adds the mounts of those files that have been written.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn mount_written_files(&mut self, view: &View) -> Result<()> {
        let scope = self.volume_scope().to_owned();
        let written = |files: &BTreeMap<String, FileVolume>| -> Result<Vec<MountEntry>> {
            let mut mounts = Vec::new();
            for file in files.values() {
                let name = volume_names::of_file(&scope, &file.name);
                mounts.extend(volumes::find(view, &self.tenant, &name)?.map(|_| file.mount()));
            }
            Ok(mounts)
        };

        // An instance holds only what its main task mounts.
        let mut held = written(&self.task.file_volumes)?;
        for companion in self.init.iter_mut().chain(&mut self.sidecars) {
            let own = written(&companion.file_volumes)?;
            if let Some(mounts) = &mut companion.mounts {
                own.iter().for_each(|mount| add(mounts, mount));
            }
            held.extend(own);
        }
        held.iter().for_each(|mount| add(&mut self.task.mounts, mount));
        Ok(())
    }

    /// Whether any of its tasks has such a file.
    pub(crate) fn has_file_volumes(&self) -> bool {
        let mut companions = self.init.iter().chain(&self.sidecars);
        !self.task.file_volumes.is_empty() || companions.any(|one| !one.file_volumes.is_empty())
    }

    /// The full names of the volumes of its written files.
    pub(crate) fn written_files(&self) -> impl Iterator<Item = String> {
        let mounts = self.task.mounts.iter().filter(|mount| mount.is_of_file());
        mounts.filter_map(|mount| self.volume_of(mount))
    }

    /// Those of its main task as agents get them, by path.
    pub(super) fn shared_files(&self) -> BTreeMap<String, SharedFile> {
        let shared = |file: &FileVolume| SharedFile {
            tenant: self.tenant.clone(),
            volume: volume_names::of_file(self.volume_scope(), &file.name),
            read_only: file.read_only,
        };
        self.task.file_volumes.iter().map(|(path, file)| (path.clone(), shared(file))).collect()
    }

    pub(super) fn check_file_volumes(&self, at: &str, problems: &mut Problems) {
        let task = &self.task;
        for (path, file) in &task.file_volumes {
            let is_upload = |mount: &MountEntry| {
                mount.path == *path && mount.seed.is_some() && mount.volume.is_none()
            };
            let message = if task.image.is_none() {
                "is only for containers (task.image)".to_owned()
            } else if self.is_per_node() {
                "cannot be used with mode perNode: use a hostPath".to_owned()
            } else if !is_name(&file.name) {
                format!("its name must be {NAME_RULE}")
            } else if !task.has_fixed_file(path) && !task.mounts.iter().any(is_upload) {
                "must be the path of a file without secrets and references in `files`, or of a mount with only a `seed`"
                    .to_owned()
            } else {
                continue;
            };
            problems.add(format!("{at}/task/fileVolumes/{}", pointer_segment(path)), message);
        }
    }
}
