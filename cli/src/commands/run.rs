//! `palisade run`: a pipeline of one task.

use std::{io::IsTerminal, ops::ControlFlow, pin::pin, time::Duration};

use futures::future::{Either, select};
use palisade_client::{BASE, Call, Client, edge};
use palisade_jobs::api::{CANCEL_JOB, CancelJob, GET_JOB, JobState, OneJob, StepRecord};
use palisade_tunnel::Tunnel;
use serde_json::{Map, Value, json};

use super::job::{
    below,
    follow::{Submit, failure, interruptible, pause, steps_of, update},
    logs, selector,
};
use crate::{
    Session,
    args::{key_value, positive_duration},
    commands::tunnel::{
        self,
        attach::{self, Input, Stdout},
    },
    output::{self, Exit, Failure, Outcome, Progress, shown},
};

/// The name of the pipeline's only step.
const STEP: &str = "task";
/// A task that starts sooner than this gets no progress line.
const QUIET: Duration = Duration::from_secs(1);
/// The pause before a tunnel that could not be opened is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// How long the tunnel to an attempt that has already ended may take to become ready.
const READY_LIMIT: Duration = Duration::from_secs(15);
/// The exit code of a command that `SIGPIPE` has ended.
const BROKEN_PIPE: i32 = 141;
/// A shell adds this to the number of the signal that ended a command.
const SIGNALLED: i32 = 128;
/// A shell's exit codes for a program that cannot be started, by the code of the failure.
const NOT_STARTED: [(&str, i32); 2] = [("COMMAND_NOT_EXECUTABLE", 126), ("COMMAND_NOT_FOUND", 127)];
/// How long a cancelled task may take to stop.
const STOP_LIMIT: Duration = Duration::from_secs(15);

/// Flags of `run`.
#[derive(Debug, clap::Args)]
pub struct Run {
    /// Run the command in a container of this image
    #[arg(long)]
    image: Option<String>,
    /// Pass standard input to the command
    #[arg(short = 'i', long, visible_alias = "interactive", conflicts_with_all = ["no_wait", "retries"])]
    stdin: bool,
    /// Set an environment variable; can be repeated
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = key_value)]
    env: Vec<(String, String)>,
    /// CPU to reserve, such as 0.5 or 500m
    #[arg(long)]
    cpu: Option<String>,
    /// Memory to reserve and to limit the task to, such as 512MiB
    #[arg(long, value_name = "SIZE")]
    memory: Option<String>,
    /// GPUs to reserve, which no other instance gets meanwhile
    #[arg(long, value_name = "COUNT")]
    gpus: Option<u32>,
    /// Run on this node
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Run in this pool [default: default]
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// Start before the tenant's tasks of a lower priority [default: 0]
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    priority: Option<i64>,
    /// Try again this many times if the command fails
    #[arg(long, value_name = "COUNT")]
    retries: Option<u32>,
    /// Pass on the standard output of every attempt, even to a file or a pipe that has that of a failed one
    #[arg(long, requires = "retries")]
    all_output: bool,
    /// Stop an attempt that takes longer than this
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    time_limit: Option<Duration>,
    /// The name under which `job ls` lists it
    #[arg(long, default_value = "run")]
    name: String,
    #[command(flatten)]
    submit: Submit,
    /// The program and its arguments; optional with --image
    #[arg(last = true, required_unless_present = "image", value_name = "COMMAND")]
    command: Vec<String>,
}

impl Run {
    fn pipeline(&self) -> Value {
        let env: Map<String, Value> =
            self.env.iter().map(|(name, value)| (name.clone(), json!(value))).collect();
        let asked = [("cpu-request", &self.cpu), ("memory-limit", &self.memory)].into_iter();
        let asked: Map<String, Value> = asked
            .filter_map(|(name, value)| Some((name.to_owned(), json!(value.as_ref()?))))
            .collect();
        let mut step = json!({
            "name": STEP,
            "task": { "command": self.command, "image": self.image, "env": env },
            "resources": { "cpumem": asked },
            "placement": { "includes": Vec::from_iter(&self.node) },
            "pool": self.pool,
            "retries": self.retries,
            "timeout": self.time_limit.map(|limit| format!("{}ms", limit.as_millis())),
        });
        if let Some(count) = self.gpus {
            step["resources"][palisade_node_config::counted::GPU] = count.into();
        }
        if !self.submit.no_wait {
            step["attach"] = json!({ "stdin": self.stdin });
        }
        let mut pipeline = json!({ "name": self.name, "steps": [step] });
        if let Some(priority) = self.priority {
            pipeline["priority"] = priority.into();
        }
        pipeline
    }

    pub(super) async fn run(self, session: &Session) -> Outcome {
        let call = Call::post(format!("{BASE}/jobs")).json(self.pipeline());
        if self.submit.no_wait || self.submit.dry_run {
            return self.submit.send(session, call).await;
        }
        let client = session.client()?;
        let job = client.call(self.submit.whose.say(call)).await?.body;
        let input = if self.stdin { Input::Pipe } else { Input::Empty };
        let mixes_attempts = self.all_output || std::io::stdout().is_terminal();
        let step = interruptible(session, &job, stream(&client, &job, input, mixes_attempts)).await;
        let step = step.map_err(|failure| match self.stdin {
            true => failure.note("the task is killed unless it has received all of its input"),
            false => failure,
        })?;
        exit_with(exit_code(&client, &job, &step).await?)
    }
}

/// Copies the streams of a job's task, and returns its exit code. A signal or `--timeout` cancels the job.
pub(super) async fn in_foreground(session: &Session, job: &Value, input: Input) -> Outcome<i32> {
    let (client, signal, id) = (session.client()?, tunnel::stop_signal()?, selector(job).job);
    let stopped = async {
        match session.timeout() {
            Some(limit) => edge::within(limit, signal).await,
            None => Some(signal.await),
        }
    };
    let signal = match select(pin!(stream(&client, job, input, true)), pin!(stopped)).await {
        Either::Left((step, _)) => {
            let step = step?;
            let failed_with = failure_code(&step);
            if let Some((_, code)) = NOT_STARTED.iter().find(|(name, _)| failed_with == Some(*name))
            {
                output::say(shown(&step.message));
                return Ok(*code);
            }
            return exit_code(&client, job, &step).await;
        }
        Either::Right((signal, rest)) => {
            cancel(&client, job).await?;
            // Leaving would kill the task at once, so give it time for its stop signal. The cancel decides the result.
            edge::within(STOP_LIMIT, select(rest, pin!(tunnel::stop_signal()?))).await;
            signal
        }
    };
    match signal {
        Some(signal) => std::process::exit(SIGNALLED + signal),
        None => Err(Failure::new(
            Exit::TimedOut,
            format!("job {id} did not end in time, and is cancelled"),
        )),
    }
}

/// Waits until a job's task has started, and fails if it cannot. How it exits does not matter.
pub(super) async fn in_background(session: &Session, job: &Value) -> Outcome {
    let (client, shown_by) =
        (session.client()?, format!("palisade job show {}", selector(job).job));
    let look = async || -> Outcome<ControlFlow<(), String>> {
        let steps = steps_of(&client, job).await?;
        let Some(current) = steps.iter().find(|step| !logs::has_finished(step)) else {
            let has_run = |task: &StepRecord| {
                task.state == JobState::Done || failure_code(task) == Some("EXIT_CODE")
            };
            if steps.last().is_some_and(has_run) {
                return Ok(ControlFlow::Break(()));
            }
            return Err(failure(&client.fetch(GET_JOB, &selector(job)).await?.value));
        };
        if current.output.get("started") == Some(&Value::Bool(true)) {
            return Ok(ControlFlow::Break(()));
        }
        let message = if current.message.is_empty() { "queued" } else { &current.message };
        Ok(ControlFlow::Continue(message.to_owned()))
    };
    session.until(&shown_by, look).await
}

/// Why the task of a finished step has failed.
fn failure_code(step: &StepRecord) -> Option<&str> {
    step.output.get("failureCode")?.as_str()
}

/// That of a task which has run.
fn own_exit_code(step: &StepRecord) -> Option<i64> {
    step.output.get("exitCode")?.as_i64()
}

/// Ends with a task's exit code, which is not one of this program's own. The output is flushed by now.
pub(super) fn exit_with(code: i32) -> Outcome {
    if code == 0 { Ok(()) } else { std::process::exit(code) }
}

/// That of the task of a finished step.
async fn exit_code(client: &Client, job: &Value, step: &StepRecord) -> Outcome<i32> {
    match (step.state.known(), own_exit_code(step)) {
        (Some(JobState::Done), _) => Ok(0),
        (Some(JobState::Failed), Some(code @ 1..=255)) => {
            // A plain exit code speaks for itself.
            if failure_code(step) != Some("EXIT_CODE") {
                output::say(shown(&step.message));
            }
            Ok(i32::try_from(code).unwrap_or(1))
        }
        _ => Err(failure(&client.fetch(GET_JOB, &selector(job)).await?.value)),
    }
}

async fn cancel(client: &Client, job: &Value) -> Outcome {
    let OneJob { job, tenant } = selector(job);
    match client.fetch(CANCEL_JOB, &CancelJob { job, tenant, ..CancelJob::default() }).await {
        Err(error) if !error.is("INVALID_STATE") => Err(error.into()),
        _ => Ok(()),
    }
}

/// What has become of an attempt.
enum Attempt {
    /// It has started, and the tunnel carries its streams.
    Started(Box<Tunnel>),
    /// It has ended without having run.
    NotStarted,
    /// There is none, because this step has finished.
    None(Box<StepRecord>),
}

/// Copies the streams of each attempt, and returns the finished step. It fails unless all output was written (`RUN-1`).
///
/// A program that reads stdout would take the output of several attempts for one result. So unless `mixes_attempts`, it gets
/// that of one at most, and a later success is a failure.
async fn stream(
    client: &Client,
    job: &Value,
    input: Input,
    mixes_attempts: bool,
) -> Outcome<StepRecord> {
    let (mut attempt, mut stdout) = (0, Stdout::default());
    loop {
        attempt += 1;
        let tunnel = match await_attempt(client, job, attempt).await? {
            Attempt::Started(tunnel) => *tunnel,
            Attempt::NotStarted => continue,
            Attempt::None(step) if stdout.is_withheld && step.state == JobState::Done => {
                return Err(withheld(job));
            }
            Attempt::None(step) => return Ok(*step),
        };
        stdout.is_withheld = stdout.is_used && !mixes_attempts;
        if stdout.is_withheld {
            output::say(format!(
                "attempt {attempt}; its standard output is withheld, which --all-output prevents"
            ));
        } else if attempt > 1 {
            output::say(format!("attempt {attempt}"));
        }
        if !attach::copy(tunnel, input, &mut stdout)
            .await
            .map_err(|failure| incomplete(job, failure))?
        {
            // Stdout was closed: cancel the job, as `SIGPIPE` would end a local command.
            cancel(client, job).await?;
            std::process::exit(BROKEN_PIPE);
        }
    }
}

/// Shows the step's progress until an attempt has started. The task waits for the tunnel, so that can be tried again.
async fn await_attempt(client: &Client, job: &Value, attempt: usize) -> Outcome<Attempt> {
    let call = below(job, &format!("/steps/{STEP}/attach")).query("attempt", attempt);
    let open = || Box::pin(tunnel::open(client, call.clone()));
    let started = |tunnel| Attempt::Started(Box::new(tunnel));
    let (since, mut opening, mut progress) = (edge::now(), None, None::<Progress>);
    loop {
        let mut steps = steps_of(client, job).await?;
        let step = steps.pop().ok_or_else(|| Failure::new(Exit::Error, "the job has no step"))?;
        let attempts = step.attempts;
        if logs::has_finished(&step) && attempts < attempt {
            return Ok(Attempt::None(Box::new(step)));
        }
        if logs::has_finished(&step) || attempts > attempt {
            if own_exit_code(&step).is_none() && step.state != JobState::Done {
                return Ok(Attempt::NotStarted);
            }
            let opened = edge::within(READY_LIMIT, opening.unwrap_or_else(open)).await;
            let silent = || Err(Failure::new(Exit::Unavailable, "the node does not respond"));
            return opened.unwrap_or_else(silent).map(started).map_err(|why| incomplete(job, why));
        }
        // An approval can come before the task.
        let current = steps.iter().find(|one| !logs::has_finished(one)).unwrap_or(&step);
        if since.elapsed() > QUIET && !current.message.is_empty() {
            update(
                progress.get_or_insert_default(),
                current.queue.as_ref(),
                &[],
                &shown(&current.message),
            );
        }
        if attempts < attempt || step.node.is_none() {
            pause(since).await;
            continue;
        }
        match select(opening.take().unwrap_or_else(open), pin!(pause(since))).await {
            Either::Left((Ok(tunnel), _)) => return Ok(started(tunnel)),
            Either::Left((Err(failure), _)) if failure.exit == Exit::Unavailable => {
                edge::sleep(RETRY_PAUSE).await;
            }
            Either::Left((Err(failure), _)) => return Err(incomplete(job, failure)),
            Either::Right(((), unfinished)) => opening = Some(unfinished),
        }
    }
}

fn withheld(job: &Value) -> Failure {
    let id = selector(job).job;
    Failure::new(
        Exit::Error,
        "the task has succeeded, but standard output has the output of an attempt that failed",
    )
    .hint(format!(
        "`palisade job logs {id}` has each attempt; `--all-output` passes on the output of all"
    ))
}

fn incomplete(job: &Value, failure: Failure) -> Failure {
    let (id, detail) = (selector(job).job, format!("the output is incomplete: {}", failure.detail));
    Failure { detail, ..failure }.hint(format!(
        "the task may still run: see `palisade job show {id}`, or stop it with `palisade job cancel {id}`"
    ))
}
