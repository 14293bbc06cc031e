//! The timelines of apps and schedules, from their deploys and runs.

use futures::StreamExt;
use palisade_batch::api::RunRecord;
use palisade_client::{BASE, Call, Client, segment};
use palisade_jobs::api::{JobRecord, JobState, Selection};
use palisade_node_config::volume_names::is_aside;
use serde_json::{Value, json};

use super::list;
use crate::{
    commands::{
        job::{self, sweeps},
        responses::{Volume, lenient},
    },
    output::{self, Failure, Outcome, cell, text},
    session::Whose,
};

const LINES: usize = 10;
const TAIL_BYTES: usize = 4096;

fn with_message(what: String, message: Option<&str>) -> String {
    match message.filter(|message| !message.is_empty()) {
        Some(message) => format!("{what}: {}.", message.trim_end_matches('.')),
        None => format!("{what}."),
    }
}

/// The entry of a deploy or a run, which `what` names.
fn entry(what: &str, run: &Value) -> Value {
    let (level, how) = match text(run, "/state") {
        Some("failed") => ("error", "failed"),
        Some("cancelled") => ("warning", "was cancelled"),
        Some("done") => ("info", "succeeded"),
        _ => ("info", "has not finished"),
    };
    let message = text(run, "/error").or(text(run, "/message"));
    json!({
        "at": text(run, "/finishedAt").or(text(run, "/createdAt")), "count": 1, "level": level, "kind": "job", "job": run["job"],
        "text": with_message(format!("{what} ({}) {how}", cell(run, "/job")), message),
    })
}

fn timeline(kind: &str, record: &Value, state: String, entries: Vec<Value>) -> Value {
    let summary = with_message(state, text(record, "/message"));
    json!({ "kind": kind, "name": record["name"], "tenant": record["tenant"], "summary": summary, "entries": entries, "missing": [] })
}

/// The timeline of an app itself, without those of its members.
pub(super) fn of_app(app: &Value) -> Value {
    let [name, state, healthy, desired] =
        ["/name", "/state", "/healthy", "/desired"].map(|field| cell(app, field));
    let deploy = |one: &Value| {
        entry(
            &format!("The `{}` of {name} by {}", cell(one, "/cause"), cell(one, "/createdBy")),
            one,
        )
    };
    let state = format!("App {name} is {state}, with {healthy} of {desired} instances healthy");
    let entries = list(app, "history").iter().map(deploy).collect();
    let mut timeline = timeline("app", app, state, entries);
    if let Some(stranded) = stranded_volumes(app) {
        timeline["summary"] = format!("{} {stranded}", cell(&timeline, "/summary")).into();
    }
    timeline
}

/// Names the volumes of an app whose node is lost or removed. Its own message says only that instances wait.
fn stranded_volumes(app: &Value) -> Option<String> {
    let volumes = list(app, "volumes").iter().map(lenient::read::<Volume>);
    let stranded = volumes.filter(|volume| volume.is_unavailable() && !is_aside(&volume.name));
    let places = Vec::from_iter(stranded.map(|own| format!("{} on {}", own.name, own.node_name)));
    (!places.is_empty()).then(|| {
        format!(
            "The node of these volumes is lost or was removed: {}. `palisade why SERVICE` has your choices.",
            places.join(", ")
        )
    })
}

pub(super) fn of_job(job: &Value) -> Value {
    let mut run = job.clone();
    (run["job"], run["name"]) = (job["id"].clone(), job["id"].clone());
    run["state"] = output::from_record(job, |job: &JobRecord| job.shown_state().to_owned()).into();
    let state = format!("Job {} is {}", cell(job, "/id"), cell(&run, "/state"));
    timeline(
        "job",
        &run,
        state,
        vec![entry(&format!("The job for {}", cell(job, "/subject")), &run)],
    )
}

pub(super) fn of_schedule(schedule: &Value) -> Value {
    let name = cell(schedule, "/name");
    let state = match text(schedule, "/nextRunAt") {
        _ if schedule["paused"] == true => format!("Schedule {name} is paused"),
        Some(at) => format!("Schedule {name} runs next at {at}"),
        None => format!("Schedule {name} has no next run"),
    };
    let runs = list(schedule, "runs").iter().cloned().map(|mut run| {
        run["state"] =
            output::from_record(&run, |run: &RunRecord| run.shown_state().to_owned()).into();
        entry(&format!("A run of {name}"), &run)
    });
    timeline("schedule", schedule, state, runs.collect())
}

/// The last lines of a job's first failed step that has a log.
pub(super) async fn last_lines(client: &Client, job: &str, whose: &Whose) -> Outcome<Vec<String>> {
    let path = format!("{BASE}/jobs/{}", segment(job));
    let record = job::read(&client.call(whose.say(Call::get(&path))).await?.body)?;
    // Even the failed copies of a sweep can be a million, so this reads one page.
    let steps =
        sweeps::page(client, &sweeps::steps(&record, Selection::Failed), None, None).await?.items;
    let failed = steps.iter().find(|step| step.state == JobState::Failed && step.logs > 0);
    let Some(step) = failed else { return Ok(Vec::new()) };
    let call = Call::get(format!("{path}/steps/{}/logs", segment(&step.name)));
    let (mut body, mut tail) = (client.chunks(client.stream(whose.say(call)).await?), Vec::new());
    while let Some(chunk) = body.next().await {
        tail.extend(chunk.map_err(|error| Failure::caused("the log was interrupted", &error))?);
        tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
    }
    let mut lines = Vec::from_iter(String::from_utf8_lossy(&tail).lines().map(str::to_owned));
    Ok(lines.split_off(lines.len().saturating_sub(LINES)))
}
