//! Reads what replicas and agents of earlier releases, and released types that cannot grow, have only as text.

use palisade_contract::released_text::{CERTIFICATE_IS_ORDERED, is_routine, unmounted_volume};

use super::plan_warnings::Meaning;
use crate::output::{Exit, Failure};

/// The meaning of a plan's warning. A replica before 0.7.0 sends no `warningCodes`.
pub(super) fn warning_meaning(text: &str) -> Meaning {
    match unmounted_volume(text) {
        Some(volume) => Meaning::UnmountsVolume { volume: volume.to_owned() },
        None if is_routine(text) => Meaning::Routine,
        None => Meaning::Other,
    }
}

/// Whether a route's problem is only that it waits for a certificate. A replica before 0.7.0 has no `awaitsCertificate`.
pub(super) fn awaits_certificate(problem: &str) -> bool {
    problem == CERTIFICATE_IS_ORDERED
}

/// Whether a refusal comes from a replica before 0.6.0, which does not know the `backups` of a rollback.
pub(super) fn refuses_backups_field(detail: &str) -> bool {
    detail.contains("/backups")
}

/// The refusal of an app whose data is with Docker Compose. A replica of 0.6.0 finds that data, but leaves the decision to
/// the CLI.
pub(super) fn refuse_for_compose(app: &str, may_take_over: bool) -> Failure {
    let detail = format!("app {app} would start without the data of that project");
    Failure::new(Exit::Conflict, detail).hint(if may_take_over {
        "`up --take-over` copies the data, and stops the project; `up --start-empty` leaves the project alone"
    } else {
        "ask a cluster admin to run `palisade up --take-over`, or pass --start-empty"
    })
}

/// An instance's message without the remark that its node cannot enforce limits. Its status has only the first code.
pub(super) fn without_unenforced_limits(message: &str) -> String {
    let parts = message.split("; ").filter(|part| !part.starts_with("this node cannot enforce"));
    Vec::from_iter(parts).join("; ")
}

/// What an agent's line in a log has after its opening bracket, if a `pre_stop` hook has failed.
pub(super) const STOP_HOOK: &str = "the preStop hook";

/// The failure of a `pre_stop` hook, if this line of a log reports one.
pub(super) fn stop_hook_failure(line: &str) -> Option<String> {
    let (_, rest) = line.split_once(&format!("[{STOP_HOOK}"))?;
    Some(format!("{STOP_HOOK}{}", rest.trim_end_matches(']')))
}

/// Whether a note of the Compose converter says that a directory goes to this volume. A `Finding` has no code.
pub(super) fn is_about_directory_volume(note: &str, volume: &str) -> bool {
    note.contains(&format!(" volume {volume},"))
}

/// Whether the step that takes a snapshot has continued without one. Stored jobs say so only in its message.
pub(super) fn is_skipped(message: &str) -> bool {
    message == "skipped"
}
