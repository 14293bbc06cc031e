//! Facts that released types and older replicas carry only as text.
//!
//! Each writer stands beside its parser, and no other file looks into these texts. Other releases read and write the same
//! words, so they must not change.

use crate::ports::Misfit;

const PREEMPTING: &str = "preempting instances of lower priority";
const PLUGIN_IS_FULL: &str = "has too little capacity";
const MORE_NODES: &str = " more nodes: ";

/// What the reason of a [`Misfit`] means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MisfitKind {
    /// The placer is freeing capacity. See [`preempting`].
    Preempting,
    /// A resource plugin lacks capacity. See [`plugin_is_full`].
    PluginIsFull,
    /// It names a field of the spec's `placement`, which rules the node out.
    Placement,
    /// It stands for this many nodes. See [`more_nodes`].
    MoreNodes(usize),
    /// Anything else.
    Other,
}

impl Misfit {
    /// What its reason means.
    #[must_use]
    pub fn kind(&self) -> MisfitKind {
        let reason = self.reason.as_str();
        let summary = reason.strip_prefix("and ").and_then(|rest| rest.split_once(MORE_NODES));
        if let Some(count) = summary.and_then(|(count, _)| count.parse().ok()) {
            MisfitKind::MoreNodes(count)
        } else if reason == PREEMPTING {
            MisfitKind::Preempting
        } else if reason.contains(PLUGIN_IS_FULL) {
            MisfitKind::PluginIsFull
        } else if reason.contains("placement.") {
            MisfitKind::Placement
        } else {
            MisfitKind::Other
        }
    }
}

/// The reason for [`MisfitKind::Preempting`].
#[must_use]
pub fn preempting() -> String {
    PREEMPTING.to_owned()
}

/// The reason for [`MisfitKind::PluginIsFull`].
#[must_use]
pub fn plugin_is_full(plugin: &str) -> String {
    format!("plugin {plugin} {PLUGIN_IS_FULL}")
}

/// The reason for [`MisfitKind::MoreNodes`].
#[must_use]
pub fn more_nodes(count: usize, reasons: &str) -> String {
    format!("and {count}{MORE_NODES}{reasons}")
}

const DISCARDS_FILES: &str = "the update discards any files written by";
const PLUGIN_NOT_ASKED: &str = "the plan does not ask resource plugin";

/// A plan's routine warning that these instances lose their files.
#[must_use]
pub fn discards_files(instances: &str) -> String {
    format!("{DISCARDS_FILES} {instances}; only files in a volume (task.mounts) are kept")
}

/// A plan's routine warning that it has left out a resource plugin.
#[must_use]
pub fn plugin_not_asked(plugin: &str) -> String {
    format!("{PLUGIN_NOT_ASKED} {plugin}; `palisade pool fit` does")
}

/// Whether a plan's warning applies to most changes, so that only `diff` shows it.
#[must_use]
pub fn is_routine(warning: &str) -> bool {
    warning.starts_with(DISCARDS_FILES) || warning.starts_with(PLUGIN_NOT_ASKED)
}

const UNMOUNTS_VOLUME: &str = "the new instances do not mount volume";

/// A plan's warning that a volume is no longer mounted.
#[must_use]
pub fn unmounts_volume(volume: &str) -> String {
    format!("{UNMOUNTS_VOLUME} {volume}; its data is kept until `palisade volume rm`")
}

/// The volume that an [`unmounts_volume`] is about.
#[must_use]
pub fn unmounted_volume(warning: &str) -> Option<&str> {
    Some(warning.strip_prefix(UNMOUNTS_VOLUME)?.split_once(';')?.0.trim_start())
}

/// Whether a warning of a removal's plan says that data stays behind in an image's `VOLUME`. A replica before 0.7.0 sends
/// no `warningCodes`.
pub(crate) fn leaves_image_data(warning: &str) -> bool {
    warning.contains(palisade_node_config::instance::IMAGE_VOLUME_TEXT)
}

/// The method in the `reason` of a stored `workload.applied` event, and the version that it has restored, if any.
pub(crate) fn applied_reason(reason: &str) -> (&str, &str) {
    match reason {
        "tenant deleted" => ("tenantDeleted", ""),
        _ => reason.split_once(" to ").unwrap_or((reason, "")),
    }
}

/// The resource of an audit record, without the tenant that may follow it.
pub(crate) fn without_tenant(resource: &str) -> &str {
    resource.split_once(" of tenant ").map_or(resource, |(alone, _)| alone)
}

/// The message or the error of a job.
#[must_use]
pub fn step_line(step: &str, message: &str) -> String {
    format!("{step}: {message}")
}

/// The step and the message in a [`step_line`].
#[must_use]
pub fn split_step_line(line: &str) -> Option<(&str, &str)> {
    line.split_once(": ")
}

/// The reason of a rollout that a job has halted. `error` is a [`step_line`].
#[must_use]
pub fn job_failure(error: &str, job: &str) -> String {
    format!("{error} (job {job})")
}

/// The job in a [`job_failure`], if it failed in a pull or a build.
#[must_use]
pub fn failed_build(reason: &str) -> Option<&str> {
    let (error, job) = reason.strip_suffix(')')?.rsplit_once(" (job ")?;
    let (_instance, step) = split_step_line(error)?.0.rsplit_once('.')?;
    matches!(step, "prepare" | "create").then_some(job)
}

/// The code at the end of a failed task's message. A replica before 0.5.0 has no `failureCode` in the step's output.
#[must_use]
pub fn failure_code(message: &str) -> Option<&str> {
    Some(message.strip_suffix(')')?.rsplit_once('(')?.1)
}

/// Whether a problem of a call's input is that an older replica does not know this field.
#[must_use]
pub fn is_unknown_field(problem: &str, field: &str) -> bool {
    problem.starts_with(&format!("unknown field {field:?}"))
}

/// The whole problem of a route that only waits for its certificate.
pub const CERTIFICATE_IS_ORDERED: &str = "its certificate is being ordered";

const UNCONFIRMED: &str = " is not yet confirmed by every ingress node";

/// The problem of a route whose routers may still accept the earlier passwords of a secret.
#[must_use]
pub fn secret_is_unconfirmed(secret: &str) -> String {
    format!("the secret {secret}{UNCONFIRMED}")
}

/// The secret in [`secret_is_unconfirmed`]. A replica before 0.5.0 has no `unconfirmedSecret` in a route's status.
#[must_use]
pub fn unconfirmed_secret(problem: &str) -> Option<&str> {
    Some(problem.split_once(UNCONFIRMED)?.0.rsplit_once(' ')?.1)
}

/// Whether a warning in a replica's status says that it cannot commit. The `raft` crate writes it, and cannot use this one.
#[must_use]
pub fn blocks_writes(warning: &str) -> bool {
    warning.starts_with("writes are blocked")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_parser_reads_what_its_writer_wrote() {
        let kind = |reason: String| Misfit { node: "*".to_owned(), reason }.kind();
        assert_eq!(kind(preempting()), MisfitKind::Preempting);
        assert_eq!(kind(plugin_is_full("gpu")), MisfitKind::PluginIsFull);
        assert_eq!(kind(more_nodes(7, "7 × cordoned")), MisfitKind::MoreNodes(7));
        assert_eq!(kind("cordoned".to_owned()), MisfitKind::Other);

        assert!(is_routine(&discards_files("web-1")) && is_routine(&plugin_not_asked("gpu")));
        assert_eq!(unconfirmed_secret(&secret_is_unconfirmed("users")), Some("users"));
        assert_eq!(failure_code("no `x` (y) (COMMAND_NOT_FOUND)"), Some("COMMAND_NOT_FOUND"));
    }

    #[test]
    fn only_a_pull_or_a_build_is_a_failed_build() {
        let reason = |step: &str| job_failure(&step_line(step, "exited (EXIT_CODE)"), "jb_1");
        assert_eq!(failed_build(&reason("web-1.prepare")), Some("jb_1"));
        assert_eq!(failed_build(&reason("web-1.swap")), None);
    }
}
