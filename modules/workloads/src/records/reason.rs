//! Why a version of a workload was created.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What created a version. It is displayed as the text that users see in a workload's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "camelCase")]
pub(crate) enum VersionReason {
    /// A user applied a spec to this workload alone.
    Apply,
    /// Its app was deployed.
    Up,
    /// A user changed its count.
    Scale,
    /// It was started.
    Start,
    /// It was stopped.
    Stop,
    /// A user resumed a halted rollout.
    Resume,
    /// A user restored the spec of version `to`.
    Rollback { to: u64 },
    /// A halted rollout was reverted to version `to`.
    AutoRevert { to: u64 },
    /// A reason that only a later release knows.
    #[serde(other)]
    Unknown,
}

// Rows from before 0.7.0 have only these words, so they must not change.
impl fmt::Display for VersionReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Apply => f.write_str("apply"),
            Self::Up => f.write_str("up"),
            Self::Scale => f.write_str("scale"),
            Self::Start => f.write_str("start"),
            Self::Stop => f.write_str("stop"),
            Self::Resume => f.write_str("resume"),
            Self::Rollback { to } => write!(f, "rollback to {to}"),
            Self::AutoRevert { to } => write!(f, "autoRevert to {to}"),
            Self::Unknown => f.write_str("unknown"),
        }
    }
}
