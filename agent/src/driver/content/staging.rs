//! Gets the seeds of an instance's next version ready while the present one still runs. The pull that comes before an
//! update names them. The start then only moves files into place.
//!
//! A read-only copy waits in `staged/<upload>/<pull>-<position>`. For a volume, see [`incoming`](super::incoming).
#![expect(clippy::disallowed_methods, reason = "uploads are real files, and never simulated")]

use std::{
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    time::Duration,
};

use palisade_node_config::uploads::UploadId;
use palisade_proto::agent::InstanceSpec;

use super::{Content, Inner, directory, incoming, seeds::fetch};
use crate::{
    driver::{Problem, prepare::io_problem},
    system::{blocking, if_found},
    uploads::unpack,
};

const STAGED: &str = "staged";
/// How long a copy waits for its start, which never comes if the update is cancelled.
const KEEP: Duration = Duration::from_secs(3600);
const SWEEP_EVERY: Duration = Duration::from_secs(600);

impl Content {
    /// Prepares the seeds that a pull names, and takes their mounts out of its spec.
    pub(crate) async fn stage_seeds(&self, pull: &mut InstanceSpec) -> Result<(), Problem> {
        let Some(uploads) = self.0.uploads.get() else { return Ok(()) };
        for (position, mount) in pull.mounts.iter().enumerate() {
            let Some(upload) = UploadId::of_wire_seed(&mount.host_path) else { continue };
            let what = format!("the files for {}", mount.path);
            let store = uploads.store().clone();

            // As `staged_mount` has written it.
            let volume = &mount.volume_name;
            let staged = if volume.is_empty() {
                let copy = self.0.staged(&upload).join(format!("{}-{position}", pull.id));
                if copy.exists() {
                    continue;
                }
                fetch(uploads, &upload, &what).await?;
                blocking(move || unpack(&store, &upload, &copy, |_| Ok(()))).await
            } else {
                let dir = self.0.volumes.dir(volume)?;
                if !directory::would_merge(&dir, &upload)? {
                    continue;
                }
                fetch(uploads, &upload, &what).await?;
                let lock = self.0.volumes.lock(volume, None, true).await?;
                blocking(move || {
                    // The work continues even if this future is dropped.
                    let _lock = lock;
                    incoming::prepare(&store, &upload, &dir).map(drop)
                })
                .await
            };
            staged
                .flatten()
                .map_err(|error| io_problem(&format!("cannot unpack {what}"), &error))?;
        }
        pull.mounts.retain(|mount| UploadId::of_wire_seed(&mount.host_path).is_none());
        Ok(())
    }

    /// Deletes the copies that no start has taken. It never returns.
    pub(crate) async fn sweep_staged(self) {
        loop {
            let root = self.0.data_dir.join(STAGED);
            if let Err(error) = blocking(move || remove_older(&root, KEEP)).await.flatten() {
                tracing::warn!(%error, "cannot delete the files of a cancelled update");
            }
            tokio::time::sleep(SWEEP_EVERY).await;
        }
    }
}

impl Inner {
    /// The directory with the copies of an upload that wait for a start.
    pub(super) fn staged(&self, upload: &UploadId) -> PathBuf {
        self.data_dir.join(STAGED).join(upload.to_string())
    }
}

/// Moves one of the copies in `staged` to `target`. Returns whether there was one. This blocks.
pub(super) fn take_copy(staged: &Path, target: &Path) -> io::Result<bool> {
    for entry in if_found(fs::read_dir(staged))?.into_iter().flatten() {
        let copy = entry?.path();
        // It is still being unpacked.
        if copy.extension().is_some() {
            continue;
        }
        fs::DirBuilder::new().recursive(true).mode(0o700).create(target.with_file_name(""))?;
        match fs::rename(copy, target) {
            Ok(()) => return palisade_files::sync_parent(target).map(|()| true),
            // Another start has been quicker.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => break,
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

fn remove_older(root: &Path, age: Duration) -> io::Result<()> {
    let discarded = root.join("discarded");
    if_found(fs::remove_dir_all(&discarded))?;
    for entry in if_found(fs::read_dir(root))?.into_iter().flatten() {
        let entry = entry?;
        if entry.metadata()?.modified()?.elapsed().is_ok_and(|elapsed| elapsed >= age) {
            // No start may take a copy that is half deleted.
            fs::rename(entry.path(), &discarded)?;
            fs::remove_dir_all(&discarded)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::uploads::tests::write_files;

    #[test]
    fn each_finished_copy_is_taken_once_and_the_rest_is_deleted_later() {
        let node = tempfile::tempdir().unwrap();
        let root = node.path().join(STAGED);
        write_files(&root, "upload/pull-0/a=1 upload/pull-1.unpacking/a=1");
        let take = |name: &str| take_copy(&root.join("upload"), &node.path().join(name)).unwrap();

        remove_older(&root, KEEP).unwrap();
        assert!(take("first/copy") && node.path().join("first/copy/a").exists());
        assert!(!take("second/copy"));
        remove_older(&root, Duration::ZERO).unwrap();
        assert_eq!(fs::read_dir(&root).unwrap().count(), 0);
    }
}
