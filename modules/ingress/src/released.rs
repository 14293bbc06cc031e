//! Reads what replicas of earlier releases report only as text.

/// The problem of a node that is starting. Clients before 0.7.0 look for these words, so they must not change.
pub const STARTING: &str = "it has not applied the settings yet";

/// Whether a node's problems say only that it is starting. A replica before 0.7.0 has no `starting` field.
pub fn is_starting(problems: &str) -> bool {
    problems == STARTING
}
