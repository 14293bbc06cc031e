//! What the host was like before each setting (`HOST-2`), in `host-config/journal.json`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};

use palisade_node_config::host::Settings;
use serde::{Deserialize, Serialize};

use super::files::Content;
use crate::system::{blocking, durable};

const FILE: &str = "journal.json";

/// The state of a unit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct UnitState {
    pub is_enabled: bool,
    pub is_active: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Journal {
    /// The boot to which `modules` and `sysctls` belong.
    pub boot: String,
    /// The modules that were not loaded.
    pub modules: BTreeSet<String>,
    /// By path below `/proc/sys`.
    pub sysctls: BTreeMap<String, String>,
    pub files: BTreeMap<String, Content>,
    /// What the agent last wrote to each of `files`. Anything else there is a manual edit.
    pub written: BTreeMap<String, Content>,
    pub units: BTreeMap<String, UnitState>,
    /// The files for whose change each unit is restarted. It is known here, so that it also applies to their removal.
    pub watched: BTreeMap<String, BTreeSet<String>>,
    /// Files that have changed, while systemd and the units may not have followed yet.
    pub changed: BTreeSet<String>,
    /// The last settings after which the node could connect, and the replicas heard from it.
    pub proven: Settings,
    /// The revision that was undone (`HOST-4`).
    pub undone: Option<u64>,
    /// The revision whose files for the agent's own unit were restored, and why (`HOST-7`).
    pub restored: Option<(u64, String)>,
}

impl Journal {
    pub fn load(dir: &Path) -> io::Result<Self> {
        let stored = durable::read(&dir.join(FILE))?;
        Ok(stored.map(|bytes| serde_json::from_slice(&bytes)).transpose()?.unwrap_or_default())
    }

    pub async fn save(&self, dir: &Path) -> io::Result<()> {
        let (dir, bytes) = (dir.to_owned(), serde_json::to_vec(self)?);
        let write = move || {
            std::fs::create_dir_all(&dir)?;
            // An earlier file may have been secret.
            durable::write(&dir.join(FILE), &bytes, 0o600)
        };
        blocking(write).await.flatten()
    }
}
