//! The supervisor's startup progress, for other processes that wait for it.

use std::fs;

use serde::{Deserialize, Serialize};

use super::layout::Layout;

/// `run/state.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "phase", rename_all = "lowercase")]
pub(super) enum RunState {
    /// The cluster is starting.
    Starting {
        /// The supervisor.
        pid: u32,
    },
    /// The cluster is running.
    Ready {
        /// The supervisor.
        pid: u32,
        /// How long the start took.
        milliseconds: u64,
        /// Lines about nodes that are not ready.
        #[serde(default)]
        late: Vec<String>,
    },
    /// It could not start.
    Failed {
        /// The supervisor.
        pid: u32,
        /// The exit code.
        exit: u8,
        /// The error message.
        message: String,
    },
    /// It shut down cleanly.
    Stopped,
}

impl RunState {
    pub fn read(layout: &Layout) -> Option<Self> {
        serde_json::from_slice(&fs::read(layout.state()).ok()?).ok()
    }

    pub fn write(&self, layout: &Layout) {
        // If this fails, a waiting process still notices when the supervisor exits.
        let _ = serde_json::to_vec(self)
            .map_err(std::io::Error::from)
            .and_then(|bytes| palisade_files::replace(&layout.state(), &bytes, 0o644));
    }
}
