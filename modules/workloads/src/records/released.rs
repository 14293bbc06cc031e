//! Reads what rows of earlier releases have only as text.

use super::VersionReason::{self, Apply, AutoRevert, Resume, Rollback, Scale, Start, Stop, Up};

/// The reason of a version that has no code, because a replica before 0.7.0 has written or rewritten its row.
pub(super) fn version_reason(text: &str) -> VersionReason {
    let target = text.rsplit_once(" to ").and_then(|(_, version)| version.parse().ok());
    let known: &[VersionReason] = match target {
        Some(to) => &[Rollback { to }, AutoRevert { to }],
        None => &[Apply, Up, Scale, Start, Stop, Resume],
    };
    let found = known.iter().find(|reason| reason.to_string() == text);
    found.copied().unwrap_or(VersionReason::Unknown)
}
