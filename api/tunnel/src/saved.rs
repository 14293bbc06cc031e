//! Reads the [blobs](crate::blobs) of an image from the archive that an engine has saved. Everything here blocks.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufReader, Read, Seek, SeekFrom},
};

use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::layer::decompressed;

const JSON_BYTES_MAX: u64 = 4 << 20;

/// What `docker save` has written, in a temporary file.
pub struct Saved {
    file: File,
    digest: String,
    /// The offset and size of the configuration and of each layer, by hash.
    parts: BTreeMap<String, (u64, u64)>,
}

fn section(mut file: &File, (offset, size): (u64, u64)) -> io::Result<io::Take<&File>> {
    file.seek(SeekFrom::Start(offset))?;
    Ok(file.take(size))
}

impl Saved {
    /// Reads the index of an archive that has one image.
    ///
    /// # Errors
    /// The file is not such an archive.
    pub fn read(mut file: File) -> io::Result<Self> {
        file.rewind()?;
        // A link stands for a layer that occurs twice, and one of the two is a file.
        let mut files = BTreeMap::new();
        for entry in tar::Archive::new(&file).entries_with_seek()? {
            let entry = entry?;
            if entry.header().entry_type().is_file() {
                let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
                files.insert(name, (entry.raw_file_position(), entry.size()));
            }
        }
        let load = |name: &str| {
            let place =
                files.get(name).ok_or_else(|| io::Error::other(format!("it has no {name}")))?;
            let mut bytes = Vec::new();
            section(&file, *place)?.take(JSON_BYTES_MAX).read_to_end(&mut bytes)?;
            io::Result::Ok((
                *place,
                serde_json::from_slice::<Value>(&bytes)?,
                Sha256::digest(&bytes),
            ))
        };
        let (_, manifest, _) = load("manifest.json")?;
        let (place, config, hash) =
            load(manifest[0]["Config"].as_str().unwrap_or("configuration"))?;
        let texts = |list: &Value| -> Vec<String> {
            list.as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .map(Into::into)
                .collect()
        };
        let mut parts = BTreeMap::from([(hex::encode(hash), place)]);
        for (digest, name) in
            texts(&config["rootfs"]["diff_ids"]).iter().zip(texts(&manifest[0]["Layers"]))
        {
            parts.extend(
                digest.strip_prefix("sha256:").map(str::to_owned).zip(files.get(&name).copied()),
            );
        }
        Ok(Self { file, digest: format!("sha256:{}", hex::encode(hash)), parts })
    }

    /// The digest of the image's configuration.
    #[must_use]
    pub fn digest(&self) -> &str {
        &self.digest
    }

    /// The uncompressed bytes of the configuration or of a layer.
    ///
    /// # Errors
    /// The archive lacks that blob, or cannot be read.
    pub fn part(&self, hash: &str) -> io::Result<Box<dyn Read + '_>> {
        let place = self.parts.get(hash);
        let place = place.ok_or_else(|| io::Error::other(format!("it lacks the layer {hash}")))?;
        decompressed(BufReader::new(section(&self.file, *place)?))
    }
}
