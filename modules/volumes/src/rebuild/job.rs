//! The job `rebuild-cluster`, which restores the volumes and uploads that a rebuilt cluster lacks, and ends the rebuild.
//!
//! Nothing runs with that data yet, so this needs no deploy. It therefore also covers workloads outside apps, and changes
//! no spec. The work is done by the ordinary jobs of each tenant, which the steps here start and follow.

use std::collections::BTreeSet;

use palisade_contract::{Code, Context, Error, Result};
use palisade_instances::volumes;
use palisade_jobs::{
    Edge, JobRecord, JobRequest, JobState, Jobs, Outcome, Step, StepSpec, UnfinishedJob,
};
use palisade_state::{Tx, View};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{is_lost, lost_uploads, lost_volumes};
use crate::{
    chooser::Origin, claims::tenant_flag, fill, history, refresh, snapshots::AppSnapshots, stores,
    uploads,
};

pub(crate) const KIND: &str = "volume.rebuild";
const TEMPLATE: &str = "rebuild-cluster";
/// How many steps work at a time. Each has a restic process.
const PARALLEL: u32 = 4;
const POLL_MS: u64 = 500;

/// The input of a step.
#[derive(Serialize, Deserialize)]
#[serde(tag = "task", rename_all = "camelCase")]
enum Task {
    /// Restores a tenant's built images and sent files.
    Uploads { tenant: String },
    /// Lists the backups of a volume, because the restored records are older than the store.
    List { tenant: String, name: String },
    /// Only waits for the tasks above.
    Join,
    /// Restores volumes that must share a node.
    Restore { tenant: String, names: Vec<String> },
    /// Lets backups, schedules and providers resume.
    Finish,
}

/// The memo of a step: the job that it has started.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Started {
    job: String,
    /// The view has that job only once it is newer than this.
    applied_index: u64,
}

/// Submits the job, or returns the one that is running.
pub(super) fn start(cx: &Context, tx: &mut Tx, by: &str) -> Result<JobRecord> {
    let jobs = cx.service::<Jobs>()?;
    let unfinished = UnfinishedJob::all(tx, Some(""))?;
    if let Some(running) = unfinished.iter().find(|job| job.template == TEMPLATE) {
        return jobs
            .get(tx.view(), &running.id)?
            .ok_or_else(|| Error::not_found("job", &running.id));
    }

    let mut request = JobRequest::new(TEMPLATE, "from its backups", steps(cx, tx.view())?)
        .map_err(|error| error.hint("first restore some apps with `palisade app restore APP`"))?;
    by.clone_into(&mut request.created_by);
    jobs.submit(cx, tx, request)
}

fn steps(cx: &Context, view: &View) -> Result<Vec<StepSpec>> {
    let spec = |id: &str, task: Task| StepSpec::new(id, KIND).input(json!(task));
    let mut steps = Vec::new();
    // The chooser fits each backup to those of the app's other volumes, so it must know them all before the first restore.
    let mut join = spec("listed", Task::Join);
    // One app that cannot come back must not leave the others without backups and certificates.
    let mut finish = spec("finish", Task::Finish).after("listed", Edge::AfterAny);

    let tenants = BTreeSet::from_iter(lost_uploads(cx, view)?.into_iter().map(|lost| lost.tenant));
    for (number, tenant) in (1..).zip(tenants) {
        let id = format!("uploads-{number}");
        join = join.after(&id, Edge::AfterAny);
        steps.push(spec(&id, Task::Uploads { tenant }).slot(TEMPLATE, PARALLEL));
    }

    let mut restores = Vec::new();
    for (number, group) in (1..).zip(lost_volumes(cx, view)?) {
        let task = Task::Restore { tenant: group.tenant.clone(), names: group.names.clone() };
        let mut restore = spec(&format!("restore-{number}"), task).slot(TEMPLATE, PARALLEL);
        for (position, name) in (1..).zip(group.names) {
            let id = format!("list-{number}-{position}");
            join = join.after(&id, Edge::AfterAny);
            // Without the listing, the volume could get a backup that does not fit the others.
            restore = restore.after(&id, Edge::AfterOk);
            let task = Task::List { tenant: group.tenant.clone(), name };
            steps.push(spec(&id, task).slot(TEMPLATE, PARALLEL));
        }
        finish = finish.after(restore.id(), Edge::AfterAny);
        restores.push(restore.after("listed", Edge::AfterAny));
    }

    steps.push(join);
    steps.extend(restores);
    steps.push(finish);
    Ok(steps)
}

pub(crate) fn step(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    // The jobs that it has started continue. The next rebuild waits for them.
    if step.cancelling {
        return Ok(Outcome::Cancelled);
    }

    let task: Task = step.input()?;
    let cause = match tx.attempt(|tx| task.poll(step, tx)) {
        Ok(Outcome::Failed(cause)) => cause,
        Ok(outcome) => return Ok(outcome),
        // Another job has one of the volumes, and may be restoring it.
        Err(error) if error.code == Code::Conflict => {
            step.say(format!("waiting, because {}", error.detail));
            step.poll_within(POLL_MS);
            return Ok(Outcome::Waiting);
        }
        Err(error) if error.code == Code::Internal => return Err(error),
        Err(error) => error.detail,
    };

    let problem = format!("cannot restore {}: {cause}", task.subject());
    // A step's message is shortened, which would spoil a command that names many volumes.
    step.output("problem", problem.as_str());
    Ok(Outcome::Failed(problem))
}

impl Task {
    fn subject(&self) -> String {
        let scoped = |tenant: &str, name: &str| {
            history::key((tenant, name)).trim_start_matches('/').to_owned()
        };
        match self {
            Self::Uploads { .. } => "uploads".to_owned(),
            Self::List { tenant, name } => scoped(tenant, name),
            Self::Restore { tenant, names } => {
                Vec::from_iter(names.iter().map(|name| scoped(tenant, name))).join(", ")
            }
            Self::Join | Self::Finish => "the cluster".to_owned(),
        }
    }

    fn poll(&self, step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
        match (self, step.memo::<Started>()?) {
            (Self::Join, _) => Ok(Outcome::Done),
            (Self::Finish, _) => {
                super::end(tx)?;
                stores::checks::repeat_failed(step.cx, tx, step.created_by)?;
                Ok(Outcome::Done)
            }
            (Self::Restore { tenant, names }, started) => restore(step, tx, tenant, names, started),
            (Self::Uploads { .. } | Self::List { .. }, Some(started)) => {
                started.follow(step, tx.view())
            }
            (Self::Uploads { tenant }, None) => {
                let mut lost = lost_uploads(step.cx, tx.view())?;
                lost.retain(|upload| upload.tenant == *tenant);
                if lost.is_empty() {
                    return Ok(Outcome::Done);
                }
                // One that is in no backup must not stop the others. A workload that needs it says so.
                let wanted = lost.into_iter().map(|upload| uploads::methods::WantedUpload {
                    digest: upload.digest,
                    name: upload.name,
                    optional: true,
                });
                let request = uploads::methods::restore_request(tx.view(), tenant, wanted)?;
                submit(step, tx, request)
            }
            (Self::List { tenant, name }, None) => {
                let request = refresh::request(step.cx, tx.view(), (tenant, name), None, false)?;
                submit(step, tx, request)
            }
        }
    }
}

fn restore(
    step: &mut Step<'_>,
    tx: &mut Tx,
    tenant: &str,
    names: &[String],
    started: Option<Started>,
) -> Result<Outcome> {
    let view = tx.view().clone();
    let mut lost = Vec::new();
    for name in names {
        // A user may have restored or deleted it meanwhile.
        if let Some(volume) = volumes::find(&view, tenant, name)?
            && volume.deletion.is_none()
            && is_lost(step.cx, &view, &volume)?
        {
            lost.push(name.clone());
        }
    }
    // After its switch a restore waits for the instances. Those may need the volumes of a step that waits for this slot.
    if lost.is_empty() {
        return Ok(Outcome::Done);
    }
    if let Some(started) = started {
        return started.follow(step, &view);
    }

    let mut lacking = Vec::new();
    for name in &lost {
        if history::of(&view, (tenant, name))?.is_none() {
            lacking.push(name.clone());
        }
    }
    if !lacking.is_empty() {
        return without_backup(step, &view, tenant, &lacking);
    }

    let origin = Some(Origin::new(step.cx, &view, (tenant, &lost), None, None)?);
    let request = fill::Request { tenant, names: lost, node: None, switches: true, origin };
    let job = fill::prepare(step.cx, tx, [request])?.submit(step.cx, tx, step.created_by)?;
    Started::remember(step, &view, &job)
}

/// None of a group is restored if some of its volumes have no backup, because their instances could not start.
fn without_backup(
    step: &mut Step<'_>,
    view: &View,
    tenant: &str,
    names: &[String],
) -> Result<Outcome> {
    if let Some(apps) = step.cx.optional_service::<dyn AppSnapshots>()
        && let Some(app) = apps.disposable_owner(step.cx, view, tenant, names)?
    {
        step.say(&app.explanation);
        step.output("leftOut", json!(app));
        return Ok(Outcome::Done);
    }

    Ok(Outcome::Failed(format!(
        "there is no backup of {}; to start without that data, run `palisade volume rm {} --force{}`",
        names.join(", "),
        names.join(" "),
        tenant_flag(tenant)
    )))
}

/// It is no child of the step, because a child would belong to the cluster and not to the data's tenant.
fn submit(step: &mut Step<'_>, tx: &mut Tx, mut request: JobRequest) -> Result<Outcome> {
    step.created_by.clone_into(&mut request.created_by);
    request.wake.push(step.waker());
    let job = step.jobs.submit(step.cx, tx, request)?;
    Started::remember(step, tx.view(), &job)
}

impl Started {
    fn remember(step: &mut Step<'_>, view: &View, job: &JobRecord) -> Result<Outcome> {
        step.remember(&Self { job: job.id.clone(), applied_index: view.applied().index })?;
        step.output("job", job.id.as_str());
        step.say(format!("{} {}", job.template, job.subject));
        step.poll_within(POLL_MS);
        Ok(Outcome::Waiting)
    }

    fn follow(&self, step: &mut Step<'_>, view: &View) -> Result<Outcome> {
        step.poll_within(POLL_MS);
        let Some(job) = step.jobs.get(view, &self.job)? else {
            if view.applied().index == self.applied_index {
                return Ok(Outcome::Waiting);
            }
            return Ok(Outcome::Failed("its job was deleted with its tenant".to_owned()));
        };

        if !job.is_finished() {
            if !job.message.is_empty() {
                step.say(format!("{} {}: {}", job.template, job.subject, job.message));
            }
            return Ok(Outcome::Waiting);
        }
        Ok(match job.state.known() {
            Some(JobState::Done) => Outcome::Done,
            _ if job.error.is_empty() => Outcome::Failed("its job was cancelled".to_owned()),
            _ => Outcome::Failed(job.error),
        })
    }
}
