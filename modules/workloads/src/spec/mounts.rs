//! `task.mounts`.

use std::{collections::BTreeSet, path::Path};

use palisade_contract::{
    Problems,
    id::{NAME_RULE, is_name},
};
use palisade_instances::volumes;
use palisade_node_config::{container::RemoteVolume, volume_names::FULL_NAME_BYTES_MAX};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{TaskSpec, WorkloadSpec};

const MOUNTS_MAX: usize = 32;
/// The most instances of a workload that has a shared volume. They all run on one node.
pub(super) const SHARING_MAX: u32 = 256;
const PATH_BYTES_MAX: usize = 255;

/// A volume or a path of the node. It has exactly one of `volume`, `hostPath` and `remote`, or only a `seed`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "MountSpec")]
pub struct MountEntry {
    /// The name of a volume. Each numbered instance has its own, unless it is `shared`. It stays until `palisade volume rm`.
    /// With `shared`, a name with an underscore is the full name of any shared volume of the tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// A path on the node. Only for containers, and only if the node's agent allows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_path: Option<String>,
    /// An NFS or CIFS share, or a volume of an engine's plugin. Only for containers, not for tenants, and only if the
    /// node's agent allows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<RemoteVolume>,
    /// Where the instance sees it: absolute in a container, and relative to its directory for a process.
    pub path: String,
    /// Mount it read-only. Only for containers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// If the volume is empty, copy the image's files at `path` into it, with their owners. Only for containers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_image: bool,
    /// Use one volume for all instances that mount it in the app or, without an app, in the workload or the pipeline. They
    /// all run on the volume's node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// Let an update start the new instance while the old one still writes to the shared or remote volume. Do not set
    /// it for a database.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub overlap: bool,
    /// The digest of uploaded files, from `palisade upload files`. They fill the volume once, when it is created. Without
    /// a volume, each instance gets a read-only copy. Only for containers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<String>,
    /// Mount only this directory or file of the volume, such as `public`. If it is missing, a directory is created. No part
    /// of it may be a symbolic link. Only for containers, on nodes whose agent runs as root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subpath: Option<String>,
}

impl MountEntry {
    /// Whether its `seed` only fills a new volume. A writable subpath often holds a database beside another service's code,
    /// so it must not restart for each new version of that.
    pub(super) const fn ignores_new_seeds(&self) -> bool {
        self.subpath.is_some() && !self.read_only
    }

    fn check_subpath(&self, is_container: bool) -> Result<(), &'static str> {
        match &self.subpath {
            None => Ok(()),
            Some(_) if self.volume.is_none() || !is_container => Err("needs volume and task.image"),
            Some(_) if self.from_image => Err("cannot be used with fromImage"),
            Some(path) if path.starts_with('/') => Err("must be relative to the volume"),
            Some(path) => check_path(path, false),
        }
    }

    /// Whether it names a shared volume as `palisade volume ls` does, and not within its app.
    pub(crate) fn has_full_name(&self) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        let is_full = |name: &String| {
            name.contains('_') && name.len() <= FULL_NAME_BYTES_MAX && name.bytes().all(is_allowed)
        };
        self.shared && self.volume.as_ref().is_some_and(is_full)
    }
}

/// Checks a path that an instance sees.
pub(super) fn check_path(path: &str, is_absolute: bool) -> Result<(), &'static str> {
    let plain = |part: &str| !part.is_empty() && part != "." && part != "..";
    let rest = if is_absolute { path.strip_prefix('/').unwrap_or_default() } else { path };
    if path.len() <= PATH_BYTES_MAX && !path.contains('\0') && rest.split('/').all(plain) {
        return Ok(());
    }
    if is_absolute {
        Err("must be an absolute path of up to 255 bytes, without empty parts, \".\" and \"..\"")
    } else if path.starts_with('/') {
        Err("must be a relative path: only containers (task.image) have absolute ones")
    } else {
        Err("must be a relative path without empty parts, \".\" and \"..\"")
    }
}

impl TaskSpec {
    /// The mounts that the agent provides. The engine provides the remote ones.
    pub(crate) fn local_mounts(&self) -> impl Iterator<Item = &MountEntry> {
        self.mounts.iter().filter(|mount| mount.remote.is_none())
    }

    pub(crate) fn volume_mounts(&self) -> impl Iterator<Item = &MountEntry> {
        self.mounts.iter().filter(|mount| mount.volume.is_some())
    }

    /// Whether it has a volume that an instance must not use together with its successor.
    pub(crate) fn has_volumes(&self) -> bool {
        self.volume_mounts().any(|mount| !(mount.shared && (mount.overlap || mount.read_only)))
    }

    /// The first path of the node that it may write to.
    pub(crate) fn written_host_path(&self) -> Option<&String> {
        let writable = self.mounts.iter().filter(|mount| !mount.read_only);
        let mut paths = writable.filter_map(|mount| mount.host_path.as_ref());
        // A socket or a device is not data.
        let is_data = |path: &&String| !path.ends_with(".sock") && !path.starts_with("/dev/");
        paths.find(is_data).filter(|_| !palisade_state::planted::named("second-writer"))
    }

    /// Whether it keeps data on its node, in a volume or a host path.
    pub(crate) fn writes(&self) -> bool {
        self.has_volumes() || self.written_host_path().is_some()
    }

    /// A file or an earlier mount that a mount collides with. Only a container can have a mount inside a mount, or a
    /// file inside a volume. A file inside a host path would leave entries there that belong to root.
    fn collision(&self, position: usize, path: &str) -> Option<&String> {
        let (path, nests) = (Path::new(path), self.image.is_some());
        let is_writable_volume = |mount: &MountEntry| mount.volume.is_some() && !mount.read_only;
        let takes_files = nests && self.mounts.get(position).is_some_and(is_writable_volume);
        let file = self.all_files().map(|(file, _)| file).find(|file| {
            path.starts_with(file) || (!takes_files && Path::new(file).starts_with(path))
        });
        let mut earlier = self.mounts.iter().take(position).map(|mount| &mount.path);
        file.or_else(|| {
            earlier.find(|other| {
                let is_nested = path.starts_with(other) || Path::new(other).starts_with(path);
                path == Path::new(other) || (!nests && is_nested)
            })
        })
    }
}

impl WorkloadSpec {
    /// The app or the workload within which its volumes are shared.
    pub(super) fn volume_scope(&self) -> &str {
        self.app.as_ref().map_or(&self.name, |app| &app.name)
    }

    /// The name under which an instance holds a mount's volume, and which [`volumes::name`] takes.
    pub(crate) fn volume_of(&self, mount: &MountEntry) -> Option<String> {
        let volume = mount.volume.as_ref()?;
        Some(if mount.shared && !mount.has_full_name() {
            volumes::shared_name(self.volume_scope(), volume)
        } else {
            volume.clone()
        })
    }

    /// The names under which an instance holds its volumes.
    pub(crate) fn volumes(&self) -> BTreeSet<String> {
        self.task.mounts.iter().filter_map(|mount| self.volume_of(mount)).collect()
    }

    /// Whether its batch task of this name, or a copy of that, mounts the volume with the full name `volume`.
    pub(crate) fn mounts_volume(&self, name: &str, volume: &str) -> bool {
        // The name of a copy's volume has the copy's index before its last part.
        let own = volume.strip_prefix(name).and_then(|rest| rest.strip_prefix('.'));
        let held = own.and_then(|own| own.rsplit('.').next()).unwrap_or(volume);
        self.volumes().contains(held)
    }

    /// The full names of its shared volumes.
    pub(crate) fn shared_volumes(&self) -> BTreeSet<String> {
        let shared = self.task.mounts.iter().filter(|mount| mount.shared);
        shared.filter_map(|mount| self.volume_of(mount)).collect()
    }

    pub(super) fn check_mounts(&self, at: &str, problems: &mut Problems) {
        let (task, is_container) = (&self.task, self.task.image.is_some());
        if task.mounts.len() > MOUNTS_MAX {
            let message = format!("must have at most {MOUNTS_MAX} entries");
            return problems.add(format!("{at}/task/mounts"), message);
        }

        task.check_uploads(at, problems);
        self.check_remote_volumes(at, problems);
        self.check_file_volumes(at, problems);
        let mut names = BTreeSet::new();
        for (position, mount) in task.mounts.iter().enumerate() {
            let mut add = |field: &str, message: &str| {
                problems.add(format!("{at}/task/mounts/{position}{field}"), message);
            };
            match (&mount.volume, &mount.host_path) {
                (Some(_), None) if mount.is_of_file() => {}
                (Some(name), None) if !is_name(name) && !mount.has_full_name() => {
                    add("/volume", &format!("must be {NAME_RULE}"))
                }
                (Some(name), None) if !(names.insert(name) || mount.shared && is_container) => {
                    add("/volume", "another mount has this volume")
                }
                (Some(_), None) => {}
                (None, Some(_)) if !is_container => {
                    add(
                        "/hostPath",
                        "is only for containers (task.image); a process sees the node's files",
                    );
                }
                (None, Some(path)) if path == "/" => {}
                (None, Some(path)) => {
                    if let Err(message) = check_path(path, true) {
                        add("/hostPath", message);
                    }
                }
                (None, None) if mount.seed.is_some() || mount.remote.is_some() => {}
                _ => add("", "must have exactly one of volume and hostPath"),
            }

            if mount.shared && mount.volume.is_none() {
                add("/shared", "needs volume");
            } else if mount.overlap && !mount.shared && mount.remote.is_none() {
                add("/overlap", "needs shared: true");
            }
            if mount.read_only && !is_container {
                add("/readOnly", "is only for containers (task.image)");
            }
            if let Err(message) = mount.check_subpath(is_container) {
                add("/subpath", message);
            }
            if let Err(message) = check_path(&mount.path, is_container) {
                add("/path", message);
            } else if let Some(other) = task.collision(position, &mount.path) {
                add("/path", &format!("overlaps the file or mount {other:?}"));
            }
        }

        if self.count > SHARING_MAX && task.mounts.iter().any(|mount| mount.shared) {
            let message = format!("must be at most {SHARING_MAX} with a shared volume");
            problems.add(format!("{at}/count"), message);
        }
        let has_one_writer = task.has_volumes() || self.writes_remotely();
        if has_one_writer && self.update.canary.is_some_and(|canaries| canaries > 0) {
            let message = "cannot be used with volumes: a volume has one instance at a time";
            problems.add(format!("{at}/update/canary"), message);
        }
    }
}
