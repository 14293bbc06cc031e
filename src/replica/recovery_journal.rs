//! The journal of a recovery. It records progress, so that an interrupted recovery can resume.
//!
//! # Invariants
//! - `STAGE-1` The journal records a stage only after its effects are durable. Each step is idempotent.
//! - `STAGE-2` No replica starts from a directory that has a recovery journal, or the journal of a repair whose new
//!   replica is enrolled.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use sha2::{Digest, Sha256};

/// The journal's name in a replica's directory.
pub(crate) const MARKER: &str = "recovery.json";

pub(crate) const FORMAT: u32 = 1;

/// The last completed stage of a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// Nothing has changed yet. Only older builds record this stage: the journal now starts after the backup.
    Planned,
    /// The survivor's state is backed up.
    BackedUp,
    /// The new epoch's data is staged next to the old.
    Made,
    /// The old data, identity and configuration are set aside.
    SetAside,
    /// The new data is in place.
    Placed,
    /// The new epoch's identity and configuration are written.
    Configured,
}

/// A member of the old epoch, as the survivor knew it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JournalMember {
    /// Its id.
    pub id: u64,
    /// Where peers reach it.
    pub peer_addr: String,
    /// Where operators and agents reach it.
    pub api_addr: String,
    /// Whether it has a vote.
    pub voter: bool,
}

/// The record of a recovery, written before any file of the old epoch is changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Journal {
    format: u32,
    /// The last completed stage.
    pub stage: Stage,
    /// The old cluster's id.
    pub from_cluster: String,
    /// Its epoch.
    pub from_epoch: u64,
    /// The new cluster's id.
    pub cluster: String,
    /// The lineage of both.
    pub lineage: String,
    /// The new cluster's epoch.
    pub epoch: u64,
    /// The survivor, and the only member.
    pub replica: u64,
    /// Where peers reach it.
    pub peer_addr: String,
    /// Where operators and agents reach it.
    pub api_addr: String,
    /// The old cluster's members, which a resumed recovery probes again. Empty in journals of older builds.
    #[serde(default)]
    pub members: Vec<JournalMember>,
}

/// The field that all journal formats share.
#[derive(Deserialize)]
struct Numbered {
    format: u32,
}

/// Why a journal cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// It cannot be read or written.
    #[error("cannot {op} {}", file.display())]
    Io {
        /// The operation that failed.
        op: &'static str,
        /// The file.
        file: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// It cannot be parsed.
    #[error("{} is not a recovery or repair journal", file.display())]
    Malformed {
        /// The file.
        file: PathBuf,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
    /// Its checksum is wrong.
    #[error(
        "{} is corrupt (checksum mismatch) and will not be used: restore an intact copy, or rejoin this machine \
         in a new directory with `palisade cluster join`", file.display()
    )]
    Damaged {
        /// The file.
        file: PathBuf,
    },
    /// It is of a newer release.
    #[error(
        "{} has format {found}, but this release supports formats up to {FORMAT}: continue with the newer release", file.display()
    )]
    Newer {
        /// The file.
        file: PathBuf,
        /// Its format.
        found: u32,
    },
}

/// Reads a journal of format [`FORMAT`], if there is one.
pub(crate) fn read_journal<T: DeserializeOwned>(file: PathBuf) -> Result<Option<T>, JournalError> {
    let bytes = match fs::read(&file) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(JournalError::Io { op: "read", file, source }),
    };
    let malformed = |source| JournalError::Malformed { file: file.clone(), source };
    // A newer one may have other fields.
    let Numbered { format: found } = serde_json::from_slice(&bytes).map_err(malformed)?;
    if found > FORMAT {
        return Err(JournalError::Newer { file, found });
    }
    let mut fields: Fields = serde_json::from_slice(&bytes).map_err(malformed)?;
    // Journals of older builds have no checksum.
    if let Some(kept) = fields.remove(SUM)
        && kept != sum(&fields).map_err(malformed)?
    {
        return Err(JournalError::Damaged { file });
    }
    serde_json::from_value(Value::Object(fields)).map(Some).map_err(malformed)
}

type Fields = serde_json::Map<String, Value>;

/// The field with the SHA-256 of the others, in compact JSON. A flipped bit would otherwise pass for another cluster.
const SUM: &str = "sha256";

fn sum(fields: &Fields) -> serde_json::Result<String> {
    // Sort the fields by name, so that the checksum does not depend on map order.
    let fields: std::collections::BTreeMap<_, _> = fields.iter().collect();
    let digest = Sha256::digest(serde_json::to_vec(&fields)?);
    Ok(digest.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Writes a journal, durably.
pub(crate) fn write_journal(file: PathBuf, journal: &impl Serialize) -> Result<(), JournalError> {
    let write = || {
        let mut value = serde_json::to_value(journal)?;
        if let Value::Object(fields) = &mut value {
            let sum = sum(fields)?;
            fields.insert(SUM.to_owned(), sum.into());
        }
        palisade_files::replace(&file, &serde_json::to_vec_pretty(&value)?, 0o644)
    };
    write().map_err(|source| JournalError::Io { op: "write", file: file.clone(), source })
}

impl Journal {
    /// The journal of a new recovery.
    pub(crate) fn begin(from: (String, u64), cluster: String, lineage: String, epoch: u64) -> Self {
        let (from_cluster, from_epoch) = from;
        Self {
            format: FORMAT,
            stage: Stage::Planned,
            from_cluster,
            from_epoch,
            cluster,
            lineage,
            epoch,
            replica: 0,
            peer_addr: String::new(),
            api_addr: String::new(),
            members: vec![],
        }
    }

    /// The journal in a replica's directory, if a recovery was begun there and not ended.
    ///
    /// # Errors
    /// It cannot be read, or is no journal.
    pub fn read(dir: &Path) -> Result<Option<Self>, JournalError> {
        read_journal(dir.join(MARKER))
    }

    /// Enters a stage, durably.
    pub(crate) fn enter(&mut self, dir: &Path, stage: Stage) -> Result<(), JournalError> {
        self.stage = stage;
        write_journal(dir.join(MARKER), self)
    }

    /// The directory for what is set aside.
    #[must_use]
    pub fn aside(&self, dir: &Path) -> PathBuf {
        dir.join(format!("before-{}", self.cluster))
    }

    /// The backup of what the survivor had.
    #[must_use]
    pub fn backup(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{}-before-recovery.backup", self.from_cluster))
    }
}
