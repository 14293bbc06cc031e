//! Reads what released responses have only as text.

use palisade_contract::rebuild::NOT_STARTED;

/// Whether an instance's message says that a rehearsal does not start it. A replica before 0.7.0 has no field for that.
pub(super) fn is_refused_by_rehearsal(message: &str) -> bool {
    message.contains(NOT_STARTED)
}

/// The volume that an output of a restore's step is about, if the output describes the backup that it got. Stored jobs
/// have these keys, and `job show` prints them.
pub(super) fn restored_volume(output_key: &str) -> Option<&str> {
    output_key.strip_prefix("backup of ")
}
