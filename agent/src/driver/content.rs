//! Prepares an instance's volumes, host paths and files, and expands its references, for any driver.
//!
//! A start hook does this before [`Driver::start`](super::Driver::start). A driver that returns true from
//! [`takes_content`](super::Driver::takes_content) then gets a [`Start`] in which:
//!
//! - `spec.command` and `spec.env` are expanded. A variable that now holds a secret has moved to `secrets`.
//! - Each of `spec.mounts` has a `host_path` that exists and is allowed.
//! - For a container, every file is one of `spec.mounts`. The driver bind-mounts them, and calls [`set_owner`] once it
//!   knows the container's user.
//! - For a container, each of `spec.file_entries` is a symbolic link to create; its content is the link's target.
//! - For a process, files with a secret are among `spec.mounts`, and the others are in `spec.file_entries`.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use palisade_node_config::{uploads::UploadId, volume_names::is_of_file};
use palisade_proto::agent::{InstanceSpec, Mount, health_check::Kind};
use palisade_runner::{OUTPUT_LABEL, OUTPUT_VARIABLE};

use super::{Problem, Start, prepare::io_problem};
use crate::{
    config::Config,
    driver::Drivers,
    storage::{Disks, pools},
    system::{absolute, blocking, if_found},
    uploads::Uploads,
};

pub(crate) mod copies;
pub(crate) mod directory;
mod expand;
mod filling;
mod generated;
mod host_path;
pub(crate) mod incoming;
mod owner;
mod seeds;
mod shared_files;
mod staging;
mod volumes;

use expand::Expander;
pub(super) use filling::Filling;
pub(crate) use generated::Generated;
pub(crate) use owner::{IMPORTED, set_named_owners, set_owner};
pub(super) use owner::{give_seeds, mounts_to_own, set_process_owner};
pub(crate) use seeds::{INTACT, SEEDED};
pub(crate) use volumes::{Lock, OWNER, Volumes, is_shared};

/// Where a container finds the files of the plan. A file that is mounted by itself could not be replaced atomically.
pub(crate) const MOUNT_PATH: &str = "/.palisade";

/// Where a container finds the file for its outputs.
pub(crate) const OUTPUT_PATH: &str = "/.palisade-output";

/// The files of the node that `nodeTimeZone` gives a container.
const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// See the module documentation.
#[derive(Clone)]
pub struct Content(Arc<Inner>);

struct Inner {
    address: String,
    data_dir: PathBuf,
    allowed_host_paths: Vec<PathBuf>,
    allows_host_root: bool,
    volumes: Volumes,
    generated: Generated,
    uploads: OnceLock<Uploads>,
    has_drafts: tokio::sync::Notify,
}

/// Whether a spec has anything that only a driver that takes content can apply.
pub(crate) fn has_options(spec: &InstanceSpec) -> bool {
    let in_check = spec.health.as_ref().is_some_and(|check| {
        check.restart_after_ms > 0
            || matches!(&check.kind, Some(Kind::Http(http)) if http.tls || !http.headers.is_empty())
    });
    in_check
        || spec.expand
        || !spec.mounts.is_empty()
        || !spec.file_entries.is_empty()
        || has_tokens(spec)
        || super::settings::of(spec).container.node_time_zone
        || spec.labels.contains_key(OUTPUT_LABEL)
}

/// Whether a task asks for identity tokens.
pub(crate) fn has_tokens(spec: &InstanceSpec) -> bool {
    !super::settings::of(spec).identity.tokens.is_empty()
}

/// Deletes the generated files of an agent that has ended, as have its instances. Some hold secrets, and are outside its
/// data directory. The next start of each instance writes them again.
pub fn remove_generated_files(data_dir: &std::path::Path) {
    let generated = Generated::new(&absolute(data_dir));
    generated.instances().iter().for_each(|id| generated.remove(id));
}

/// Unmounts the volumes with fail-over of an agent that has ended, so that its data directory can be deleted. The agent
/// mounts them again when it starts. This blocks.
///
/// # Errors
/// One cannot be unmounted.
pub fn unmount_volumes(data_dir: &std::path::Path) -> std::io::Result<()> {
    let entries = if_found(std::fs::read_dir(absolute(data_dir).join("volumes")))?;
    for entry in entries.into_iter().flatten() {
        pools::unmount(&entry?.path())?;
    }
    Ok(())
}

impl Content {
    /// Keeps volumes and files below the agent's data directory. `address` is the node's.
    #[must_use]
    pub fn new(config: &Config, address: &str, drivers: Drivers) -> Self {
        let dir = &config.data_dir;
        let data_dir = absolute(dir);
        Self(Arc::new(Inner {
            address: address.to_owned(),
            allowed_host_paths: config.allowed_host_paths.clone(),
            allows_host_root: config.allows_host_root(),
            volumes: Volumes::new(data_dir.join("volumes"), drivers),
            generated: Generated::new(&data_dir),
            uploads: OnceLock::new(),
            has_drafts: tokio::sync::Notify::new(),
            data_dir,
        }))
    }

    /// Lets it unpack the seeds of mounts from these uploads.
    #[must_use]
    pub(crate) fn with_uploads(self, uploads: &Uploads) -> Self {
        self.0.uploads.get_or_init(|| uploads.clone());
        self
    }

    pub(crate) fn volumes(&self) -> Volumes {
        self.0.volumes.clone()
    }

    /// Prepares a run. The caller holds the locks until the driver has the run, which `VOL-2` can see from then on.
    pub(crate) async fn prepare(
        self,
        start: Start,
        driver: &'static str,
    ) -> Result<(Start, Vec<Lock>), Problem> {
        let locks = self.0.volumes.lock_all(&start.spec).await?;
        self.0.volumes.prepare_storage(&start.spec).await?;
        self.0.unpack_seeds(&start.spec).await?;
        let prepared = blocking(move || Ok((self.0.prepare(start, driver, &locks)?, locks))).await;
        prepared.map_err(|error| io_problem("cannot prepare the instance", &error))?
    }

    pub(crate) fn generated(&self) -> &Generated {
        &self.0.generated
    }
}

impl Inner {
    fn prepare(&self, mut start: Start, driver: &str, locks: &[Lock]) -> Result<Start, Problem> {
        let expander = Expander::take_from(&mut start, &self.address);
        if start.spec.expand {
            expander.command_and_env(&mut start)?;
        }
        let spec = &mut start.spec;
        let is_container = spec.container.is_some();
        let mut copies = copies::Copies::default();
        // An instance that does not hold the volume of a written file keeps its draft.
        spec.mounts.retain(|mount| !mount.volume.is_empty() || !is_of_file(&mount.volume_name));
        for mount in &mut spec.mounts {
            mount.generated = false;
            let path = match mount.volume.as_str() {
                "" if let Some(upload) = UploadId::of_wire_seed(&mount.host_path) => {
                    (mount.generated, mount.read_only) = (true, true);
                    let copy = self.copy_of(&spec.id, &upload);
                    copies.add(&mount.path, &copy, upload.hex().as_bytes());
                    copy
                }
                "" => host_path::resolve(
                    &mount.host_path,
                    &self.allowed_host_paths,
                    self.allows_host_root,
                    &self.data_dir,
                )?,
                _ => self.volumes.open(mount, (&spec.id, driver), is_container, locks)?,
            };
            mount.host_path = text(path)?;
        }
        self.volumes.record_start(spec)?;
        for (position, mut file) in std::mem::take(&mut spec.file_entries).into_iter().enumerate() {
            let (content, is_secret) = match file.expand {
                true => expander.bytes(&file.content)?,
                false => (file.content.clone().into_bytes(), false),
            };
            if !is_container && !is_secret {
                file.content = String::from_utf8_lossy(&content).into_owned();
                spec.file_entries.push(file);
                continue;
            }
            let path =
                self.generated.write(&spec.id, position, (&content, file.mode), is_secret)?;
            if !file.expand {
                copies.add(&file.path, &path, &content);
            }
            spec.mounts.push(Mount {
                host_path: text(path)?,
                path: file.path,
                read_only: true,
                generated: true,
                ..Mount::default()
            });
        }
        self.finish_files(spec, copies)?;
        if spec.labels.contains_key(OUTPUT_LABEL) {
            self.add_output_file(spec)?;
        }
        Ok(start)
    }

    /// Applies the edits that a service was sent, and then adds the files that are not the task's alone.
    fn finish_files(
        &self,
        spec: &mut InstanceSpec,
        mut copies: copies::Copies,
    ) -> Result<(), Problem> {
        let failed = |error| io_problem("cannot prepare the mounted files", &error);
        let takes_edits = spec.container.is_some() && directory::is_service(spec);
        if takes_edits {
            copies.apply_edits().map_err(failed)?;
        }
        self.share_files(spec, &mut copies)?;
        if takes_edits {
            copies.record(&self.generated.dir_on_disk(&spec.id)).map_err(failed)?;
        }
        if super::settings::of(spec).container.node_time_zone {
            self.add_time_zone(spec)?;
        }
        Ok(())
    }

    /// A copy needs no permission for host paths, and ties the instance to no node.
    fn add_time_zone(&self, spec: &mut InstanceSpec) -> Result<(), Problem> {
        for path in TIME_ZONE_FILES {
            // Docker leaves a directory where Compose has mounted one of these, and the node lacked it.
            if !std::path::Path::new(path).is_file()
                || spec.mounts.iter().any(|own| own.path == path)
            {
                continue;
            }
            let content = std::fs::read(path)
                .map_err(|error| io_problem(&format!("cannot read {path}"), &error))?;
            // Each earlier file has a mount, so this number is free.
            let copy =
                self.generated.write(&spec.id, spec.mounts.len(), (&content, 0o644), false)?;
            spec.mounts.push(Mount {
                host_path: text(copy)?,
                path: path.to_owned(),
                read_only: true,
                generated: true,
                ..Mount::default()
            });
        }
        Ok(())
    }

    /// Gives a task an empty file for its outputs, in a directory that it cannot change.
    fn add_output_file(&self, spec: &mut InstanceSpec) -> Result<(), Problem> {
        let host_path = text(self.generated.create_output_file(&spec.id)?)?;
        let seen_at = if spec.container.is_some() { OUTPUT_PATH } else { &host_path };
        spec.env.insert(OUTPUT_VARIABLE.to_owned(), seen_at.to_owned());
        let path = OUTPUT_PATH.to_owned();
        spec.mounts.push(Mount { host_path, path, generated: true, ..Mount::default() });
        Ok(())
    }
}

pub(crate) fn text(path: PathBuf) -> Result<String, Problem> {
    path.into_os_string().into_string().map_err(|path| {
        Problem::new("INVALID_SPEC", format!("the path {} is not valid UTF-8", path.display()))
    })
}

/// Secrets by name.
type Secrets = BTreeMap<String, super::SecretValue>;
