//! The identity of a data directory. It is written once and checked at every start.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use palisade_state::ReplicaId;
use sha2::{Digest, Sha256};

use crate::wal;

/// The format of `identity.json` and of the directory around it.
const FORMAT: u32 = 1;

/// A replica's identity.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Identity {
    /// The cluster id, which changes with each epoch.
    pub cluster: String,
    /// Survives recovery and restore.
    pub lineage: String,
    /// Starts at 0. Each restore or recovery increases it.
    pub epoch: u64,
    /// This replica.
    pub replica: ReplicaId,
}

#[derive(serde::Serialize, serde::Deserialize)]
struct File {
    format: u32,
    #[serde(flatten)]
    identity: Identity,
    /// CRC-32 of the file without it, in compact JSON. A flipped bit would otherwise pass for another cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    crc32: Option<String>,
}

/// The field that is read first, in every format.
#[derive(serde::Deserialize)]
struct Format {
    format: u32,
}

impl File {
    fn sum(&self) -> serde_json::Result<String> {
        let (format, identity) = (self.format, self.identity.clone());
        let bare = serde_json::to_vec(&Self { format, identity, crc32: None })?;
        Ok(format!("{:08x}", crc32fast::hash(&bare)))
    }
}

/// Why a data directory's identity cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// It belongs to another replica.
    #[error(
        "{} belongs to replica {} of cluster {} (epoch {}), but this is replica {} of cluster {} (epoch {}): use \
         that replica's own data directory, or rejoin with `palisade cluster repair`",
        file.display(), found.replica, found.cluster, found.epoch,
        expected.replica, expected.cluster, expected.epoch
    )]
    Foreign {
        /// The identity file.
        file: PathBuf,
        /// The identity in the file.
        found: Box<Identity>,
        /// This replica's identity.
        expected: Box<Identity>,
    },
    /// The identity file is missing, but a log exists.
    #[error(
        "{} is missing, so the log next to it cannot be matched to a replica and epoch and is not used; rejoin \
         with `palisade cluster repair`", file.display()
    )]
    Missing {
        /// The file.
        file: PathBuf,
    },
    /// It was written by a newer release.
    #[error("{} has format {found}, but this release supports formats up to {FORMAT}: start the newer release", file.display())]
    NewerFormat {
        /// The file.
        file: PathBuf,
        /// Its format.
        found: u32,
    },
    /// It is corrupt.
    #[error(
        "{} is corrupt at byte {offset} ({what}): rejoin with `palisade cluster repair`",
        file.display()
    )]
    Damaged {
        /// The file.
        file: PathBuf,
        /// The byte offset of the corruption.
        offset: usize,
        /// A description of the corruption.
        what: String,
    },
    /// It cannot be read or written.
    #[error("cannot {op} {}", file.display())]
    Io {
        /// The operation that failed.
        op: &'static str,
        /// The file.
        file: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
}

impl IdentityError {
    /// Whether the data directory is damaged or belongs to another replica.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Foreign { .. } | Self::Damaged { .. } | Self::Missing { .. } => true,
            Self::NewerFormat { .. } => false,
            Self::Io { source, .. } => crate::disk::is_lost(source),
        }
    }
}

fn path(dir: &Path) -> PathBuf {
    dir.join("identity.json")
}

impl Identity {
    /// Reads the identity that `dir` has, if it has one.
    ///
    /// # Errors
    /// The file is there and cannot be used.
    pub fn read(dir: &Path) -> Result<Option<Self>, IdentityError> {
        let file = path(dir);
        let text = match fs::read(&file) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(IdentityError::Io { op: "read", file, source }),
        };
        let damaged = |error: serde_json::Error| IdentityError::Damaged {
            file: file.clone(),
            offset: offset_of(&text, &error),
            what: error.to_string(),
        };
        let found = serde_json::from_slice::<Format>(&text).map_err(damaged)?.format;
        if found > FORMAT {
            return Err(IdentityError::NewerFormat { file, found });
        }
        let parsed: File = serde_json::from_slice(&text).map_err(damaged)?;
        let sum = parsed.sum().map_err(damaged)?;
        // Older files have no checksum.
        if parsed.crc32.as_ref().is_some_and(|kept| *kept != sum) || found == 0 {
            let what = "checksum mismatch".to_owned();
            return Err(IdentityError::Damaged { file, offset: 0, what });
        }
        Ok(Some(parsed.identity))
    }

    /// Durably writes the identity if the directory has none. Otherwise checks that it matches.
    pub(crate) fn claim(&self, dir: &Path) -> Result<(), IdentityError> {
        let file = path(dir);
        match Self::read(dir)? {
            Some(found) if found == *self => Ok(()),
            Some(found) => Err(IdentityError::Foreign {
                file,
                found: Box::new(found),
                expected: Box::new(self.clone()),
            }),
            None if has_log(dir)? => Err(IdentityError::Missing { file }),
            None => {
                self.write(&file).map_err(|source| IdentityError::Io { op: "write", file, source })
            }
        }
    }

    fn write(&self, file: &Path) -> io::Result<()> {
        let mut content = File { format: FORMAT, identity: self.clone(), crc32: None };
        content.crc32 = Some(content.sum()?);
        let text = serde_json::to_vec_pretty(&content)?;
        palisade_files::replace(file, &text, 0o644)
    }

    /// The identity stored in log segments. The cluster id is hashed, because a segment has only 16 bytes for it.
    pub(crate) fn for_wal(&self) -> wal::Identity {
        let digest = Sha256::digest(self.cluster.as_bytes());
        let mut cluster = [0; 16];
        cluster.copy_from_slice(&digest[..16]);
        wal::Identity { cluster, replica: self.replica.0 }
    }
}

/// Whether a replica has run in the directory. The identity is always written before the log.
///
/// # Errors
/// The log directory cannot be read.
pub(crate) fn has_log(dir: &Path) -> Result<bool, IdentityError> {
    let log = dir.join("log");
    let failed = |source| IdentityError::Io { op: "read", file: log.clone(), source };
    let entries = match fs::read_dir(&log) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(source) => return Err(failed(source)),
    };
    for entry in entries {
        if entry.map_err(failed)?.path().extension().is_some_and(|end| end == "seg") {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The byte offset of a parse error in `text`.
fn offset_of(text: &[u8], error: &serde_json::Error) -> usize {
    let before = text.split_inclusive(|byte| *byte == b'\n').take(error.line().saturating_sub(1));
    let line_start = before.map(<[u8]>::len).sum::<usize>();
    (line_start + error.column().saturating_sub(1)).min(text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(replica: u64) -> Identity {
        Identity {
            cluster: "c1".into(),
            lineage: "l1".into(),
            epoch: 0,
            replica: ReplicaId(replica),
        }
    }

    #[test]
    fn a_directory_is_claimed_once() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Identity::read(dir.path()).unwrap(), None);
        identity(1).claim(dir.path()).unwrap();
        identity(1).claim(dir.path()).unwrap();
        assert_eq!(Identity::read(dir.path()).unwrap(), Some(identity(1)));
        let refused = identity(2).claim(dir.path()).unwrap_err().to_string();
        assert!(refused.contains("belongs to replica 1"), "{refused}");
    }

    #[test]
    fn every_flipped_bit_is_found_or_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        identity(1).claim(dir.path()).unwrap();
        let sound = std::fs::read(path(dir.path())).unwrap();
        let mut refused = 0;
        for bit in 0..sound.len() * 8 {
            let mut bytes = sound.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(path(dir.path()), bytes).unwrap();
            match identity(1).claim(dir.path()) {
                Ok(()) => {}
                Err(IdentityError::Damaged { offset, .. }) => {
                    assert!(offset <= sound.len());
                    refused += 1;
                }
                Err(IdentityError::NewerFormat { .. }) => refused += 1,
                Err(other) => panic!("bit {bit}: {other}"),
            }
        }
        assert!(refused > sound.len() * 4, "{refused}");
    }

    #[test]
    fn one_that_is_gone_from_beside_a_log_is_not_made_again() {
        let dir = tempfile::tempdir().unwrap();
        identity(1).claim(dir.path()).unwrap();
        fs::create_dir(dir.path().join("log")).unwrap();
        fs::remove_file(path(dir.path())).unwrap();
        identity(1).claim(dir.path()).unwrap();
        fs::write(dir.path().join("log/00000001.seg"), "").unwrap();
        identity(1).claim(dir.path()).unwrap();
        fs::remove_file(path(dir.path())).unwrap();
        let refused = identity(1).claim(dir.path()).unwrap_err();
        assert!(refused.is_damage() && refused.to_string().contains("cluster repair"), "{refused}");
        assert!(!path(dir.path()).exists());
    }

    #[test]
    fn an_identity_without_a_checksum_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let text = r#"{"format":1,"cluster":"c1","lineage":"l1","epoch":0,"replica":1}"#;
        std::fs::write(path(dir.path()), text).unwrap();
        assert_eq!(Identity::read(dir.path()).unwrap(), Some(identity(1)));
    }

    #[test]
    fn a_newer_directory_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let text = r#"{"format":9,"cluster":"c","lineage":"l","epoch":0,"replica":1}"#;
        std::fs::write(path(dir.path()), text).unwrap();
        assert!(matches!(
            Identity::read(dir.path()),
            Err(IdentityError::NewerFormat { found: 9, .. })
        ));
    }
}
