//! A volume's stored row keeps the outcome of its last job, and its conflict, as sentences. Only this file reads them.

use palisade_instances::{upkeep::Upkeep, volumes::VolumeRow};
use palisade_jobs::{JobRecord, JobState};

/// How a job ended without success.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Failed,
    Cancelled,
}

/// [`Upkeep::failure`] after a job has ended.
pub(crate) fn failure_text(job: &JobRecord) -> String {
    match job.state.known() {
        Some(JobState::Failed) => format!("{} failed: {}", job.template, job.error),
        Some(JobState::Cancelled) => format!("{} was cancelled", job.template),
        _ => String::new(),
    }
}

/// [`Upkeep::failure`] after a backup whose manifest could not be written.
pub(crate) fn manifest_failure(why: &str) -> String {
    format!("backup failed: its app's manifest was not saved: {why}")
}

/// How the last job ended, if it was a backup that did not succeed.
pub(crate) fn unsuccessful_backup(upkeep: &Upkeep) -> Option<Ending> {
    let rest = upkeep.failure.strip_prefix("backup")?;
    Some(if rest.starts_with(" failed") { Ending::Failed } else { Ending::Cancelled })
}

/// The choices in [`VolumeRow::advice`], which follow the description of the conflict.
pub(crate) fn conflict_fix(volume: &VolumeRow) -> &str {
    volume.advice().and_then(|advice| advice.split_once("; ")).map_or("", |(_, fix)| fix)
}
