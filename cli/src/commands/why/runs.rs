//! The timelines of apps and schedules, from their deploys and runs.

use futures::StreamExt;
use palisade_apps::api::State;
use palisade_batch::api::GET_SCHEDULE;
use palisade_client::{BASE, Call, Client, Request, segment, typed};
use palisade_contract::Open;
use palisade_history::api::{Entry, Level};
use palisade_jobs::api::{GET_JOB, JobRecord, JobState, LIST_STEPS, ListSteps, OneJob, Selection};
use palisade_node_config::volume_names::is_aside;
use palisade_workloads::api::VolumePhase;
use serde_json::Value;

use super::{Event, Timeline};
use crate::{
    commands::{app::responses::AppRecord, job},
    output::{Failure, Outcome, shown, word},
    session::Whose,
};

const LINES: usize = 10;
const TAIL_BYTES: usize = 4096;

fn with_message(what: &str, message: &str) -> String {
    match message {
        "" => format!("{what}."),
        message => format!("{what}: {}.", message.trim_end_matches('.')),
    }
}

/// A deploy, or a run of a job.
struct Run<'a> {
    /// What a sentence calls it.
    subject: String,
    job: &'a str,
    state: Open<JobState>,
    message: &'a str,
    at: &'a str,
}

impl Run<'_> {
    fn event(self) -> Event {
        let (level, how) = match self.state {
            Open::Known(JobState::Failed) => (Level::Error, "failed"),
            Open::Known(JobState::Cancelled) => (Level::Warning, "was cancelled"),
            Open::Known(JobState::Done) => (Level::Info, "succeeded"),
            Open::Known(_) => (Level::Info, "has not finished"),
            Open::Unknown(text) => (Level::Warning, text),
        };
        let text =
            with_message(&format!("{} ({}) {how}", self.subject, shown(self.job)), self.message);
        let entry = Entry {
            at: self.at.to_owned(),
            count: 1,
            level: level.into(),
            kind: "job".to_owned(),
            text,
            ..Entry::default()
        };
        Event { entry, job: Some(self.job.to_owned()) }
    }
}

/// A pipeline with a failed step has not failed while it is shown as running.
fn outcome(state: Open<JobState>, shown_state: &str) -> Open<JobState> {
    if word(&state) == shown_state { state } else { JobState::Running.into() }
}

fn timeline(
    kind: &str,
    name: &str,
    tenant: &str,
    summary: String,
    entries: Vec<Event>,
) -> Timeline {
    Timeline {
        kind: kind.to_owned(),
        name: name.to_owned(),
        tenant: tenant.to_owned(),
        summary,
        entries,
        ..Timeline::default()
    }
}

/// The timeline of an app itself, without those of its members.
pub(super) fn of_app(app: &AppRecord) -> Timeline {
    let name = &app.name;
    let mut entries = Vec::new();
    for deploy in &app.history {
        let run = Run {
            subject: format!(
                "The `{}` of {name} by {}",
                shown(&deploy.cause),
                shown(&deploy.created_by)
            ),
            job: &deploy.job,
            state: deploy.state.map(|state| match state {
                State::Running => JobState::Running,
                State::Done => JobState::Done,
                State::Failed => JobState::Failed,
                State::Cancelled => JobState::Cancelled,
            }),
            message: &deploy.message,
            at: deploy.finished_at.as_ref().unwrap_or(&deploy.created_at),
        };
        entries.push(run.event());
    }

    let condition = app.condition();
    let state = format!(
        "App {name} is {}, with {} of {} instances healthy",
        word(&condition.state),
        app.healthy,
        app.desired
    );
    let mut summary = with_message(&state, &condition.message);
    if let Some(stranded) = stranded_volumes(app) {
        summary = format!("{summary} {stranded}");
    }
    timeline("app", name, &app.record.tenant, summary, entries)
}

/// Names the volumes of an app whose node is lost or removed. Its own message says only that instances wait.
fn stranded_volumes(app: &AppRecord) -> Option<String> {
    let stranded = app
        .volumes
        .iter()
        .filter(|volume| volume.phase == VolumePhase::Unavailable && !is_aside(&volume.name));
    let places = Vec::from_iter(stranded.map(|own| format!("{} on {}", own.name, own.node_name)));
    (!places.is_empty()).then(|| {
        format!(
            "The node of these volumes is lost or was removed: {}. `palisade why SERVICE` has your choices.",
            places.join(", ")
        )
    })
}

/// A sentence for each node on which tasks of a job have failed.
async fn failing_nodes(client: &Client, job: &JobRecord) -> Outcome<Vec<String>> {
    let steps = Request::new(LIST_STEPS, &job::sweeps::steps(job, Selection::None))?;
    let steps = client.records(steps).await?;
    let of_steps = steps.iter().filter_map(|step| Some((&step.name, job::show::failed_on(step)?)));
    let of_sweeps = job.sweeps.iter().flat_map(|sweep| {
        sweep.failing_nodes.iter().map(|node| (&sweep.step, shown(&node.to_string())))
    });
    Ok(of_steps
        .chain(of_sweeps)
        .map(|(step, text)| format!(" In step {}, {text}.", shown(step)))
        .collect())
}

pub(super) async fn of_job(client: &Client, job: &Value) -> Outcome<Timeline> {
    let job = job::read(job)?;
    let run = Run {
        subject: format!("The job for {}", shown(&job.subject)),
        job: &job.id,
        state: outcome(job.state, job.shown_state()),
        message: if job.error.is_empty() { &job.message } else { &job.error },
        at: job.finished_at.as_ref().unwrap_or(&job.created_at),
    };
    let mut summary =
        with_message(&format!("Job {} is {}", job.id, job.shown_state()), &job.message);
    summary.extend(failing_nodes(client, &job).await?);
    Ok(timeline("job", &job.id, &job.tenant, summary, vec![run.event()]))
}

pub(super) fn of_schedule(schedule: &Value) -> Outcome<Timeline> {
    let schedule = typed::read(GET_SCHEDULE, schedule.clone())?;
    let name = &schedule.name;
    let state = match &schedule.next_run_at {
        _ if schedule.paused => format!("Schedule {name} is paused"),
        Some(at) => format!("Schedule {name} runs next at {at}"),
        None => format!("Schedule {name} has no next run"),
    };
    let runs = schedule.runs.iter().flatten().map(|run| Run {
        subject: format!("A run of {name}"),
        job: &run.job,
        state: outcome(run.state, run.shown_state()),
        message: &run.error,
        at: run.finished_at.as_ref().unwrap_or(&run.created_at),
    });
    let summary = with_message(&state, &schedule.message);
    Ok(timeline("schedule", name, &schedule.tenant, summary, runs.map(Run::event).collect()))
}

/// The last lines of a job's first failed step that has a log.
pub(super) async fn last_lines(client: &Client, job: &str, whose: &Whose) -> Outcome<Vec<String>> {
    let (job, tenant) = (job.to_owned(), whose.tenant.clone());
    let record =
        client.fetch(GET_JOB, &OneJob { job: job.clone(), tenant: tenant.clone() }).await?;
    let mut request = ListSteps { job, tenant, ..ListSteps::default() };
    let steps = if record.sweeps.is_empty() {
        let all = client.records(Request::new(LIST_STEPS, &request)?).await?;
        all.into_iter().map(|step| step.value).collect()
    } else {
        // Even the failed copies of a sweep can be a million, so this reads one page.
        request.copies = Some(Selection::Failed);
        client.fetch(LIST_STEPS, &request).await?.value.items
    };
    let failed = steps.iter().find(|step| step.state == JobState::Failed && step.logs > 0);
    let Some(step) = failed else { return Ok(Vec::new()) };
    let call = Call::get(format!(
        "{BASE}/jobs/{}/steps/{}/logs",
        segment(&record.id),
        segment(&step.name)
    ));
    let (mut body, mut tail) = (client.chunks(client.stream(whose.say(call)).await?), Vec::new());
    while let Some(chunk) = body.next().await {
        tail.extend(chunk.map_err(|error| Failure::caused("the log was interrupted", &error))?);
        tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
    }
    let mut lines = Vec::from_iter(String::from_utf8_lossy(&tail).lines().map(str::to_owned));
    Ok(lines.split_off(lines.len().saturating_sub(LINES)))
}
