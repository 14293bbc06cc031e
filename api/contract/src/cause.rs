//! Why work is started. A job records the cause of the [context](crate::Context::caused_by) that submits it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What started a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "JobSource")]
#[non_exhaustive]
pub enum Source {
    /// A call of the API.
    User,
    /// A schedule that was due.
    Schedule,
    /// A step of another job.
    Job,
    /// The control plane, to reach the wanted state.
    Controller,
}

/// What started some work, why, and under which approval.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cause {
    /// What started it.
    pub source: Source,
    /// Why, for people. It may be empty.
    pub reason: String,
    /// The ID of the approval that allowed it.
    pub approval: Option<String>,
}

impl Cause {
    /// A cause without an approval.
    #[must_use]
    pub fn new(source: Source, reason: impl Into<String>) -> Self {
        Self { source, reason: reason.into(), approval: None }
    }

    /// A decision of the control plane.
    #[must_use]
    pub fn controller(reason: impl Into<String>) -> Self {
        Self::new(Source::Controller, reason)
    }
}
