//! Stores an image that this node has built, as if a client had sent it.

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use palisade_node_config::{
    builds::{Built, Grant},
    uploads::UploadId,
};
use palisade_tunnel::{Failure, saved::Saved};

use super::{Uploads, transfer::on_disk};

const CHUNK_BYTES: usize = 256 * 1024;

impl Uploads {
    /// Takes the blobs that the tenant lacks from an archive that the engine has saved.
    pub(crate) async fn import(&self, grant: Grant, archive: PathBuf) -> Result<Built, Failure> {
        let uploads = self.clone();
        on_disk(move || uploads.copy_blobs(&grant, &archive)).await
    }

    fn copy_blobs(&self, grant: &Grant, archive: &Path) -> io::Result<Built> {
        let invalid = || io::Error::other("the engine has not saved an image");
        let saved = Saved::read(File::open(archive)?)?;
        let upload = UploadId::new(&grant.tenant, saved.digest()).ok_or_else(invalid)?;

        // The layers are known only in the second pass, once the configuration is stored.
        for _pass in 0..2 {
            let (missing, _) = self.find_missing(&upload)?;
            for hash in missing {
                self.copy_blob(&upload, &hash, Some(grant.bytes_max), saved.part(&hash)?)?;
            }
        }

        let built = Built {
            architecture: self.store().config(&upload)?.ok_or_else(invalid)?.architecture,
            digest: upload.digest(),
        };
        Ok(built)
    }

    /// Stores one blob. This blocks.
    pub(super) fn copy_blob(
        &self,
        upload: &UploadId,
        hash: &str,
        limit: Option<u64>,
        mut content: impl Read,
    ) -> io::Result<()> {
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut partial = self.store().begin(upload, hash, limit)?;
        while let length @ 1.. = content.read(&mut buffer)? {
            self.append(upload, &mut partial, &buffer[..length])?;
        }
        partial.finish()
    }
}
