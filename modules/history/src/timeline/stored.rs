//! Reads what stored events have only as text.

/// Whether an agent's message about a healthy instance begins with how its previous run ended.
pub(super) fn repeats_last_exit(message: &str) -> bool {
    message.starts_with("last exit: ")
}
