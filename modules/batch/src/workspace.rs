//! The workspace: one volume for each run of a pipeline. A run is a job and its reruns.
//!
//! # Invariants
//! - `WORK-1` A workspace is deleted only when no job of its run is unfinished, and one has succeeded or all have left
//!   the history. A run whose workspace was deleted cannot be rerun.

use std::{collections::BTreeSet, time::Duration};

use futures::future::BoxFuture;
use palisade_contract::{
    Code, Context, Error, Problems, ReconcileContext, Reconciler, Result, Run, ShardBy,
};
use palisade_jobs::{JobRecord, JobState, Jobs, Step};
use palisade_node_config::volume_names;
use palisade_state::{Table, Tx, View};
use palisade_workloads::{
    spec::{MountEntry, WorkloadSpec},
    task::OneOff,
    task_volumes,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{Pipeline, pipeline::PipelineStep};

/// The reconciler. Its keys are `<tenant>/<pipeline>`.
const KIND: &str = "batch.workspaces";
/// How often it checks whether jobs have left the history.
const HISTORY_POLL_MS: u64 = 10 * 60 * 1000;
/// How soon it continues while a workspace is being deleted or moved.
const BUSY_POLL_MS: u64 = 2000;
/// The most workspaces that one transaction deletes.
const BATCH_MAX: usize = 50;
/// How many workspaces of one pipeline the trash keeps.
const TRASHED_MAX: usize = 5;

/// A run that has used its workspace. The row outlives the volume for as long as a job of the run could be rerun.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct WorkspaceRow {
    pub tenant: String,
    /// The volume's name.
    volume: String,
    /// The ids of the run's jobs.
    jobs: BTreeSet<String>,
    /// The volume was deleted. If it exists, a user has taken it out of the trash, and it stays.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_deleted: bool,
}

/// Runs by `<tenant>/<pipeline>/<first job>`.
pub(crate) const WORKSPACES: Table<String, WorkspaceRow> = Table::new("batch_workspaces", &[]);

/// The workspace of one run.
#[derive(Clone, Debug)]
pub(crate) struct Workspace {
    pipeline: String,
    first_job: String,
}

impl Workspace {
    /// That of the job with this id and data.
    pub fn of_job(id: &str, data: &Value) -> Self {
        Self {
            pipeline: data["name"].as_str().unwrap_or_default().to_owned(),
            first_job: data["firstJob"].as_str().unwrap_or(id).to_owned(),
        }
    }

    fn volume(&self) -> String {
        volume_names::workspace(&self.pipeline, &self.first_job)
    }

    /// Gives a task its mount.
    pub fn mount(&self, spec: &mut WorkloadSpec, path: &str) {
        spec.task.mounts.push(mount(self.volume(), path));
    }

    /// Creates it if this is its first task, and records the task's job as a user.
    pub fn open(&self, step: &Step<'_>, tx: &mut Tx) -> Result<()> {
        let pipeline = format!("{}/{}", step.tenant, self.pipeline);
        let key = format!("{pipeline}/{}", self.first_job);
        let mut row = match tx.get(&WORKSPACES, &key)? {
            Some(row) if row.jobs.contains(&step.reference.job) => return Ok(()),
            Some(row) => row,
            None => {
                let volume = self.volume();
                task_volumes::create_workspace(step.cx, tx, step.tenant, &volume)?;
                tx.enqueue(KIND, &pipeline)?;
                let jobs = BTreeSet::from([self.first_job.clone()]);
                WorkspaceRow { tenant: step.tenant.to_owned(), volume, jobs, is_deleted: false }
            }
        };
        row.jobs.insert(step.reference.job.clone());
        Ok(tx.put(&WORKSPACES, &key, &row)?)
    }
}

fn mount(volume: String, path: &str) -> MountEntry {
    MountEntry { volume: Some(volume), path: path.to_owned(), shared: true, ..Default::default() }
}

fn users(pipeline: &Pipeline) -> impl Iterator<Item = &PipelineStep> {
    pipeline.steps.iter().filter(|step| step.workspace.is_some())
}

/// Finds the problems of a step's `workspace`.
pub(crate) fn check(pipeline: &Pipeline, step: &PipelineStep, at: &str, problems: &mut Problems) {
    let Some((path, mut spec)) = step.workspace.as_ref().zip(step.spec("")) else { return };
    let first = users(pipeline).find_map(|first| first.spec(""));
    if let Some(first) = first.filter(|first| first.pool != spec.pool) {
        let rule = format!("must be that of step {:?}: the workspace is on one node", first.name);
        problems.add(format!("{at}/pool"), rule);
    }

    // The path follows the rules of a mount. The run, and so the volume's name, is not known yet.
    let pointer = format!("/task/mounts/{}/path", spec.task.mounts.len());
    spec.task.mounts.push(mount(volume_names::workspace("any", "run"), path));
    let mut found = Problems::default();
    OneOff::new(&spec).check("", &mut found);
    for problem in found.into_result().err().into_iter().flat_map(|error| error.problems) {
        if problem.pointer == pointer || problem.pointer == "/task/mounts" {
            problems.add(format!("{at}/workspace"), problem.message);
        }
    }
}

/// What the end of a pipeline's job must wake.
pub(crate) fn waker(pipeline: &Pipeline) -> Option<(String, String)> {
    users(pipeline).next().map(|_| (KIND.to_owned(), pipeline.key()))
}

/// `WORK-1`: keeps the workspace of a run for the new job `rerun`, or refuses that job.
pub(crate) fn continue_run(
    cx: &Context,
    tx: &mut Tx,
    pipeline: &Pipeline,
    first_job: &str,
    rerun: &str,
) -> Result<()> {
    let key = format!("{}/{first_job}", pipeline.key());
    let Some(mut row) = tx.get(&WORKSPACES, &key)? else { return Ok(()) };
    let jobs = row.kept_jobs(cx, tx.view())?;
    if let Some(JobRecord { id, .. }) = jobs.iter().find(|job| !job.is_finished()) {
        let detail = format!("job {id} is using the workspace of this run");
        return Err(Error::new(Code::InvalidState, detail).hint(format!(
            "wait with `palisade job watch {id}`, or run `palisade job cancel {id}`"
        )));
    }
    // The steps that a rerun reuses would not write their files again.
    if jobs.iter().any(has_succeeded) || !task_volumes::exists(tx, &row.tenant, &row.volume)? {
        let detail = format!("workspace {} was deleted, so its run cannot continue", row.volume);
        return Err(Error::new(Code::InvalidState, detail)
            .hint("run the pipeline from the start with `palisade job submit --now -f FILE`"));
    }

    row.jobs = jobs.into_iter().map(|job| job.id).chain([rerun.to_owned()]).collect();
    Ok(tx.put(&WORKSPACES, &key, &row)?)
}

fn has_succeeded(job: &JobRecord) -> bool {
    job.state == JobState::Done
}

impl WorkspaceRow {
    /// Those of its jobs that have not left the history.
    fn kept_jobs(&self, cx: &Context, view: &View) -> Result<Vec<JobRecord>> {
        let jobs = cx.service::<Jobs>()?;
        self.jobs.iter().filter_map(|id| jobs.get(view, id).transpose()).collect()
    }
}

/// `WORK-1`: deletes the workspaces that a pipeline's runs no longer need. Returns in how many milliseconds to check again,
/// unless the pipeline has no rows left.
fn clean(cx: &Context, tx: &mut Tx, pipeline: &str) -> Result<Option<u64>> {
    let view = tx.view().clone();
    let (tenant, name) = pipeline.split_once('/').unwrap_or_default();
    let mut is_busy = !task_volumes::trim_deleted_workspaces(cx, tx, tenant, name, TRASHED_MAX)?;
    let mut is_any_kept = false;
    let mut changed = 0;
    for (key, row) in WORKSPACES.with_prefix(&view, format!("{pipeline}/").as_bytes())? {
        let row = row.value;
        let jobs = row.kept_jobs(cx, &view)?;
        let is_over = jobs.is_empty()
            || (jobs.iter().all(JobRecord::is_finished) && jobs.iter().any(has_succeeded));
        let can_be_rerun = !jobs.iter().all(has_succeeded);
        if !is_over || (row.is_deleted && can_be_rerun) {
            is_any_kept = true;
            continue;
        }

        // The next check sees what has reached the trash.
        is_busy = true;
        // This read conflicts with a rerun that is submitted meanwhile.
        tx.get(&WORKSPACES, &key)?;
        if !row.is_deleted && !task_volumes::delete_workspace(tx, &row.tenant, &row.volume)? {
            continue;
        }
        if can_be_rerun {
            tx.put(&WORKSPACES, &key, &WorkspaceRow { is_deleted: true, ..row })?;
        } else {
            tx.delete(&WORKSPACES, &key)?;
        }
        changed += 1;
        if changed == BATCH_MAX {
            break;
        }
    }
    Ok(if is_busy { Some(BUSY_POLL_MS) } else { is_any_kept.then_some(HISTORY_POLL_MS) })
}

/// Deletes workspaces.
pub(crate) struct Cleaner;

impl Reconciler for Cleaner {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let rows = WORKSPACES.all(view)?;
        let pipelines = rows.iter().filter_map(|(key, _)| Some(key.rsplit_once('/')?.0.to_owned()));
        Ok(BTreeSet::from_iter(pipelines).into_iter().collect())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let mut wait_ms = None;
            cx.commit(|tx| {
                wait_ms = clean(&cx.context, tx, key)?;
                Ok(())
            })
            .await?;
            Ok(wait_ms.map_or(Run::Done, |ms| Run::After(Duration::from_millis(ms))))
        })
    }
}
