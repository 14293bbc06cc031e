//! Unpacks the uploads that an instance's mounts name: into a new volume, or into a read-only copy for that instance.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use palisade_mirror::listing::list;
use palisade_node_config::uploads::UploadId;
use palisade_proto::agent::{InstanceSpec, Mount};

use super::{Disks, Inner, directory, staging::take_copy};
use crate::{
    driver::{Problem, passable, prepare::io_problem},
    system::{TokioRuntime, blocking, if_found},
    uploads::{Uploads, unpack},
};

/// The file beside a volume's `data` which says that it was filled from an upload, and so keeps its owners.
pub(crate) const SEEDED: &str = "seeded";
pub(super) const COPY_PREFIX: &str = "upload-";
/// The extension of a file beside a read-only copy, which says that no exchange has changed it.
pub(crate) const INTACT: &str = "intact";

impl Inner {
    /// Where an instance has its read-only copy of an upload.
    pub(super) fn copy_of(&self, instance: &str, upload: &UploadId) -> PathBuf {
        self.generated.dir_on_disk(instance).join(format!("{COPY_PREFIX}{}", upload.hex()))
    }

    /// Unpacks what is missing. The caller has locked the volumes.
    pub(super) async fn unpack_seeds(&self, spec: &InstanceSpec) -> Result<(), Problem> {
        let mut copies = Vec::new();
        for mount in &spec.mounts {
            let Some(upload) = UploadId::of_wire_seed(&mount.host_path) else { continue };
            let uploads = self.uploads.get().filter(|_| spec.container.is_some());
            let uploads = uploads.ok_or_else(|| Problem::new("UNSUPPORTED", "it takes no seed"))?;
            if mount.volume.is_empty() {
                let copy = self.copy_of(&spec.id, &upload);
                self.provide_copy(uploads, upload, mount, &copy).await?;
                copies.push(copy);
                continue;
            }
            let (volumes, id) = (&self.volumes, &mount.volume);
            let dir = volumes.dir(id)?;
            // `VOL-3`
            let is_deleted = volumes.disks.is_in_trash(id);
            let is_deleted =
                is_deleted.map_err(|error| io_problem("cannot list the volumes", &error))?;
            let is_used = mount.must_exist || volumes.home(id)?.join("user.json").exists();
            if !is_used && !is_deleted {
                passable(&volumes.root)
                    .map_err(|error| io_problem("cannot create a volume", &error))?;
                fill(uploads, &volumes.disks, upload, mount, dir.join("data")).await?;
            } else if directory::is_followed(spec, mount) {
                directory::follow(uploads, dir, upload, spec).await?;
            }
        }
        if copies.is_empty() {
            return Ok(());
        }
        let dir = self.generated.dir_on_disk(&spec.id);
        let removed = blocking(move || remove_other_copies(&dir, &copies)).await.flatten();
        removed.map_err(|error| io_problem("cannot delete an earlier version's files", &error))
    }

    /// Creates a read-only copy unless it exists. An update has it waiting.
    async fn provide_copy(
        &self,
        uploads: &Uploads,
        upload: UploadId,
        mount: &Mount,
        copy: &Path,
    ) -> Result<(), Problem> {
        if copy.exists() {
            return Ok(());
        }
        let failed =
            |error: io::Error| io_problem(&format!("cannot prepare {}", mount.path), &error);
        let staged = self.staged(&upload);
        let target = copy.to_owned();
        if !blocking(move || take_copy(&staged, &target)).await.flatten().map_err(failed)? {
            fill(uploads, &self.volumes.disks, upload, mount, copy.to_owned()).await?;
        }
        fs::write(copy.with_extension(INTACT), "").map_err(failed)
    }
}

/// Gets an upload onto the node. The start must be tried again while that takes long.
pub(super) async fn fetch(uploads: &Uploads, upload: &UploadId, what: &str) -> Result<(), Problem> {
    let (fetcher, id) = (uploads.clone(), upload.clone());
    uploads.wait_for(upload, what, async move { fetcher.fetch(&id).await.map(drop) }).await
}

/// Creates `target` unless it exists.
async fn fill(
    uploads: &Uploads,
    disks: &Arc<Disks>,
    upload: UploadId,
    mount: &Mount,
    target: PathBuf,
) -> Result<(), Problem> {
    if target.exists() {
        return Ok(());
    }
    let what = format!("the files for {}", mount.path);
    fetch(uploads, &upload, &what).await?;

    let store = uploads.store().clone();
    let disks = disks.clone();
    let volume = mount.volume.clone();
    let is_volume = !volume.is_empty();
    let work = move || {
        if is_volume {
            let bytes = store.open(&upload, upload.hex())?.bytes;
            disks.storage(&volume).make_room(&disks.pools, bytes)?;
        }
        unpack(&store, &upload, &target, |unpacked| match is_volume {
            true if unpacked.is_dir() => {
                directory::record(&target.with_file_name(""), list(unpacked))?;
                fs::write(target.with_file_name(SEEDED), upload.digest())
            }
            true => Err(io::Error::other("the seed of a volume must be a directory")),
            false => Ok(()),
        })
    };
    let unpacked = blocking(work).await.flatten();
    unpacked.map_err(|error| io_problem(&format!("cannot unpack {what}"), &error))
}

/// An instance that is updated in place leaves the copies of its earlier versions.
fn remove_other_copies(dir: &Path, wanted: &[PathBuf]) -> io::Result<()> {
    for entry in fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()? {
        let is_copy = entry.file_name().as_encoded_bytes().starts_with(COPY_PREFIX.as_bytes());
        // The notes about a copy have its name and an extension.
        if !is_copy || wanted.contains(&entry.path().with_extension("")) {
            continue;
        }
        if !entry.file_type()?.is_dir() {
            fs::remove_file(entry.path())?;
            continue;
        }

        // The start does not wait for this. With its new name, a rollback cannot mistake it for a whole copy.
        let discarded =
            dir.join(format!("{COPY_PREFIX}discarded-{}", TokioRuntime::shared().random()));
        if if_found(fs::rename(entry.path(), &discarded))?.is_some() {
            let removal = blocking(move || if_found(fs::remove_dir_all(discarded)));
            TokioRuntime::shared().spawn(
                "delete an earlier copy",
                Box::pin(async move {
                    if let Err(error) = removal.await.flatten() {
                        tracing::warn!(%error, "cannot delete an earlier version's files");
                    }
                }),
            );
        }
    }
    Ok(())
}
