//! What the control plane asks agents to do for snapshots. `docs/internals/snapshots.md` describes the design.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// An agent deletes a snapshot that is this old.
pub const AGE_MAX: Duration = Duration::from_hours(7 * 24);
/// The longest [`crate::disks::Disk::dropped_snapshots`].
pub const DROPPED_MAX: usize = 64;
/// The code with which a capture fails if plain volumes would exceed its limit on the pause or on the copy.
pub const OUTGROWN: &str = "OUTGROWN";

/// Whether a text can be a snapshot's id, which also names directories.
#[must_use]
pub fn is_id(text: &str) -> bool {
    text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_digit() || byte.is_ascii_lowercase())
}

/// Keeps some volumes of one node as they are at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Capture {
    /// The snapshot's id. All stages of a capture have the same.
    pub snapshot: String,
    /// The ids of the volumes.
    pub volumes: Vec<String>,
    /// What to do now.
    pub stage: Stage,
    /// The capture fails without a pause if it expects a longer one.
    pub expected_pause_ms_max: u64,
    /// The writers continue after this long whatever happens, and the capture then fails.
    pub pause_ms_max: u64,
    /// The capture fails at its start if it would have to copy more from plain volumes.
    pub copied_bytes_max: Option<u64>,
    /// The ids of the snapshots that are not deleted to make room for this one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub spared: Vec<String>,
    /// A user has asked for it. Such snapshots are the last to go for space, and are never deleted for automatic ones.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_manual: bool,
}

/// A part of a capture. With several nodes, none gets a stage until all have completed the one before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Stage {
    /// Copies the files while their writers run.
    #[default]
    Copy,
    /// Pauses the writers. It is complete as soon as they are paused, while the copy is still brought up to date.
    Pause,
    /// Continues the writers once the copy is up to date, and syncs it.
    Finish,
    /// `Pause` and `Finish` at once, for a snapshot that has no other node.
    PauseAndFinish,
}

/// The result of a capture's last stage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Captured {
    /// The size of each volume's files, in the order of [`Capture::volumes`].
    pub bytes: Vec<u64>,
    /// The ids of the pools with too many files to add up at once. Their size is only a lower bound.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unmeasured: Vec<String>,
    /// How long the writers were paused.
    pub pause_ms: u64,
}
