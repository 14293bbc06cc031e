//! Hands an upload's blobs to a backup, and takes restored ones back. Both directions check each hash (`UPL-3`).

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    path::PathBuf,
};

use palisade_node_config::uploads::UploadId;
use palisade_tunnel::Failure;

use super::{Uploads, require_space, transfer::on_disk};

/// The files of a complete upload.
pub(crate) struct Files {
    pub dir: PathBuf,
    pub names: BTreeSet<String>,
    pub bytes: u64,
}

/// A directory for restored blobs that have not been checked. Dropping it deletes it.
pub(crate) struct Staging {
    pub dir: PathBuf,
}

impl Drop for Staging {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            tracing::warn!(path = %self.dir.display(), %error, "cannot delete a partial upload");
        }
    }
}

impl Uploads {
    /// `None` if the node lacks a part. It reads them all, because an upload is saved only once.
    pub(crate) async fn verified_files(&self, upload: &UploadId) -> Result<Option<Files>, Failure> {
        let (missing, bytes) = self.missing(upload).await?;
        if !missing.is_empty() {
            return Ok(None);
        }

        let (store, upload) = (self.store().clone(), upload.clone());
        on_disk(move || {
            let names = store.parts(&upload)?;
            for hash in &names {
                io::copy(&mut store.open(&upload, hash)?, &mut io::sink())?;
            }
            Ok(Some(Files { dir: store.dir(&upload), names, bytes }))
        })
        .await
    }

    /// An empty directory with space for so many bytes.
    pub(crate) async fn stage(&self, bytes: u64) -> Result<Staging, Failure> {
        let uploads = self.clone();
        on_disk(move || {
            let staging = Staging { dir: uploads.store().create_staging()? };
            uploads.free_space(bytes)?;
            require_space(&staging.dir, bytes)?;
            Ok(staging)
        })
        .await
    }

    /// Stores these blobs of an upload, as if a client had sent them.
    pub(crate) async fn take_staged(
        &self,
        upload: &UploadId,
        staging: Staging,
        hashes: Vec<String>,
    ) -> Result<(), Failure> {
        let (uploads, upload) = (self.clone(), upload.clone());
        on_disk(move || {
            for hash in hashes {
                let path = staging.dir.join(&hash);
                if !fs::symlink_metadata(&path)?.is_file() {
                    return Err(io::Error::other(format!(
                        "sha256:{hash} is not a file in the backup"
                    )));
                }
                uploads.copy_blob(&upload, &hash, None, File::open(&path)?)?;
                fs::remove_file(path)?;
            }
            Ok(())
        })
        .await
    }
}
