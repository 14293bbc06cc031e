//! `jobs.rerun`: a new job that continues a pipeline where an earlier one failed.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Check, Code, Error, MethodContext, Problems, Result};
use palisade_jobs::{JobRecord, JobState, Jobs, Outcome, Step, StepSpec};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    Pipeline,
    pipeline::{Layout, PipelineStep},
    schedule::{SCHEDULES, runs},
    sweep::EARLIER_JOBS,
    workspace,
};

/// The kind of step that stands for one that succeeded in an earlier job.
pub(crate) const REUSE: &str = "batch.reuse";
const FROM_THE_START: &str = "run it from the start with `palisade job submit --now -f FILE`";

/// Input of `jobs.rerun`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct RerunJob {
    /// The ID of a pipeline's job that failed or was cancelled. If it has been rerun, its latest rerun is continued.
    job: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    tenant: Option<String>,
    /// Why it is run again, which the new job shows: one line of at most 500 bytes.
    #[serde(default)]
    reason: String,
}

impl Check for RerunJob {
    fn check(&self, at: &str, problems: &mut Problems) {
        crate::pipeline::check_reason(&self.reason, at, problems);
    }
}

/// The input of a [`REUSE`] step.
#[derive(Serialize, Deserialize)]
struct Reused {
    /// The job in which the step ran.
    job: String,
    output: BTreeMap<String, Value>,
}

/// Repeats the result of a step that succeeded in an earlier job.
pub(crate) fn reuse(step: &mut Step<'_>, _: &mut Tx) -> Result<Outcome> {
    let Reused { job, output } = step.input()?;
    for (name, value) in output {
        step.output(&name, value);
    }
    step.say(format!("succeeded in job {job}"));
    Ok(Outcome::Done)
}

/// Only the latest rerun of a job knows all the steps that have succeeded.
fn latest_rerun(jobs: &Jobs, view: &View, mut job: JobRecord) -> Result<JobRecord> {
    while let Some(rerun) = &job.rerun {
        job = jobs.get(view, rerun)?.ok_or_else(|| {
            let detail =
                format!("job {} was continued by {rerun}, which is no longer kept", job.id);
            Error::new(Code::InvalidState, detail).hint(FROM_THE_START)
        })?;
    }
    Ok(job)
}

fn find(jobs: &Jobs, view: &View, input: &RerunJob) -> Result<JobRecord> {
    let is_own = |job: &JobRecord| input.tenant.as_ref().is_none_or(|one| *one == job.tenant);
    let job = jobs.get(view, &input.job)?.filter(is_own).ok_or_else(|| {
        Error::not_found("job", &input.job)
            .hint("run `palisade job ls` to list the jobs that are kept")
    })?;
    let job = latest_rerun(jobs, view, job)?;
    let id = &job.id;
    let (why, hint) = if !job.is_pipeline() {
        ("is not a pipeline", "repeat the command that submitted it".to_owned())
    } else if !job.is_finished() {
        ("has not ended", format!("wait for it with `palisade job watch {id}`"))
    } else if job.state == JobState::Done {
        ("succeeded", FROM_THE_START.to_owned())
    } else {
        return Ok(job);
    };
    let detail = if *id == input.job {
        format!("job {id} {why}, so it cannot be rerun")
    } else {
        format!("job {} was continued by job {id}, which {why}", input.job)
    };
    Err(Error::new(Code::InvalidState, detail).hint(hint))
}

/// `APP-1`: a task gets an app's volumes and network only while the app has that task.
fn check_app(tx: &mut Tx, pipeline: &Pipeline) -> Result<()> {
    let Some(app) = pipeline.app() else { return Ok(()) };
    if tx.get(&SCHEDULES, &pipeline.key())?.is_some_and(|row| row.pipeline.steps == pipeline.steps)
    {
        return Ok(());
    }
    let detail = format!("app {app} has changed or removed schedule {} since", pipeline.name);
    Err(Error::new(Code::InvalidState, detail).hint("rerun a later job of the schedule"))
}

/// The steps that start afresh: cleanup steps, and those that wait for a step which runs again. With `afterAny`, such a
/// step may have succeeded on a partial result.
fn outdated<'a>(pipeline: &'a Pipeline, reused: &BTreeMap<String, Value>) -> BTreeSet<&'a str> {
    let mut waiters = BTreeMap::<&str, Vec<&str>>::new();
    for step in &pipeline.steps {
        for earlier in step.after.iter().chain(&step.after_any) {
            waiters.entry(earlier).or_default().push(&step.name);
        }
    }
    let names = |is_wanted: &dyn Fn(&PipelineStep) -> bool| {
        Vec::from_iter(
            pipeline.steps.iter().filter(|step| is_wanted(step)).map(|step| step.name.as_str()),
        )
    };
    let mut outdated = BTreeSet::from_iter(names(&|step| step.cleanup));
    let mut repeated = names(&|step| !reused.contains_key(&step.name));
    while let Some(name) = repeated.pop() {
        let later = waiters.remove(name).unwrap_or_default();
        repeated.extend(later.into_iter().filter(|waiter| outdated.insert(waiter)));
    }
    outdated
}

pub(crate) fn rerun(cx: &MethodContext, tx: &mut Tx, input: RerunJob) -> Result<JobRecord> {
    let (jobs, view) = (cx.context.service::<Jobs>()?, tx.view().clone());
    let job = find(&jobs, &view, &input)?;
    let (mut data, planned) = jobs.plan(&view, &job.id)?;
    let (mut slots, mut reused) = (BTreeMap::new(), BTreeMap::new());
    let names = BTreeSet::from_iter(planned.iter().map(|step| step.id.clone()));
    for (at, (step, record)) in (0..).zip(planned.into_iter().zip(jobs.steps(&view, &job.id)?)) {
        if jobs.has_sweep_results(&view, &job.id, at)? {
            data[EARLIER_JOBS][&step.id] = job.id.as_str().into();
        }
        if let Some(slot) = &step.slot {
            slots.insert(slot.name.rsplit('/').next().unwrap_or_default().to_owned(), slot.limit);
        }
        // A reused step has succeeded, even if this job was cancelled before it got there.
        if step.kind == REUSE {
            reused.insert(step.id, step.input);
        } else if record.state == JobState::Done && !step.cleanup {
            // The outputs that its tasks wrote are copied below.
            let mut output = record.output;
            output.remove("values");
            reused.insert(step.id, json!(Reused { job: job.id.clone(), output }));
        }
    }
    let mut pipeline = Pipeline::of_job(&job.tenant, &data, slots)?;
    pipeline.reason = input.reason;
    if pipeline.steps.iter().any(|step| step.attach.is_some()) {
        let detail = format!("job {} needs a client for its output, so it cannot be rerun", job.id);
        return Err(Error::new(Code::InvalidState, detail).hint("repeat `palisade run`"));
    }
    check_app(tx, &pipeline)?;
    if data["firstJob"].is_null() {
        data["firstJob"] = job.id.as_str().into();
    }
    // Steps keep their names, also those of a job whose copies release 0.7.0 has stored.
    let was_separate =
        |step: &PipelineStep| step.can_sweep() && names.contains(&format!("{}.0", step.name));
    let layout =
        if pipeline.steps.iter().any(was_separate) { Layout::Separate } else { Layout::Sweeps };
    let outdated = outdated(&pipeline, &reused);
    reused.retain(|id, _| !outdated.contains(id.split('.').next().unwrap_or_default()));
    if let Some(earlier) = data.get_mut(EARLIER_JOBS).and_then(Value::as_object_mut) {
        earlier.retain(|name, _| !outdated.contains(name.as_str()));
    }
    let mut steps: Vec<StepSpec> = Vec::new();
    for step in pipeline.step_specs(layout) {
        steps.push(match reused.remove(step.id()) {
            Some(result) => step.replaced_by(REUSE).input(result),
            None => step,
        });
    }
    let first_job = data["firstJob"].as_str().unwrap_or_default().to_owned();
    let new = runs::submit_manual(cx, tx, &pipeline, |lease| {
        let mut request = pipeline.job_of(steps, lease)?;
        request.subject = format!("{}, rerun of {}", pipeline.name, job.id);
        request.data = data;
        Ok(request)
    })?;
    workspace::continue_run(&cx.context, tx, &pipeline, &first_job, &new.id)?;
    jobs.record_rerun(tx, &job.id, &new.id)?;
    jobs.copy_outputs(tx, (&job.id, &new.id), |name| !outdated.contains(name))?;
    Ok(new)
}
