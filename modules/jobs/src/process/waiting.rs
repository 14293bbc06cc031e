//! Tasks without a node: for how long they wait, why, and where they are in the queue.

use std::{cell::OnceCell, collections::BTreeMap};

use palisade_capacity::service::{Pools, Standing};
use palisade_contract::{
    Context, Finding, InstanceId, Result, Severity, released_text::step_line, risks, time::rfc3339,
};
use palisade_state::{Versioned, View};
use palisade_tenancy::Headroom;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    PLACE_KIND, PLACING, PROCESSES, Phase, Process, at_quota_key, entries, get, nodes, quota,
};
use crate::{
    JobRecord, StepRecord,
    records::{self, PAGE_STEPS},
};

/// The time that a step or a job has spent waiting, in wall-clock milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Wait {
    /// When the current wait began.
    pub since_ms: Option<u64>,
    /// The length of the waits that have ended.
    pub total_ms: u64,
}

impl Wait {
    /// Begins, continues or ends the current wait.
    pub fn set(&mut self, is_waiting: bool, wall_ms: u64) {
        if is_waiting {
            self.since_ms.get_or_insert(wall_ms);
        } else if let Some(since_ms) = self.since_ms.take() {
            self.total_ms += wall_ms.saturating_sub(since_ms);
        }
    }

    /// What the API shows while so many tasks wait.
    pub fn record(self, waiting: u32) -> Option<QueueRecord> {
        (waiting > 0 || self != Self::default()).then(|| QueueRecord {
            waiting,
            since: self.since_ms.map(rfc3339),
            waited_ms: self.total_ms,
            ..QueueRecord::default()
        })
    }
}

/// How the tasks of a job or a step wait for a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "JobQueue")]
pub struct QueueRecord {
    /// How many tasks wait now. `state` counts them as running.
    pub waiting: u32,
    /// Since when it has done nothing but wait. Null unless it does so now.
    pub since: Option<String>,
    /// The length of its earlier waits. Its duration is the time from `startedAt` to `since` or `finishedAt`, less this.
    pub waited_ms: u64,
    /// Why its oldest waiting task has no node. Null if none waits, or if the placer has not tried it yet.
    pub reason: Option<String>,
    /// The rule that holds that task back: `quota`, or a rule of the pool's queue. Null if there is none.
    pub rule: Option<String>,
    /// That task's place in its pool's queue, from 1. Null if it fits no node, or waits for a quota or a volume.
    pub position: Option<u64>,
}

/// Explains the waits in one response. It asks the placer at most once, because that walks the queue.
pub(crate) struct Explainer<'a> {
    cx: &'a Context,
    view: &'a View,
    /// The job whose tasks are explained. Without one, it is the oldest task of each job.
    job: Option<String>,
    standings: OnceCell<BTreeMap<InstanceId, Standing>>,
}

impl<'a> Explainer<'a> {
    pub fn new(cx: &'a Context, view: &'a View, job: Option<String>) -> Self {
        Self { cx, view, job, standings: OnceCell::new() }
    }

    pub fn job(&self, mut job: JobRecord) -> Result<JobRecord> {
        let Some(queue) = job.queue.as_mut().filter(|queue| queue.waiting > 0) else {
            return Ok(job);
        };
        let tasks = |key: &str| PROCESSES.by_index_behind(self.view, PLACING, key, "");
        let mut tasks = tasks(&job.id).chain(tasks(&at_quota_key(&job.id)));
        let Some((_, Versioned { value: task, .. })) = tasks.next().transpose()? else {
            return Ok(job);
        };
        if let Some(message) = self.explain(&task, queue)?.filter(|_| queue.since.is_some()) {
            let page = records::page(self.view, &job.id, task.step.step / PAGE_STEPS)?;
            let step = page.get((task.step.step % PAGE_STEPS) as usize);
            job.message = step_line(step.map_or("", |step| &step.id), &message);
        }
        Ok(job)
    }

    pub fn step(&self, mut step: StepRecord, at: u32) -> Result<StepRecord> {
        let (Some(job), Some(queue)) = (&self.job, &mut step.queue) else { return Ok(step) };
        if queue.waiting == 0 {
            return Ok(step);
        }
        let last = records::step_row(self.view, job, at)?.processes.pop();
        let last = last.map(|id| get(self.view, &id)).transpose()?.flatten();
        match last.filter(|task| task.phase == Phase::Placing) {
            Some(task) => step.message = self.explain(&task, queue)?.unwrap_or(step.message),
            None => queue.reason = Some(step.message.clone()),
        }
        Ok(step)
    }

    /// Fills in why a task waits, and returns that as a message.
    pub fn explain(&self, task: &Process, queue: &mut QueueRecord) -> Result<Option<String>> {
        if task.is_at_quota() {
            let reason = match Headroom::now(self.view, &task.tenant)?.check(&task.amounts()) {
                Err(refusal) => refusal.detail,
                Ok(()) => format!("other tasks come first at the quota of tenant {}", task.tenant),
            };
            let message = format!("waiting, because {reason}");
            queue.rule = Some("quota".to_owned());
            queue.reason = Some(reason);
            return Ok(Some(message));
        }
        queue.reason = nodes::why_unplaced(self.cx, self.view, task)?;
        let Some(reason) = &queue.reason else { return Ok(None) };
        let Some(standing) = self.standings()?.get(&task.spec.id) else {
            return Ok(Some(reason.clone()));
        };
        queue.rule = standing.rule.map(|rule| rule.name().to_owned());
        queue.position = Some(standing.position).filter(|_| !standing.never_fits);
        Ok(Some(format!("{reason}; {standing}")))
    }

    fn standings(&self) -> Result<&BTreeMap<InstanceId, Standing>> {
        if let Some(known) = self.standings.get() {
            return Ok(known);
        }
        let job = self.job.as_deref().unwrap_or_default();
        let mut tasks = entries(self.view, PLACING, job);
        if self.job.is_none() {
            tasks.dedup_by_key(|(job, _)| *job);
        }
        let ids = Vec::from_iter(tasks.into_iter().filter_map(|(_, id)| InstanceId::parse(id)));
        let found = self.cx.service::<dyn Pools>()?.standings(self.cx, self.view, &ids)?;
        Ok(self.standings.get_or_init(|| found))
    }
}

/// The jobs with a task that the end of other tasks cannot help, because it fits no node, or because workloads fill its
/// tenant's quota. Each has the wall-clock milliseconds since which it waits.
///
/// # Errors
/// A record cannot be read.
pub fn stuck_jobs(cx: &Context, view: &View) -> Result<BTreeMap<String, u64>> {
    let mut jobs = BTreeMap::new();
    for pending in cx.service::<dyn Pools>()?.never_fitting(cx, view)? {
        if pending.demand.wake.0 == PLACE_KIND {
            let since_ms = jobs.entry(pending.demand.group).or_insert(pending.since_ms);
            *since_ms = pending.since_ms.min(*since_ms);
        }
    }
    for task in quota::first_of_each_job(view, "")? {
        let wait = records::step_row(view, &task.step.job, task.step.step)?.wait;
        if let Some(since_ms) = wait.since_ms
            && !quota::can_fit(view, &task)?
        {
            jobs.entry(task.step.job).or_insert(since_ms);
        }
    }
    Ok(jobs)
}

pub(crate) fn finding(cx: &Context, view: &View) -> Result<Option<Finding>> {
    let jobs = Vec::from_iter(stuck_jobs(cx, view)?.into_keys());
    Ok((!jobs.is_empty()).then(|| Finding {
        check: "jobs.tasks-pending".to_owned(),
        severity: Severity::Warning,
        message: format!(
            "jobs have a task that fits no node, or for which workloads leave no quota: {}",
            risks::abridged(&jobs)
        ),
        fix: "`palisade job show JOB` says why; add a node or raise the quota, or run `palisade job cancel JOB`".to_owned(),
        count: Some(jobs.len() as u64),
    }))
}
