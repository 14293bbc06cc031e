//! The journal of a repair. It records progress, so that an interrupted repair can resume.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use crate::replica::recovery_journal::{FORMAT, JournalError, read_journal, write_journal};

/// The journal's name in a replica's directory.
pub(crate) const MARKER: &str = "repair.json";

/// The last completed stage of a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// The new replica's key exists. Nothing else has changed, and the old replica may still start.
    Planned,
    /// The cluster has assigned a new id, and the new replica's files are staged.
    Made,
    /// The old replica's files are set aside.
    SetAside,
    /// The new replica's files are in place.
    Placed,
}

/// The desired configuration of the repaired replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Wanted {
    /// The id that it had, if that is known.
    pub replica: Option<u64>,
    /// The member whose place it takes, if there is one.
    pub replaces: Option<u64>,
    /// Where peers reach it.
    pub peer_addr: String,
    /// Where operators and agents reach it.
    pub api_addr: String,
    /// Where it listens for peers.
    pub peer_listen: SocketAddr,
    /// Where it listens for operators and agents.
    pub api_listen: SocketAddr,
}

/// The record of a repair, written before any of the replica's files is changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RepairJournal {
    format: u32,
    /// The last completed stage.
    pub stage: Stage,
    /// The error that kept the replica from starting.
    pub why: String,
    /// The desired configuration.
    pub wanted: Wanted,
    /// Its id, once the cluster gave it one.
    pub id: Option<u64>,
    /// The request for its certificate.
    pub(crate) csr: String,
    /// The name of the directory, below the replica's, for what is set aside.
    pub(crate) aside: String,
}

impl RepairJournal {
    pub(crate) fn begin(why: String, wanted: Wanted, csr: String, aside: String) -> Self {
        Self { format: FORMAT, stage: Stage::Planned, why, wanted, id: None, csr, aside }
    }

    /// The journal in a replica's directory, if a repair was begun there and not ended.
    ///
    /// # Errors
    /// It cannot be read, or is no journal.
    pub(crate) fn read(dir: &Path) -> Result<Option<Self>, JournalError> {
        read_journal(dir.join(MARKER))
    }

    /// Whether no replica may start from this directory, because a repair may have moved its files. A journal that
    /// cannot be read says so too.
    #[must_use]
    pub(crate) fn blocks(dir: &Path) -> bool {
        !matches!(Self::read(dir), Ok(None | Some(Self { stage: Stage::Planned, .. })))
    }

    /// Enters a stage, durably.
    pub(crate) fn enter(&mut self, dir: &Path, stage: Stage) -> Result<(), JournalError> {
        self.stage = stage;
        write_journal(dir.join(MARKER), self)
    }

    /// The directory for what is set aside.
    #[must_use]
    pub(crate) fn aside(&self, dir: &Path) -> PathBuf {
        dir.join(&self.aside)
    }
}
