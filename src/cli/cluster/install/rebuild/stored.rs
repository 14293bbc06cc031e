//! Reads what stored jobs have only as text.

/// The volume that an output of a restore's step is about, if the output describes the backup that it got. Stored jobs
/// have these keys, and `job show` prints them.
pub(super) fn restored_volume(output_key: &str) -> Option<&str> {
    output_key.strip_prefix("backup of ")
}
