//! The user of a process: which one it gets by default, and when its node must allow the one that it names.

/// The user and group id of a process that names no user. systemd, Debian and Fedora assign it to nothing, and a node that
/// is itself a container with 65,536 ids has it too. `nobody` would not do, because services of the machine run as that.
pub const DEFAULT_UID: u32 = 65_530;

/// The user that owns the keys of a replica.
pub const REPLICA_USER: &str = "palisade";

/// The label of a task that runs as a privileged user only if its node allows that.
pub const CHECKED_LABEL: &str = "palisade.checked-user";

/// In a node's stored spec, precedes the user of a task that gets [`CHECKED_LABEL`].
pub const CHECKED_PREFIX: &str = "checked:";

/// The `user` in a node's stored spec for a process that names this one, or none.
#[must_use]
pub fn of_process(named: &str) -> String {
    if named.is_empty() { DEFAULT_UID.to_string() } else { format!("{CHECKED_PREFIX}{named}") }
}

/// Whether a user is privileged on every node. Only its agent knows what another name stands for.
#[must_use]
pub fn is_privileged(named: &str) -> bool {
    named == "root" || named == REPLICA_USER || named.parse() == Ok(0_u32)
}
