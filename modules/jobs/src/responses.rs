//! Jobs and steps as the API shows them.

use std::collections::BTreeMap;

use palisade_contract::{InstanceId, Open, Result, cause::Source, time::rfc3339};
use palisade_scheduler::dag::{self, Leasing, State};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    listing::JOIN_KIND,
    outputs,
    process::{self, Phase, Process, waiting::QueueRecord},
    records::{self, CANCELS, JobRow, RESOURCES},
    sweep::{SweepRecord, SweepRow},
};

/// The state of a job or of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum JobState {
    /// It waits for a dependency, a lease or a slot.
    Queued,
    /// It is running.
    Running,
    /// It succeeded.
    Done,
    /// It failed. Other steps of a failed job may still be running.
    Failed,
    /// It was cancelled, or a dependency did not succeed.
    Cancelled,
}

impl JobState {
    /// What clients show. It is `running` for as long as there is work left, and `waiting` while that only waits for a node.
    #[must_use]
    pub fn shown(state: Open<Self>, has_work_left: bool, is_waiting: bool) -> &'static str {
        let state = match state {
            Open::Known(state) => state,
            Open::Unknown(text) => return text,
        };
        match if has_work_left { Self::Running } else { state } {
            Self::Running if is_waiting => "waiting",
            Self::Running => "running",
            Self::Queued => "queued",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

fn is_waiting(queue: Option<&QueueRecord>) -> bool {
    queue.is_some_and(|queue| queue.since.is_some())
}

impl From<State> for JobState {
    fn from(state: State) -> Self {
        match state {
            State::Queued => Self::Queued,
            State::Running => Self::Running,
            State::Done => Self::Done,
            State::Failed => Self::Failed,
            State::Cancelled => Self::Cancelled,
        }
    }
}

/// How many steps of a job are in each state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "JobStepCounts")]
pub struct StepCounts {
    /// All steps.
    pub total: u32,
    /// Steps that have not started.
    pub queued: u32,
    /// Running steps.
    pub running: u32,
    /// Steps that succeeded.
    pub done: u32,
    /// Steps that failed.
    pub failed: u32,
    /// Cancelled steps.
    pub cancelled: u32,
}

/// A job: an operation that runs as a DAG of steps.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct JobRecord {
    /// The unique ID.
    pub id: String,
    /// The owning tenant. Empty for cluster-scoped resources.
    pub tenant: String,
    /// The kind of operation, such as `restart`, `drain` or `pipeline`.
    pub template: String,
    /// What it works on.
    pub subject: String,
    /// The roll-up of its steps: failed if any failed, else running, queued, cancelled or done.
    pub state: Open<JobState>,
    /// Its steps by state, with their copies.
    pub steps: StepCounts,
    /// Its steps that have `count` or `forEach`, unless each copy has its own volumes. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sweeps: Vec<SweepRecord>,
    /// How its tasks wait for a node. Absent if none has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<QueueRecord>,
    /// What it is doing or waiting for, or the last thing that it did.
    pub message: String,
    /// The first failure of a step. Empty if there is none.
    pub error: String,
    /// The ID of the job that fanned it out.
    pub parent: Option<String>,
    /// The ID of the rerun that has continued it. Absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rerun: Option<String>,
    /// Who submitted it. Empty if the control plane did.
    pub created_by: String,
    /// The name of the API token that submitted it, while that exists. Only `jobs.get` and `jobs.list` have it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_name: Option<String>,
    /// What started it. Unknown for a job from before release 0.5.0.
    pub source: Option<Open<Source>>,
    /// Why it was started. For a user's job, this is the reason given with it or with its request for approval, or empty.
    pub reason: String,
    /// The ID of the latest approval that it has asked for, or else of the one that started it.
    pub approval: Option<String>,
    /// Who cancelled it.
    pub cancelled_by: Option<String>,
    /// When it was submitted.
    pub created_at: String,
    /// When its first step started.
    pub started_at: Option<String>,
    /// When its last step finished. Until then the job has not ended, whatever its state.
    pub finished_at: Option<String>,
    /// The revision of the record. It is 0 in the response to a call that changes the record; use
    /// the revision of the response instead.
    pub revision: u64,
}

impl JobRecord {
    /// Whether all its steps have finished.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.finished_at.is_some()
    }

    /// Whether it runs a pipeline.
    #[must_use]
    pub fn is_pipeline(&self) -> bool {
        matches!(self.template.as_str(), "pipeline" | "schedule")
    }

    /// The state that clients show. `state` is failed from the first failed step, although a pipeline continues.
    #[must_use]
    pub fn shown_state(&self) -> &'static str {
        let continues = self.state == JobState::Failed && self.is_pipeline() && !self.is_finished();
        JobState::shown(self.state, continues, is_waiting(self.queue.as_ref()))
    }
}

/// A step of a job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "JobStepRecord")]
pub struct StepRecord {
    /// Its position in the job, in five digits. A job with more positions has more digits.
    pub id: String,
    /// Its name, unique within the job.
    pub name: String,
    /// What runs it, such as `instance.swap` or `batch.task`.
    pub kind: String,
    /// Its state.
    pub state: Open<JobState>,
    /// How its task waits for a node. Absent if it has not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<QueueRecord>,
    /// The names of its dependencies.
    pub after: Vec<String>,
    /// What it is doing, what it did, or why it failed.
    pub message: String,
    /// How many attempts it has made to run a process.
    pub attempts: usize,
    /// How many of those have a log to read. The latest has one once it has started or ended.
    pub logs: usize,
    /// The name of the node of its latest process.
    pub node: Option<String>,
    /// The instance of its task, while that runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceId>,
    /// Its results, such as `exitCode` or `downtimeMs`. `values` has the outputs that its tasks wrote.
    pub output: BTreeMap<String, Value>,
    /// When it started.
    pub started_at: Option<String>,
    /// When it finished.
    pub finished_at: Option<String>,
}

impl StepRecord {
    /// The state that clients show. `state` calls a sweep's own step queued until its copies have ended.
    #[must_use]
    pub fn shown_state(&self) -> &'static str {
        let has_work_left = match self.state.known() {
            Some(JobState::Queued) => self.kind == JOIN_KIND && self.started_at.is_some(),
            Some(JobState::Failed) => self.finished_at.is_none(),
            _ => false,
        };
        JobState::shown(self.state, has_work_left, is_waiting(self.queue.as_ref()))
    }
}

pub(crate) fn job(view: &View, row: &JobRow, revision: u64) -> Result<JobRecord> {
    job_with(view, row, revision, &SweepRow::of_job(view, &row.id)?)
}

impl StepCounts {
    /// Adds the copies of a sweep. Its own step is shown as waiting for them.
    fn add_copies(&mut self, copies: Self, state: State) {
        let is_open = u32::from(state == State::Running);
        self.total += copies.total;
        self.queued += copies.queued + is_open;
        self.running = self.running + copies.running - is_open;
        self.done += copies.done;
        self.failed += copies.failed;
        self.cancelled += copies.cancelled;
    }
}

pub(crate) fn job_with(
    view: &View,
    row: &JobRow,
    revision: u64,
    rows: &[SweepRow],
) -> Result<JobRecord> {
    let state = &row.state;
    let message = match &state.leasing {
        Leasing::Waiting(lease) if state.running == 0 => {
            match RESOURCES.get(view, lease)?.filter(|lease| lease.value.held > 0) {
                Some(lease) => format!("waiting for job {}", lease.value.holder),
                None => "waiting for an earlier job".to_owned(),
            }
        }
        _ if state.order > 0
            && state.running == 0
            && state.cursor == state.steps
            && !state.ended =>
        {
            "waiting for a slot".to_owned()
        }
        _ => row.message.clone(),
    };
    let dag::Job { steps: total, running, done, failed, cancelled, .. } = *state;
    let mut steps = StepCounts { total, queued: state.queued(), running, done, failed, cancelled };
    let (mut sweeps, mut waiting) = (Vec::new(), row.waiting);
    for sweep in rows {
        let (record, state) = sweep.record(view, &row.id)?;
        steps.add_copies(record.copies, state);
        if state == State::Running {
            // The job has counted the step itself if it only waits.
            waiting += sweep.runners.waiting() - u32::from(sweep.runners.are_all_waiting());
        }
        sweeps.push(record);
    }
    Ok(JobRecord {
        id: row.id.clone(),
        tenant: row.tenant.clone(),
        template: row.template.clone(),
        subject: row.subject.clone(),
        state: JobState::from(row.roll_up()).into(),
        steps,
        sweeps,
        queue: row.wait.record(waiting),
        message,
        error: row.error.clone(),
        parent: row.parent.as_ref().map(|parent| parent.job.clone()),
        rerun: row.rerun.clone(),
        created_by: row.created_by.clone(),
        token_name: None,
        source: row.source.map(Open::Known),
        reason: row.reason.clone(),
        approval: row.approval.clone(),
        cancelled_by: CANCELS.get(view, &row.id)?.map(|cancel| cancel.value.by),
        created_at: rfc3339(row.created_at_ms),
        started_at: row.started_at_ms.map(rfc3339),
        finished_at: row.finished_at_ms.map(rfc3339),
        revision,
    })
}

pub fn step(view: &View, job: &str, steps: &[dag::Step], at: u32) -> Result<StepRecord> {
    let (spec, row) = (&steps[at as usize], records::step_row(view, job, at)?);
    let last = row.processes.last().map(|id| process::get(view, id)).transpose()?.flatten();
    let is_awaited = |last: &Process| !last.has_log && last.phase != Phase::Ended;
    let message = match row.progress {
        dag::Progress { awaits_slot: true, slots: 0, .. } => "waiting for a slot".to_owned(),
        dag::Progress { doomed: true, .. } => "a dependency did not succeed".to_owned(),
        _ => row.message,
    };
    let (mut output, values) = (row.output, outputs::of_step(view, job, &spec.id)?);
    if !values.is_empty() {
        output.insert("values".to_owned(), serde_json::json!(values));
    }
    Ok(StepRecord {
        id: format!("{at:05}"),
        name: spec.id.clone(),
        kind: spec.kind.clone(),
        state: JobState::from(row.progress.state).into(),
        queue: row.wait.record(row.wait.since_ms.is_some().into()),
        after: spec.after.iter().map(|one| steps[*one as usize].id.clone()).collect(),
        message,
        attempts: row.processes.len(),
        logs: row.processes.len() - usize::from(last.as_ref().is_some_and(is_awaited)),
        instance: last
            .as_ref()
            .filter(|last| last.phase == Phase::Running)
            .map(|last| last.id().clone()),
        node: last.map(|process| process.node_name).filter(|name| !name.is_empty()),
        output,
        started_at: row.started_at_ms.map(rfc3339),
        finished_at: row.finished_at_ms.map(rfc3339),
    })
}
