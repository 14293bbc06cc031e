//! Reads what logs and stored jobs have only as text.

/// What an agent's line in a log has after its opening bracket, if a `pre_stop` hook has failed.
pub(super) const STOP_HOOK: &str = "the preStop hook";

/// The failure of a `pre_stop` hook, if this line of a log reports one.
pub(super) fn stop_hook_failure(line: &str) -> Option<String> {
    let (_, rest) = line.split_once(&format!("[{STOP_HOOK}"))?;
    Some(format!("{STOP_HOOK}{}", rest.trim_end_matches(']')))
}

/// Whether the step that takes a snapshot has continued without one. Stored jobs say so only in its message.
pub(super) fn is_skipped(message: &str) -> bool {
    message == "skipped"
}
