//! The runs of a schedule: how they may overlap, and how they ended.

use palisade_contract::{
    Code, Context, Error, Finding, MethodContext, Open, Resource, Result, Severity,
    cause::{Cause, Source},
    time::rfc3339,
};
use palisade_jobs::{JobRecord, JobRequest, JobState, Jobs, SCHEDULE_PREFIX, Series};
use palisade_metrics::Samples;
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Overlap, SCHEDULES, ScheduleRow};
use crate::Pipeline;

/// The most unfinished runs that a schedule lists.
const UNFINISHED_MAX: usize = 10;
/// The most schedules that a finding names.
const NAMES_MAX: usize = 10;

/// One run of a schedule.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ScheduleRun")]
pub struct RunRecord {
    /// The ID of its job.
    pub job: String,
    /// The state of its job.
    pub state: Open<JobState>,
    /// Since when it has done nothing but wait for a node. Absent unless it does so now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting_since: Option<String>,
    /// Whether a user started it, and not a due time.
    pub manual: bool,
    /// When it was submitted.
    pub created_at: String,
    /// When it ended. Null until then.
    pub finished_at: Option<String>,
    /// The first failure of a step. Absent if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub error: String,
}

impl RunRecord {
    /// See [`JobRecord::shown_state`].
    #[must_use]
    pub fn shown_state(&self) -> &'static str {
        let continues = self.state == JobState::Failed && self.finished_at.is_none();
        JobState::shown(self.state, continues, self.waiting_since.is_some())
    }
}

impl From<JobRecord> for RunRecord {
    fn from(job: JobRecord) -> Self {
        Self {
            job: job.id,
            state: job.state,
            waiting_since: job.queue.and_then(|queue| queue.since),
            manual: job.template != "schedule",
            created_at: job.created_at,
            finished_at: job.finished_at,
            error: job.error,
        }
    }
}

pub(super) fn series(tenant: &str, name: &str) -> Series {
    Series::new(tenant, &series_name(name))
}

fn series_name(schedule: &str) -> String {
    format!("{SCHEDULE_PREFIX}{schedule}")
}

impl ScheduleRow {
    fn series(&self) -> Series {
        series(&self.pipeline.tenant, &self.pipeline.name)
    }

    fn overlap(&self) -> Overlap {
        self.pipeline.schedule.as_ref().map(|spec| spec.overlap).unwrap_or_default()
    }

    /// The ids of its oldest unfinished runs. A job that an earlier release submitted is known only as `last_job`.
    fn unfinished(&self, jobs: &Jobs, view: &View, limit: usize) -> Result<Vec<String>> {
        let mut ids = self.series().unfinished(view, limit)?;
        if let Some(last) = &self.last_job
            && !ids.contains(last)
            && jobs.is_open(view, last)?
        {
            ids.push(last.clone());
        }
        Ok(ids)
    }

    /// The run that ended last.
    pub(super) fn last_result(&self, jobs: &Jobs, view: &View) -> Result<Option<RunRecord>> {
        let finished = self.series().finished(view)?;
        let Some(id) = finished.first().or(self.last_job.as_ref()) else { return Ok(None) };
        Ok(jobs.get(view, id)?.filter(JobRecord::is_finished).map(RunRecord::from))
    }

    /// Whether its last run did not succeed, or nothing has succeeded since a due time that was skipped or that an earlier
    /// run has outlasted.
    fn is_failing(&self, jobs: &Jobs, view: &View, success_ms: Option<u64>) -> Result<bool> {
        if self.last_result(jobs, view)?.is_some_and(|run| run.state != JobState::Done) {
            return Ok(true);
        }
        let Some(due_ms) = self.last_due_ms.filter(|due_ms| success_ms < Some(*due_ms)) else {
            return Ok(false);
        };
        let oldest = match self.unfinished(jobs, view, 1)?.first() {
            Some(id) => jobs.get(view, id)?,
            None => None,
        };
        Ok(!self.message.is_empty() || oldest.is_some_and(|job| job.created_at < rfc3339(due_ms)))
    }

    /// Its unfinished and its latest finished runs, newest first.
    pub(super) fn recent_runs(&self, jobs: &Jobs, view: &View) -> Result<Vec<RunRecord>> {
        let mut ids = self.series().unfinished(view, UNFINISHED_MAX)?;
        ids.extend(self.series().finished(view)?);
        ids.extend(self.last_job.clone().filter(|last| !ids.contains(last)));
        let mut runs = Vec::new();
        for id in &ids {
            runs.extend(jobs.get(view, id)?.map(RunRecord::from));
        }
        runs.sort_by(|a, b| (&b.created_at, &b.job).cmp(&(&a.created_at, &a.job)));
        Ok(runs)
    }

    /// The lease under which its runs wait for each other, if they do.
    pub(super) fn lease(&self) -> Option<String> {
        matches!(self.overlap(), Overlap::Queue | Overlap::Replace)
            .then(|| format!("schedule/{}/{}", self.pipeline.tenant, self.pipeline.name))
    }

    /// `CRON-2`: submits a run, as `overlap` allows. It fails with `INVALID_STATE` if the run cannot start now. The caller
    /// stores the row, so two runs that are submitted at once conflict.
    pub(super) fn submit(
        &mut self,
        cx: &Context,
        tx: &mut Tx,
        mut request: JobRequest,
    ) -> Result<JobRecord> {
        let jobs = cx.service::<Jobs>()?;
        match self.overlap() {
            Overlap::Skip => {
                if let Some(id) = self.unfinished(&jobs, tx.view(), 1)?.first() {
                    let detail = format!(
                        "job {id} has not ended, and schedule {} has `overlap: skip`",
                        self.pipeline.name
                    );
                    return Err(Error::new(Code::InvalidState, detail).hint(format!(
                        "wait with `palisade job watch {id}`, or run `palisade job cancel {id}`"
                    )));
                }
            }
            Overlap::Replace => {
                for id in self.unfinished(&jobs, tx.view(), usize::MAX)? {
                    jobs.cancel(tx, &id, "the next run of its schedule")?;
                }
            }
            Overlap::Allow | Overlap::Queue => {}
        }
        request.series = series_name(&self.pipeline.name);
        let job = jobs.submit(cx, tx, request)?;
        self.last_job = Some(job.id.clone());
        Ok(job)
    }
}

/// Submits a pipeline for the caller. If a schedule has its name, it is a run of that schedule. `plan` builds the job
/// from the lease that it needs.
pub(crate) fn submit_manual(
    cx: &MethodContext,
    tx: &mut Tx,
    pipeline: &Pipeline,
    plan: impl FnOnce(Option<&str>) -> Result<JobRequest>,
) -> Result<JobRecord> {
    pipeline.admit(&cx.context, tx)?;
    pipeline.check_quota(tx.view())?;
    let (jobs, key) = (cx.context.service::<Jobs>()?, pipeline.key());
    let row = tx.get(&SCHEDULES, &key)?.filter(|row| row.pipeline.app() == pipeline.app());
    let mut request = plan(row.as_ref().and_then(ScheduleRow::lease).as_deref())?;
    request.created_by.clone_from(&cx.principal.name);

    let mut cause = cx.context.cause().cloned().unwrap_or_else(|| Cause::new(Source::User, ""));
    if !pipeline.reason.is_empty() {
        cause.reason.clone_from(&pipeline.reason);
    }
    let caused = cx.context.caused_by(cause);
    let Some(mut row) = row else { return jobs.submit(&caused, tx, request) };
    if row.overlap() == Overlap::Replace {
        let access = cx.context.ports.access.get()?;
        for id in row.unfinished(&jobs, tx.view(), usize::MAX)? {
            let replaced = Resource::of_tenant("job", &id, &pipeline.tenant);
            access.authorize(tx.view(), &cx.principal, "compute:jobs:cancel", &replaced)?;
        }
    }
    let job = row.submit(&caused, tx, request)?;
    tx.put(&SCHEDULES, &key, &row)?;
    Ok(job)
}

/// The metrics of schedules.
pub(crate) fn collect(jobs: &Jobs, view: &View, samples: &mut Samples) -> Result<()> {
    let mut all = Vec::new();
    for (_, row) in SCHEDULES.all(view)? {
        let row = row.value;
        let success_ms = row.series().last_success_ms(view)?;
        let is_failing = row.paused.is_none() && row.is_failing(jobs, view, success_ms)?;
        all.push((row.pipeline, success_ms.unwrap_or(0), is_failing));
    }
    let successes = samples.gauge(
        "palisade_schedule_last_success_timestamp_seconds",
        "When a run of the schedule last succeeded, in Unix seconds, or 0.",
    );
    for (pipeline, success_ms, _) in &all {
        successes.add(&labels(pipeline), *success_ms as f64 / 1000.0);
    }
    let failing = samples.gauge(
        "palisade_schedule_failing",
        "1 if the schedule's latest run did not succeed, was skipped or outlasts the next due time.",
    );
    for (pipeline, _, is_failing) in &all {
        failing.add(&labels(pipeline), f64::from(*is_failing));
    }
    Ok(())
}

fn labels(pipeline: &Pipeline) -> [(&'static str, &str); 2] {
    [("tenant", &pipeline.tenant), ("schedule", &pipeline.name)]
}

/// Warns of the schedules whose last run failed, unless they are paused.
pub(crate) fn findings(jobs: &Jobs, view: &View) -> Result<Vec<Finding>> {
    let mut failing = Vec::new();
    for (key, row) in SCHEDULES.all(view)? {
        let last = row.value.last_result(jobs, view)?.filter(|_| row.value.paused.is_none());
        if let Some(run) = last.filter(|run| run.state == JobState::Failed) {
            failing.push(format!("{} (job {})", key.trim_start_matches('/'), run.job));
        }
    }
    let names = failing[..failing.len().min(NAMES_MAX)].join(", ");
    Ok(Vec::from_iter((!failing.is_empty()).then(|| {
        Finding {
        check: "schedules.failing".to_owned(),
        severity: Severity::Warning,
        message: format!("schedules whose last run failed: {names}"),
        fix: "read `palisade job logs JOB`, then run `palisade job rerun JOB` or pause the schedule"
            .to_owned(),
        count: Some(failing.len() as u64),
    }
    })))
}
