//! The tools of `palisade mcp`: their inputs, and the command that each one runs.
//!
//! The doc comments of the fields are what the assistant reads.

use std::collections::BTreeMap;

use rmcp::{handler::server::common::schema_for_type, model::ToolAnnotations};
use schemars::JsonSchema;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use super::line::Line;

const LOG_LINES_DEFAULT: u32 = 100;
/// Clients commonly give up on a call after a minute.
const WAIT_SECONDS_DEFAULT: u32 = 45;

/// Turns the arguments of a call into a command, or says what is wrong with them.
type ToLine = dyn Fn(&Value) -> Result<Line, String> + Send + Sync;

pub(super) struct Tool {
    pub description: rmcp::model::Tool,
    pub line: Box<ToLine>,
}

/// What a tool does to the cluster. Clients ask their user before they call one that does not only read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Reads,
    Adds,
    Changes,
}

fn tool<I: DeserializeOwned + JsonSchema + 'static>(
    name: &'static str,
    effect: Effect,
    description: &'static str,
    line: fn(I) -> Result<Line, String>,
) -> Tool {
    let annotations = ToolAnnotations::new()
        .read_only(effect == Effect::Reads)
        .destructive(effect == Effect::Changes);
    let description = rmcp::model::Tool::new(name, description, schema_for_type::<I>());
    let line = move |arguments: &Value| match palisade_state::json::from_value(arguments) {
        Ok(input) => line(input),
        Err(error) => Err(format!("invalid arguments for {name}: {error}")),
    };
    Tool { description: description.with_annotations(annotations), line: Box::new(line) }
}

pub(super) fn all() -> Vec<Tool> {
    use Effect::{Adds, Changes, Reads};

    vec![
        tool("apps", Reads, "List the apps, and how each one is.", apps),
        tool("status", Reads, "Show an app's services, URLs, volumes and deploys.", status),
        tool(
            "why",
            Reads,
            "Explain what happened to an app, a service, an instance or a node.",
            why,
        ),
        tool("logs", Reads, "Print the logs of an app or of some of its services.", logs),
        tool("doctor", Reads, "Check the cluster for problems. It fails if it finds any.", doctor),
        tool(
            "diff",
            Reads,
            "Show what `deploy` would change, without the values of variables.",
            diff,
        ),
        tool("deploy", Changes, "Deploy the project's files, and wait until the app runs.", deploy),
        tool("restart", Changes, "Restart an app, or some of its services.", restart),
        tool(
            "rollback",
            Changes,
            "Deploy an earlier version of an app again. Its data stays.",
            rollback,
        ),
        tool("snapshot", Adds, "Take a snapshot of an app's deploy and volumes.", snapshot),
        tool("submit_job", Changes, "Start a pipeline, and return its job's ID.", submit_job),
        tool(
            "follow_job",
            Reads,
            "Wait for a job. If it has not ended in time, call again.",
            follow_job,
        ),
        tool("job_logs", Reads, "Print the logs of a job's tasks.", job_logs),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Apps {
    /// The tenant. Default: the user's.
    tenant: Option<String>,
}

fn apps(input: Apps) -> Result<Line, String> {
    Ok(Line::new("app ls").flag("tenant", input.tenant))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Status {
    /// The app. Default: the project's.
    app: Option<String>,
    /// The tenant. Default: the user's.
    tenant: Option<String>,
}

fn status(input: Status) -> Result<Line, String> {
    Ok(Line::new("app show").flag("tenant", input.tenant).names(input.app))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Why {
    /// The name of an app, a service, a workload, an instance, a schedule or a node.
    name: String,
    /// How far to look back, such as 30m or 7d. Default: 24h.
    since: Option<String>,
    /// The tenant. Default: the user's.
    tenant: Option<String>,
}

fn why(input: Why) -> Result<Line, String> {
    Ok(Line::new("why").flag("since", input.since).flag("tenant", input.tenant).names([input.name]))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Logs {
    /// The app. Default: the project's.
    app: Option<String>,
    /// Only these services. Default: all.
    #[serde(default)]
    services: Vec<String>,
    /// How many of the most recent lines. Default: 100.
    tail: Option<u32>,
    /// Only lines from this time on: an age such as 15m, or a date and time.
    since: Option<String>,
    /// Only lines that match this regular expression.
    grep: Option<String>,
    /// The run before the last restart, as after a crash.
    #[serde(default)]
    previous: bool,
    /// The failed and slow requests that the ingress has seen, in place of the services' output.
    #[serde(default)]
    requests: bool,
    /// The tenant. Default: the user's.
    tenant: Option<String>,
}

fn logs(input: Logs) -> Result<Line, String> {
    Ok(Line::new("logs")
        .flag("app", input.app)
        .flag("tail", [input.tail.unwrap_or(LOG_LINES_DEFAULT)])
        .flag("since", input.since)
        .flag("grep", input.grep)
        .switch("previous", input.previous)
        .switch("requests", input.requests)
        .flag("tenant", input.tenant)
        .names(input.services))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Doctor {
    /// Also check backups, and what the loss of each machine would cost.
    #[serde(default)]
    production: bool,
}

fn doctor(input: Doctor) -> Result<Line, String> {
    Ok(Line::new("doctor").switch("production", input.production))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Project {
    /// Compose files, spec files or folders, relative to the project's directory. Default: those of the last deploy.
    #[serde(default)]
    files: Vec<String>,
    /// The app's name. Default: the one in the files, or that of their directory.
    app: Option<String>,
    /// The tenant. Default: the user's.
    tenant: Option<String>,
}

impl Project {
    fn line(self, command: &'static str) -> Result<Line, String> {
        Line::new(command).flag("app", self.app).flag("tenant", self.tenant).files(self.files)
    }
}

fn diff(input: Project) -> Result<Line, String> {
    input.line("diff")
}

fn deploy(input: Project) -> Result<Line, String> {
    input.line("up --quiet-build")
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Restart {
    /// The app. Default: the project's.
    app: Option<String>,
    /// Only these services. Default: all.
    #[serde(default)]
    services: Vec<String>,
    /// The tenant. Default: the user's.
    tenant: Option<String>,
}

fn restart(input: Restart) -> Result<Line, String> {
    Ok(Line::new("restart")
        .flag("app", input.app)
        .flag("tenant", input.tenant)
        .names(input.services))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Rollback {
    /// The app. Default: the project's.
    app: Option<String>,
    /// The number of a deploy that `status` lists. Default: the last one that succeeded before the newest.
    to: Option<u64>,
    /// The tenant. Default: the user's.
    tenant: Option<String>,
}

fn rollback(input: Rollback) -> Result<Line, String> {
    Ok(Line::new("app rollback").flag("to", input.to).flag("tenant", input.tenant).names(input.app))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Snapshot {
    /// The app. Default: the project's.
    app: Option<String>,
    /// A note for the list of snapshots.
    message: Option<String>,
    /// The tenant. Default: the user's.
    tenant: Option<String>,
}

fn snapshot(input: Snapshot) -> Result<Line, String> {
    let line = Line::new("app snapshot").flag("message", input.message);
    Ok(line.flag("tenant", input.tenant).names(input.app))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SubmitJob {
    /// A pipeline's file, relative to the project's directory. One with a `schedule` creates that schedule.
    file: Option<String>,
    /// In place of `file`, a pipeline as YAML, such as `{name: report, steps: [{name: run, task: {command: [date]}}]}`.
    pipeline: Option<String>,
    /// Values for the pipeline's parameters.
    #[serde(default)]
    variables: BTreeMap<String, String>,
    /// The tenant. Default: the user's.
    tenant: Option<String>,
}

fn submit_job(input: SubmitJob) -> Result<Line, String> {
    let variables = input.variables.iter().map(|(name, value)| format!("{name}={value}"));
    let line =
        Line::new("job submit --no-wait").flag("var", variables).flag("tenant", input.tenant);
    match (input.file, input.pipeline) {
        (Some(file), None) => line.files([file]),
        (None, Some(pipeline)) => Ok(Line { input: pipeline, ..line.flag("file", ["-"]) }),
        _ => Err("give either `file` or `pipeline`".to_owned()),
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct FollowJob {
    /// The job's ID.
    job: String,
    /// How long to wait. The job continues afterwards. Default: 45.
    seconds: Option<u32>,
    /// The tenant. Default: the user's.
    tenant: Option<String>,
}

fn follow_job(input: FollowJob) -> Result<Line, String> {
    let line = Line::new("job watch").flag("tenant", input.tenant).names([input.job]);
    Ok(Line { wait_seconds: Some(input.seconds.unwrap_or(WAIT_SECONDS_DEFAULT)), ..line })
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct JobLogs {
    /// The job's ID.
    job: String,
    /// Only this step.
    step: Option<String>,
    /// Only the tasks that have failed.
    #[serde(default)]
    failed: bool,
    /// The tenant. Default: the user's.
    tenant: Option<String>,
}

fn job_logs(input: JobLogs) -> Result<Line, String> {
    let line = Line::new("job logs").switch("failed", input.failed).flag("tenant", input.tenant);
    Ok(line.names([input.job]).names(input.step))
}
