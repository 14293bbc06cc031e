//! The methods that clients call with their types.

use palisade_contract::{Endpoint, Page, Verb};

pub use crate::{
    methods::{CancelJob, ListJobs, ListSteps, OneJob},
    process::waiting::QueueRecord,
    responses::{JobRecord, JobState, StepCounts, StepRecord},
    sweep::copies::Selection,
    sweep::{FailingNode, FailureReason, SweepRecord},
};

/// Lists unfinished and recently finished jobs.
pub static LIST_JOBS: Endpoint<ListJobs, Page<JobRecord>> =
    Endpoint::new("jobs.list", Verb::Get, "/jobs");

/// Gets a job.
pub static GET_JOB: Endpoint<OneJob, JobRecord> =
    Endpoint::new("jobs.get", Verb::Get, "/jobs/{job}");

/// Lists the steps of a job.
pub static LIST_STEPS: Endpoint<ListSteps, Page<StepRecord>> =
    Endpoint::new("jobs.steps", Verb::Get, "/jobs/{job}/steps");

/// Cancels a job.
pub static CANCEL_JOB: Endpoint<CancelJob, JobRecord> =
    Endpoint::new("jobs.cancel", Verb::Post, "/jobs/{job}/cancel");
