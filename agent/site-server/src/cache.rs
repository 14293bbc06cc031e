//! The image cache: one file for each digest. Only a verified file becomes a [`Cached`] (`SITE-1`).

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Read, Seek},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::SystemTime,
};

use flate2::read::MultiGzDecoder;
use palisade_site::{Image, code};
use ring::digest::{Context, SHA256};

use crate::{Failure, download};

const GZIP: &[u8] = b"\x1f\x8b";
/// Formats that would be written to a disk as they are, and never boot.
const UNSUPPORTED: [(&[u8], &str); 7] = [
    (b"QFI\xfb", "qcow2"),
    (b"KDMV", "VMDK"),
    (b"vhdxfile", "VHDX"),
    (b"\xfd7zXZ\0", "xz"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"BZh", "bzip2"),
    (b"PK\x03\x04", "zip"),
];

/// A verified image. It stays readable after it is evicted.
pub(crate) struct Cached {
    pub file: Arc<File>,
    modified: SystemTime,
    pub is_gzip: bool,
    /// The size and digest of what ends up on the disk.
    pub disk_bytes: u64,
    pub disk_sha256: String,
}

/// Locked during a download, so that many machines share one.
type Entry = Arc<tokio::sync::Mutex<Option<Arc<Cached>>>>;

pub(crate) struct Cache {
    dir: PathBuf,
    client: reqwest::Client,
    entries: Mutex<BTreeMap<String, Entry>>,
}

fn invalid(message: impl Into<String>) -> Failure {
    Failure::new(code::IMAGE_INVALID, message)
}

fn unreadable(error: impl std::fmt::Display) -> Failure {
    Failure::new(code::IMAGE_UNAVAILABLE, format!("cannot use the site's image cache: {error}"))
}

impl Cache {
    pub fn new(dir: PathBuf) -> io::Result<Self> {
        Ok(Self { dir, client: download::client()?, entries: Mutex::default() })
    }

    fn entry(&self, sha256: &str) -> Entry {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.entry(sha256.to_owned()).or_default().clone()
    }

    /// The verified image, downloaded if necessary.
    pub async fn get(&self, image: &Image) -> Result<Arc<Cached>, Failure> {
        image.check().map_err(invalid)?;
        let sha256 = palisade_site::parse_sha256(&image.sha256).map_err(invalid)?;
        let (entry, path) = (self.entry(&sha256), self.dir.join(&sha256));
        let mut entry = entry.lock().await;
        let modified = fs::metadata(&path).and_then(|file| file.modified()).ok();
        if let Some(cached) = entry.as_ref().filter(|cached| Some(cached.modified) == modified) {
            return Ok(cached.clone());
        }
        if modified.is_some() {
            match verify(&path, &sha256).await {
                Ok(cached) => return Ok(entry.insert(cached).clone()),
                Err(failure) => tracing::warn!(error = failure.message, "replacing a cached image"),
            }
            fs::remove_file(&path).map_err(unreadable)?;
        }
        let partial = Partial(path.with_extension("partial"));
        download::download(&self.client, &image.url, &partial.0).await.map_err(|error| {
            Failure::new(code::IMAGE_UNAVAILABLE, format!("cannot download the image: {error}"))
        })?;
        let cached = verify(&partial.0, &sha256).await?;
        fs::rename(&partial.0, &path).map_err(unreadable)?;
        tracing::info!(sha256, "cached an image");
        Ok(entry.insert(cached).clone())
    }

    /// Makes the next [`Cache::get`] read the file again.
    pub(crate) async fn distrust(&self, image: &Image) {
        if let Ok(sha256) = palisade_site::parse_sha256(&image.sha256) {
            let entry = self.entry(&sha256);
            *entry.lock().await = None;
        }
    }

    /// Deletes all other images.
    pub async fn retain(&self, keep: &BTreeSet<String>) -> io::Result<()> {
        self.entries
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .retain(|sha256, _| keep.contains(sha256));
        for file in fs::read_dir(&self.dir)? {
            let path = file?.path();
            let sha256 = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            if !keep.contains(&sha256) {
                match tokio::fs::remove_file(&path).await {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => tracing::info!(sha256, "deleted an unused image"),
                }
            }
        }
        Ok(())
    }
}

/// A download, which is deleted if it fails or is cancelled.
struct Partial(PathBuf);

impl Drop for Partial {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.0)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot delete a partial download");
        }
    }
}

async fn verify(path: &Path, sha256: &str) -> Result<Arc<Cached>, Failure> {
    let (file, sha256) = (File::open(path).map_err(unreadable)?, sha256.to_owned());
    tokio::task::spawn_blocking(move || inspect(file, &sha256)).await.map_err(unreadable)?
}

fn inspect(mut file: File, sha256: &str) -> Result<Arc<Cached>, Failure> {
    let modified = file.metadata().and_then(|file| file.modified()).map_err(unreadable)?;
    let mut disk = Summary::of(&file).map_err(unreadable)?;
    if disk.sha256 != sha256 {
        return Err(invalid(format!("the image's SHA-256 is {}, not {sha256}", disk.sha256)));
    }
    let is_gzip = disk.head.starts_with(GZIP);
    if is_gzip {
        file.rewind().map_err(unreadable)?;
        disk = Summary::of(MultiGzDecoder::new(&file))
            .map_err(|error| invalid(format!("cannot decompress the image: {error}")))?;
    }
    if let Some((_, format)) = UNSUPPORTED.iter().find(|(magic, _)| disk.head.starts_with(magic)) {
        return Err(invalid(format!(
            "the image is in {format} format; convert it to a raw disk image, optionally compressed with gzip"
        )));
    }
    if disk.bytes == 0 {
        return Err(invalid("the image is empty"));
    }
    let (file, disk_bytes, disk_sha256) = (Arc::new(file), disk.bytes, disk.sha256);
    Ok(Arc::new(Cached { file, modified, is_gzip, disk_bytes, disk_sha256 }))
}

struct Summary {
    head: Vec<u8>,
    bytes: u64,
    sha256: String,
}

impl Summary {
    fn of(mut source: impl Read) -> io::Result<Self> {
        let mut head = Vec::new();
        source.by_ref().take(8).read_to_end(&mut head)?;
        let (mut digest, mut bytes) = (Context::new(&SHA256), head.len() as u64);
        digest.update(&head);
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let read = source.read(&mut buffer)?;
            if read == 0 {
                return Ok(Self { head, bytes, sha256: hex::encode(digest.finish()) });
            }
            digest.update(&buffer[..read]);
            bytes += read as u64;
        }
    }
}
