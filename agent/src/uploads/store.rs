//! The blobs on a node's disk. Everything here blocks.
//!
//! ```text
//! uploads/<tenant>.blobs/<hash>             an image's configuration, one of its layers, or an archive of files
//! uploads/partial/<tenant>.blobs.<number>   a blob that is arriving
//! uploads/partial/restored.<number>/        blobs from a backup, until they have been checked
//! ```
//!
//! # Invariants
//! - `UPL-3` A blob gets its name only after its hash has been checked, and is checked again whenever it is read.
//! - `UPL-4` Tenants share no blobs, so knowing a digest gives a tenant nothing that it has not sent itself.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use palisade_node_config::uploads::{UploadId, hex_of};
use serde::Deserialize;
use sha2::{Digest, Sha256};

use crate::system::if_found;

const PARTIAL: &str = "partial";
/// A larger blob is not the configuration of an image.
const CONFIG_BYTES_MAX: u64 = 4 << 20;
const LAYERS_MAX: usize = 256;
/// Uploads leave this much of the file system free, or a twentieth of it if that is less.
const RESERVE_BYTES_MAX: u64 = 2 << 30;
/// A transfer measures its tenant's files again after this much, because others may be writing too.
const UNMEASURED_BYTES_MAX: u64 = 4 << 20;

/// The configuration of an image.
#[derive(Deserialize)]
pub(crate) struct ImageConfig {
    #[serde(default)]
    pub(crate) architecture: String,
    #[serde(default)]
    pub(crate) os: String,
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<String>>,
}

impl ImageConfig {
    /// The hashes of its layers, lowest first. A layer can occur twice.
    pub(crate) fn layers(&self) -> io::Result<Vec<String>> {
        let digests = self.rootfs.diff_ids.iter().flatten();
        let hashes: Option<Vec<_>> = digests.map(|one| hex_of(one).map(str::to_owned)).collect();
        hashes.filter(|hashes| hashes.len() <= LAYERS_MAX).ok_or_else(|| {
            io::Error::other(format!("an image must have at most {LAYERS_MAX} SHA-256 layers"))
        })
    }
}

/// See the module documentation.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    pub(super) root: PathBuf,
}

/// Reads a blob. At its end it fails, and deletes the blob, if the bytes do not have the blob's hash.
pub(crate) struct Blob {
    pub(crate) bytes: u64,
    pub(super) file: File,
    path: PathBuf,
    hasher: Option<Sha256>,
}

impl Read for Blob {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read(buffer)?;
        if length > 0 || buffer.is_empty() {
            self.hasher.iter_mut().for_each(|hasher| hasher.update(&buffer[..length]));
        } else if let Some(hasher) = self.hasher.take()
            && !self.path.ends_with(hex::encode(hasher.finalize()))
        {
            crate::system::durable::remove(&self.path)?;
            let why = format!("{} was corrupt, and has been deleted", self.path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(length)
    }
}

/// A blob that is arriving. Dropping it deletes what has arrived.
pub(super) struct Partial {
    file: File,
    path: PathBuf,
    target: PathBuf,
    hasher: Sha256,
    /// How many more bytes it may write before [`Partial::exceeds_share`] must measure again.
    allowance: u64,
    /// The most bytes of the tenant on this node.
    share: u64,
    /// The share comes from the tenant's quota, not from the size of the disk.
    is_quota: bool,
}

impl Partial {
    /// Whether so many more bytes would exceed the tenant's share of the disk.
    pub(super) fn exceeds_share(&mut self, bytes: u64) -> io::Result<bool> {
        if self.allowance < bytes
            && let Some(dir) = self.target.parent()
        {
            let left = self.share.saturating_sub(used(dir)?);
            self.allowance = left.min(UNMEASURED_BYTES_MAX.max(bytes));
        }
        Ok(self.allowance < bytes)
    }

    pub(super) fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        let length = chunk.len() as u64;
        require_space(&self.path, length)?;
        self.allowance = self.allowance.checked_sub(length).ok_or_else(|| {
            let why = match self.is_quota {
                true => "the tenant's uploads, including incomplete ones, exceed its quota",
                false => "one tenant's uploads may fill at most half of the disk",
            };
            io::Error::new(io::ErrorKind::StorageFull, why)
        })?;
        self.hasher.update(chunk);
        self.file.write_all(chunk)
    }

    /// `UPL-3`
    pub(super) fn finish(mut self) -> io::Result<()> {
        let hash = hex::encode(self.hasher.finalize_reset());
        if !self.target.ends_with(&hash) {
            let wanted = self.target.file_name().unwrap_or_default().display();
            let why = format!("the data for sha256:{wanted} has the digest sha256:{hash}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        self.file.sync_all()?;
        fs::rename(&self.path, &self.target)?;
        self.target.ancestors().skip(1).take(3).try_for_each(|dir| File::open(dir)?.sync_all())
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if let Err(error) = crate::system::durable::remove(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "cannot delete a partial upload");
        }
    }
}

/// Fails if so many more bytes would leave too little of the file system of `path` free.
pub(crate) fn require_space(path: &Path, bytes: u64) -> io::Result<()> {
    let disk = rustix::fs::statvfs(path)?;
    let reserve = RESERVE_BYTES_MAX.min(disk.f_blocks * disk.f_frsize / 20);
    if disk.f_bavail * disk.f_frsize >= reserve.saturating_add(bytes) {
        return Ok(());
    }
    let why = format!("less than {} MiB of the disk would be left", reserve >> 20);
    Err(io::Error::new(io::ErrorKind::StorageFull, why))
}

/// The paths in a directory, which need not exist.
fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    if_found(fs::read_dir(dir))?.into_iter().flatten().map(|entry| Ok(entry?.path())).collect()
}

/// The size of the blobs of the tenant with this directory, including those that are arriving.
fn used(dir: &Path) -> io::Result<u64> {
    let mut paths = entries(&dir.with_file_name(PARTIAL))?;
    paths.retain(|path| path.file_stem() == dir.file_name());
    paths.extend(entries(dir)?);
    Ok(paths.iter().filter_map(|path| size(path)).sum())
}

fn size(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|found| found.len())
}

impl Store {
    /// `UPL-4`
    pub(super) fn dir(&self, upload: &UploadId) -> PathBuf {
        self.root.join(format!("{}.blobs", upload.tenant()))
    }

    pub(crate) fn open(&self, upload: &UploadId, hash: &str) -> io::Result<Blob> {
        let path = self.dir(upload).join(hash);
        let file = File::open(&path)?;
        Ok(Blob { bytes: file.metadata()?.len(), file, path, hasher: Some(Sha256::new()) })
    }

    /// `None` if the upload is not an image, or its first blob is missing.
    pub(crate) fn config(&self, upload: &UploadId) -> io::Result<Option<ImageConfig>> {
        let mut bytes = Vec::new();
        match self.open(upload, upload.hex()) {
            Ok(mut blob) if blob.bytes <= CONFIG_BYTES_MAX => _ = blob.read_to_end(&mut bytes)?,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        Ok(serde_json::from_slice(&bytes).ok())
    }

    /// The hashes of an upload's blobs. Only its own is known until that blob has arrived.
    pub(crate) fn parts(&self, upload: &UploadId) -> io::Result<BTreeSet<String>> {
        let layers = self.config(upload)?.map(|config| config.layers()).transpose()?;
        Ok(layers.into_iter().flatten().chain([upload.hex().to_owned()]).collect())
    }

    /// The parts that are missing, and the size of the others.
    pub(super) fn missing(&self, upload: &UploadId) -> io::Result<(Vec<String>, u64)> {
        let (mut missing, mut bytes) = (Vec::new(), 0);
        for hash in self.parts(upload)? {
            match size(&self.dir(upload).join(&hash)) {
                Some(size) => bytes += size,
                None => missing.push(hash),
            }
        }
        Ok((missing, bytes))
    }

    pub(super) fn begin(
        &self,
        upload: &UploadId,
        hash: &str,
        limit: Option<u64>,
    ) -> io::Result<Partial> {
        let (dir, partial) = (self.dir(upload), self.root.join(PARTIAL));
        for dir in [&dir, &partial] {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        }
        let half = crate::system::space::Space::of(&dir)?.size_bytes / 2;
        let share = half.min(limit.unwrap_or(half));
        let path = partial.join(format!("{}.blobs.{}", upload.tenant(), rand::random::<u64>()));
        let file = File::create_new(&path)?;
        Ok(Partial {
            file,
            path,
            target: dir.join(hash),
            hasher: Sha256::new(),
            allowance: 0,
            share,
            is_quota: share < half,
        })
    }

    /// Deletes what an earlier run of the agent was receiving.
    pub(super) fn remove_partials(&self) -> io::Result<()> {
        entries(&self.root.join(PARTIAL))?.iter().try_for_each(|path| {
            if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
        })
    }

    /// Creates a directory for blobs from a backup.
    pub(super) fn create_staging(&self) -> io::Result<PathBuf> {
        let dir = self.root.join(PARTIAL).join(format!("restored.{}", rand::random::<u64>()));
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        Ok(dir)
    }

    /// The paths of the blobs of these uploads.
    pub(super) fn paths<'a>(
        &self,
        uploads: impl IntoIterator<Item = &'a UploadId>,
    ) -> io::Result<BTreeSet<PathBuf>> {
        let mut paths = BTreeSet::new();
        for upload in uploads {
            let parts = match self.parts(upload) {
                // Its configuration is invalid, so no layer of it was ever asked for.
                Err(error) if error.raw_os_error().is_none() => BTreeSet::new(),
                parts => parts?,
            };
            paths.extend(parts.into_iter().map(|hash| self.dir(upload).join(hash)));
        }
        Ok(paths)
    }

    /// The paths of all blobs.
    pub(super) fn all(&self) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for dir in entries(&self.root)?.iter().filter(|dir| !dir.ends_with(PARTIAL)) {
            paths.extend(entries(dir)?);
        }
        Ok(paths)
    }
}
