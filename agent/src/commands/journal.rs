//! The command journal: which commands this node has started, and their results.
//!
//! # Invariants
//! - `STORED-1` The file's checksum is verified before its content is used.

use std::{collections::BTreeMap, io, path::PathBuf};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::{
    driver::Problem,
    fence::Fence,
    system::{blocking, durable},
};

const MAGIC: &[u8; 8] = b"PALCMDS1";
const HEADER_BYTES: usize = 8 + 32;
/// How many ids of finished, acknowledged commands are kept.
const TAKEN_MAX: usize = 256;

/// How a command ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ended {
    /// The failure, or `None` on success.
    pub problem: Option<Problem>,
    /// The command's result.
    pub data: Value,
}

/// A command that was started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Its sequence number.
    pub seq: u64,
    /// The kind of command.
    pub kind: String,
    /// It may run again if its outcome is unknown.
    pub retry_safe: bool,
    /// The command terminates the agent.
    pub self_terminating: bool,
    /// How it ended, if it has.
    pub ended: Option<Ended>,
    /// The control plane has acknowledged its result.
    pub taken: bool,
}

/// The persistent state of all commands.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    /// The highest fence received.
    pub fence: Fence,
    /// An earlier journal was corrupt, so the outcome of a command that is missing from this one is unknown.
    #[serde(default)]
    pub lost: bool,
    /// The last entry's sequence number.
    pub seq: u64,
    /// By id.
    pub entries: BTreeMap<String, Entry>,
}

impl Journal {
    /// Records a command that is about to start.
    pub(super) fn begin(&mut self, id: &str, kind: &str, retry_safe: bool, self_terminating: bool) {
        self.seq += 1;
        let (seq, kind) = (self.seq, kind.to_owned());
        let entry = Entry { seq, kind, retry_safe, self_terminating, ended: None, taken: false };
        self.entries.insert(id.to_owned(), entry);
    }

    /// Resolves the commands that were still running when the agent exited (`ACMD-1`).
    pub(super) fn restarted(&mut self) {
        for entry in self.entries.values_mut().filter(|entry| entry.ended.is_none()) {
            let problem = if entry.self_terminating {
                None
            } else if entry.retry_safe {
                continue;
            } else {
                Some(Problem::new(
                    "INTERRUPTED",
                    "the agent stopped while running the command: its outcome is unknown",
                ))
            };
            entry.ended = Some(Ended { problem, data: Value::Null });
        }
    }

    /// Drops the result of an acknowledged command, and prunes the oldest acknowledged entries.
    pub(super) fn take(&mut self, id: &str) -> bool {
        let Some(entry) = self.entries.get_mut(id) else { return false };
        let Some(ended) = entry.ended.as_mut().filter(|_| !entry.taken) else { return false };
        ended.data = Value::Null;
        entry.taken = true;
        let mut taken: Vec<(u64, String)> = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.taken)
            .map(|(id, entry)| (entry.seq, id.clone()))
            .collect();
        taken.sort();
        let surplus = taken.len().saturating_sub(TAKEN_MAX);
        for (_, id) in taken.into_iter().take(surplus) {
            self.entries.remove(&id);
        }
        true
    }
}

/// Why the journal could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("cannot use {}: check the disk", path.display())]
pub struct JournalError {
    /// The file.
    pub path: PathBuf,
    /// The underlying I/O error.
    #[source]
    pub source: io::Error,
}

/// Stores the journal. It is durable once `save` returns.
pub trait JournalStore: Send + Sync + 'static {
    /// Loads the last saved journal. A corrupt one is moved aside, and the new one is marked as lost.
    fn load(&self) -> BoxFuture<'static, Result<Journal, JournalError>>;
    /// Saves the journal durably.
    fn save(&self, journal: &Journal) -> BoxFuture<'static, Result<(), JournalError>>;
}

/// A file with a checksum.
#[derive(Clone, Debug)]
pub(crate) struct FileJournal {
    path: PathBuf,
}

impl FileJournal {
    /// Stores the journal at `path`.
    #[must_use]
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path }
    }

    fn read(&self) -> io::Result<Journal> {
        let Some(bytes) = durable::read(&self.path)? else { return Ok(Journal::default()) };
        if let Some(journal) = decode(&bytes) {
            return Ok(journal);
        }
        let aside = self.path.with_extension("damaged");
        tracing::error!(
            path = %self.path.display(),
            aside = %aside.display(),
            "the command journal is corrupt: the outcomes of earlier commands are lost"
        );
        std::fs::rename(&self.path, aside)?;
        let journal = Journal { lost: true, ..Journal::default() };
        durable::write(&self.path, &encode(&journal)?, 0o600)?;
        Ok(journal)
    }
}

fn decode(bytes: &[u8]) -> Option<Journal> {
    let (magic, sum, body) =
        (bytes.get(..8)?, bytes.get(8..HEADER_BYTES)?, bytes.get(HEADER_BYTES..)?);
    let is_whole = magic == MAGIC && Sha256::digest(body).as_slice() == sum;
    is_whole.then(|| serde_json::from_slice(body).ok())?
}

fn encode(journal: &Journal) -> io::Result<Vec<u8>> {
    let body = serde_json::to_vec(journal)?;
    let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&Sha256::digest(&body));
    bytes.extend_from_slice(&body);
    Ok(bytes)
}

impl JournalStore for FileJournal {
    fn load(&self) -> BoxFuture<'static, Result<Journal, JournalError>> {
        let this = self.clone();
        Box::pin(async move {
            let path = this.path.clone();
            blocking(move || this.read())
                .await
                .flatten()
                .map_err(|source| JournalError { path, source })
        })
    }

    fn save(&self, journal: &Journal) -> BoxFuture<'static, Result<(), JournalError>> {
        let (path, bytes) = (self.path.clone(), encode(journal));
        Box::pin(async move {
            let file = path.clone();
            let written = match bytes {
                Ok(bytes) => blocking(move || durable::write(&file, &bytes, 0o600)).await,
                Err(error) => Ok(Err(error)),
            };
            written.flatten().map_err(|source| JournalError { path, source })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ended() -> Option<Ended> {
        Some(Ended { problem: None, data: Value::from(1) })
    }

    #[test]
    fn what_is_saved_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let file = FileJournal::new(dir.path().join("commands"));
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            assert_eq!(file.load().await.unwrap(), Journal::default());
            let mut journal = Journal::default();
            journal.begin("a", "k", false, false);
            journal.fence = Fence { epoch: 1, term: 0, index: 7 };
            file.save(&journal).await.unwrap();
            assert_eq!(file.load().await.unwrap(), journal);
        });
    }

    #[test]
    fn a_damaged_one_is_put_aside_and_the_next_one_says_so() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("commands");
        let file = FileJournal::new(path.clone());
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let mut journal = Journal::default();
            journal.begin("a", "k", false, false);
            file.save(&journal).await.unwrap();
            let mut bytes = std::fs::read(&path).unwrap();
            let last = bytes.len() - 3;
            bytes[last] ^= 1;
            std::fs::write(&path, bytes).unwrap();
            for _ in 0..2 {
                let loaded = file.load().await.unwrap();
                assert!(loaded.lost && loaded.entries.is_empty(), "{loaded:?}");
            }
        });
        assert!(dir.path().join("commands.damaged").exists());
    }

    #[test]
    fn a_restart_ends_what_may_not_be_begun_again() {
        let mut journal = Journal::default();
        journal.begin("once", "k", false, false);
        journal.begin("again", "k", true, false);
        journal.begin("ends-agent", "k", false, true);
        journal.begin("done", "k", false, false);
        journal.entries.get_mut("done").unwrap().ended = ended();
        journal.restarted();
        let of = |id: &str| journal.entries[id].ended.clone();
        assert_eq!(of("once").unwrap().problem.unwrap().code, "INTERRUPTED");
        assert_eq!(of("again"), None);
        assert_eq!(of("ends-agent").unwrap().problem, None);
        assert_eq!(of("done"), ended());
    }

    #[test]
    fn ids_of_what_was_taken_are_remembered_for_a_while_and_all_others_as_long_as_it_takes() {
        let mut journal = Journal::default();
        for n in 0..TAKEN_MAX + 10 {
            let id = n.to_string();
            journal.begin(&id, "k", false, false);
            assert!(!journal.take(&id), "it has not ended");
            if n != 3 {
                journal.entries.get_mut(&id).unwrap().ended = ended();
                assert!(journal.take(&id) && !journal.take(&id));
            }
        }
        assert_eq!(journal.entries.len(), TAKEN_MAX + 1);
        assert!(journal.entries.contains_key("3") && !journal.entries.contains_key("2"));
        assert!(!journal.take("nobody"));
    }
}
