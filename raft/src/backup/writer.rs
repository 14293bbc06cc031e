//! Writes a backup of a view to a sink, one chunk at a time.

use std::{
    fs,
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use palisade_state::{View, snapshot::encode};

use super::{
    BackupError, BackupHead, BackupReader, Encryption, FORMAT, Info,
    cipher::Cipher,
    format::{PLAIN_FORMAT, Sums},
    seal::hex,
};

/// Bytes written between syncs. One sync of the whole file would stall the log's syncs.
const SYNC_EVERY: u64 = 16 << 20;

/// The header of format 2.
#[derive(serde::Serialize)]
struct SaltedHead {
    #[serde(flatten)]
    head: BackupHead,
    salt: String,
}

/// Encodes the pieces of a backup.
#[derive(Default)]
pub struct Encoder {
    sums: Sums,
}

impl Encoder {
    /// Encodes a whole view in format 1, whose records are not encrypted, and passes each piece to `sink`.
    ///
    /// # Errors
    /// The view does not fit the format, or the sink failed.
    pub fn encode<E>(
        head: BackupHead,
        view: &View,
        mut sink: impl FnMut(Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E>
    where
        E: From<BackupError> + From<serde_json::Error>,
    {
        let mut this = Self::default();
        sink(this.sums.head(PLAIN_FORMAT, &head.of_view(view))?)?;
        encode::<E>(view, |chunk| sink(this.sums.chunk(chunk)?))?;
        sink(this.sums.trailer())
    }

    /// Encodes and encrypts a whole view, and passes each piece to `sink`.
    ///
    /// # Errors
    /// It does not fit the format, or the sink failed.
    pub fn encode_encrypted<E>(
        head: BackupHead,
        view: &View,
        encryption: Encryption,
        mut sink: impl FnMut(Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E>
    where
        E: From<BackupError> + From<serde_json::Error>,
    {
        let Encryption { key, salt } = encryption;
        let (mut sums, head) = (Sums::default(), head.of_view(view));
        sink(sums.head(FORMAT, &SaltedHead { head: head.public(key.id()), salt: hex(&salt) })?)?;
        let mut cipher = Cipher::new(&key, &sums.head_sha256)?;
        let mut chunk = |content: &[u8]| sink(sums.chunk(&cipher.encrypt(content)?)?);
        chunk(&serde_json::to_vec(&head)?)?;
        encode::<E>(view, &mut chunk)?;
        chunk(&[])?;
        sink(sums.trailer())
    }
}

fn part_of(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".part");
    PathBuf::from(name)
}

/// Writes a backup of `view` to `<path>.part`, verifies it, and renames it durably to `path`, replacing any file there.
/// It blocks.
///
/// # Errors
/// It cannot be written. No file is left then.
pub fn write_encrypted_backup(
    path: &Path,
    head: BackupHead,
    view: &View,
    encryption: Encryption,
) -> Result<Info, BackupError> {
    write(path, head, view, Some(encryption))
}

pub(super) fn write(
    path: &Path,
    head: BackupHead,
    view: &View,
    encryption: Option<Encryption>,
) -> Result<Info, BackupError> {
    let part = part_of(path);
    let written = write_part(&part, head, view, encryption).and_then(|()| {
        let info = BackupReader::open(&part)?.info().clone();
        fs::rename(&part, path).map_err(BackupError::io("rename", &part))?;
        palisade_files::sync_parent(path)
            .map_err(BackupError::io("sync the directory of", path))?;
        Ok(info)
    });
    if written.is_err() {
        // Best effort: the next backup replaces a leftover file.
        let _ = fs::remove_file(&part);
    }
    written
}

fn write_part(
    part: &Path,
    head: BackupHead,
    view: &View,
    encryption: Option<Encryption>,
) -> Result<(), BackupError> {
    let mut options = fs::OpenOptions::new();
    let opened = options.write(true).create(true).truncate(true).mode(0o600).open(part);
    let mut file = opened.map_err(BackupError::io("create", part))?;
    let mut unsynced = 0;
    let sink = |bytes: Vec<u8>| {
        file.write_all(&bytes).map_err(BackupError::io("write", part))?;
        unsynced += bytes.len() as u64;
        if unsynced >= SYNC_EVERY {
            unsynced = 0;
            file.sync_data().map_err(BackupError::io("sync", part))?;
        }
        Ok(())
    };
    match encryption {
        Some(encryption) => Encoder::encode_encrypted::<BackupError>(head, view, encryption, sink)?,
        None => Encoder::encode(head, view, sink)?,
    }
    file.sync_all().map_err(BackupError::io("sync", part))
}
