//! Waits for a job, with one live line for it and for each job that it fans out.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use futures::future::{Either, select};
use indicatif::MultiProgress;
use palisade_client::{
    Answer, BASE, Call, Client, edge,
    typed::{Record, Request},
};
use palisade_contract::warning::NOT_HONOURED_OUTPUT;
use palisade_jobs::api::{
    CANCEL_JOB, CancelJob, JobRecord, JobState, LIST_JOBS, LIST_STEPS, ListJobs, ListSteps, OneJob,
    QueueRecord, StepRecord, SweepRecord,
};
use serde_json::Value;

use super::{Jobs, duration_of, selector, steps_done, sweeps};
use crate::{
    Session,
    commands::{approval, node::print_change},
    committed::require_readable,
    output::{self, Exit, Failure, Format, Outcome, Progress, cell, human, shown, text, word},
    session::Whose,
};

const POLL_FIRST: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(250);
/// The longest pause during [`SHORT_JOB`], within which most deploys end.
const POLL_SHORT_MAX: Duration = Duration::from_millis(100);
const SHORT_JOB: Duration = Duration::from_secs(20);
/// The most live lines at once.
const LINES_MAX: usize = 12;

/// The flags of a command that submits a job.
#[derive(Debug, clap::Args)]
pub(in crate::commands) struct Submit {
    #[command(flatten)]
    pub whose: Whose,
    /// Print the job's ID and return, without waiting for its end
    #[arg(long)]
    pub no_wait: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    pub dry_run: bool,
}

impl Submit {
    pub async fn send(&self, session: &Session, call: Call) -> Outcome {
        let client = session.client()?;
        let call = self.whose.say(call);
        self.check(&client, &call).await?;
        let job = submitted(session, client.call(call.dry_run(self.dry_run)).await?)?;
        self.announce_and_wait(session, &client, &job).await
    }

    /// See [`require_job_readable`]. It applies only if the command will wait.
    pub async fn check(&self, client: &Client, call: &Call) -> Outcome {
        if self.no_wait || self.dry_run { Ok(()) } else { require_job_readable(client, call).await }
    }

    pub(crate) async fn announce_and_wait(
        &self,
        session: &Session,
        client: &Client,
        job: &Value,
    ) -> Outcome {
        let returns = self.no_wait || self.dry_run;
        if returns || matches!(session.format(), Format::Table | Format::Wide) {
            print_change::<Jobs>(session, job, "-", "submitted", self.dry_run)?;
        }
        if returns { Ok(()) } else { to_end(session, client, job).await }
    }

    pub async fn cancel(&self, session: &Session, cancel: CancelJob) -> Outcome {
        let client = session.client()?;
        let request = Request::new(CANCEL_JOB, &cancel)?.with(|call| call.dry_run(self.dry_run));
        let job = client.request(request).await?.body;
        if self.no_wait || self.dry_run {
            return print_change::<Jobs>(session, &job, "-", "is being cancelled", self.dry_run);
        }
        let ended = interruptible(session, &job, watch(&client, &job, cancel.children)).await?;
        let state = if ended[0].state == JobState::Cancelled { "cancelled" } else { "has ended" };
        print_change::<Jobs>(session, &ended[0].body, "-", state, false)
    }
}

/// Refuses a call that submits a job, if the caller could not wait for that job.
pub(crate) async fn require_job_readable(client: &Client, call: &Call) -> Outcome {
    let read = Call::get(format!("{BASE}/jobs")).query("active", true).query("limit", 1);
    if require_readable(client, read.clone()).await.is_ok() {
        return Ok(());
    }
    // The job may belong to another tenant than the caller's default one.
    let planned = client.call(call.clone().dry_run(true)).await?.body;
    require_readable(client, read.query_some("tenant", text(&planned, "/tenant"))).await
}

/// The job that a call has started. A held call fails, so that a script does not continue without its backup.
pub(crate) fn submitted(session: &Session, answer: Answer) -> Outcome<Value> {
    if answer.held {
        approval::announce(session, &answer.body)?;
        let id = cell(&answer.body, "/id");
        return Err(Failure::new(
            Exit::Conflict,
            format!("the job has not started: it waits for approval {id}"),
        )
        .hint(format!("`palisade approval show {id}` shows why")));
    }
    Ok(answer.body)
}

/// Pauses between polls: briefly at first, so that a short job is not kept waiting.
pub(crate) async fn pause(since: edge::Moment) {
    let elapsed = since.elapsed();
    let most = if elapsed < SHORT_JOB { POLL_SHORT_MAX } else { POLL_MAX };
    edge::sleep((elapsed / 10).clamp(POLL_FIRST, most)).await;
}

/// Waits for `work`. Ctrl-C and `--timeout` end the wait, and leave the job running.
pub(crate) async fn interruptible<T>(
    session: &Session,
    job: &Value,
    work: impl Future<Output = Outcome<T>>,
) -> Outcome<T> {
    let id = selector(job).job;
    let stopped = async {
        let Some(limit) = session.timeout() else {
            edge::stop_signal().await;
            return Failure::new(Exit::Error, format!("interrupted; job {id} continues"));
        };
        match edge::within(limit, edge::stop_signal()).await {
            Some(()) => Failure::new(Exit::Error, format!("interrupted; job {id} continues")),
            None => Failure::new(
                Exit::TimedOut,
                format!("job {id} has not ended after {}, and continues", human::limit(limit)),
            ),
        }
    };
    match select(pin!(stopped), pin!(work)).await {
        Either::Left((failure, _)) => Err(failure.hint(format!(
            "follow it with `palisade job watch {id}`, or stop it with `palisade job cancel {id}`"
        ))),
        Either::Right((outcome, _)) => outcome,
    }
}

/// Waits for a job and its children, and fails unless all succeed.
pub(in crate::commands) async fn to_end(
    session: &Session,
    client: &Client,
    job: &Value,
) -> Outcome {
    let family = interruptible(session, job, watch(client, job, true)).await?;
    if !matches!(session.format(), Format::Table | Format::Wide) {
        session.print::<Jobs>(&family[0].body)?;
    }
    // Ignore `last-pass` children: a volume job may retry them, so its own state decides.
    let mut judged =
        family.iter().filter(|one| one.template != "last-pass" || one.id == family[0].id);
    judged.find(|one| one.state != JobState::Done).map_or(Ok(()), |one| Err(failure(one)))
}

/// Waits for a job that only prepares a command's output, and so prints nothing on standard output.
pub(crate) async fn wait(session: &Session, client: &Client, job: &Value) -> Outcome {
    failure_at_end(session, client, job).await?.map_or(Ok(()), Err)
}

/// As [`wait`], for a command that continues after a failed job. It fails only if the wait does, as with Ctrl-C.
pub(crate) async fn failure_at_end(
    session: &Session,
    client: &Client,
    job: &Value,
) -> Outcome<Option<Failure>> {
    let ended = interruptible(session, job, watch(client, job, false)).await?;
    Ok(ended.iter().find(|one| one.state != JobState::Done).map(|one| failure(one)))
}

/// The steps of a job that has no sweep.
pub(crate) async fn steps_of(client: &Client, job: &Value) -> Outcome<Vec<StepRecord>> {
    let OneJob { job, tenant } = selector(job);
    let request = Request::new(LIST_STEPS, &ListSteps { job, tenant, ..ListSteps::default() })?;
    Ok(client.records(request).await?.into_iter().map(|step| step.value).collect())
}

/// Prints the warnings among the outputs of a job's steps.
pub(crate) async fn say_warnings(client: &Client, job: &Value) -> Outcome {
    for step in steps_of(client, job).await? {
        say_outputs_of(&step, |name| name.starts_with("warning"));
    }
    Ok(())
}

/// Prints the outputs of a step that `is_wanted` chooses by name.
pub(crate) fn say_outputs_of(step: &StepRecord, is_wanted: impl Fn(&str) -> bool) {
    let is_honoured = step.output.get(NOT_HONOURED_OUTPUT) != Some(&Value::Bool(true));
    let kind = if is_honoured { output::Harmless } else { output::NotHonoured };
    for (name, value) in step.output.iter().filter(|(name, _)| is_wanted(name)) {
        match name.as_str() {
            NOT_HONOURED_OUTPUT => {}
            "warning" => output::warn(kind, cell(value, "")),
            _ => output::say(format!("{name}: {}", cell(value, ""))),
        }
    }
}

pub(in crate::commands) fn failure(job: &JobRecord) -> Failure {
    let detail = match (job.error.as_str(), job.cancelled_by.as_deref().unwrap_or_default()) {
        ("", "") => format!("{} was cancelled", title(job)),
        ("", by) => format!("{} was cancelled by {by}", title(job)),
        (error, _) => format!("{} failed: {error}", title(job)),
    };

    let failed = job.sweeps.iter().filter(|sweep| sweep.copies.failed > 0);
    let mut notes = Vec::from_iter(failed.flat_map(sweeps::summary));
    // Copies with volumes of their own are ordinary steps, and have no summary.
    if notes.is_empty() && job.is_pipeline() && job.steps.failed > 1 {
        notes.push(format!("{} of {} steps failed", job.steps.failed, job.steps.total));
    }
    let flag = if notes.is_empty() { "" } else { " --failed" };
    let id = &job.id;
    Failure { notes, ..Failure::new(Exit::Error, detail) }
        .hint(format!("see `palisade job show {id}` and `palisade job logs {id}{flag}`"))
}

/// Shows a line about a job or a step. The reason and the place of one that waits change with each placement, and
/// the counts of a sweep with each report.
pub(in crate::commands) fn update(
    progress: &mut Progress,
    queue: Option<&QueueRecord>,
    sweeps: &[SweepRecord],
    line: &str,
) {
    let is_waiting = queue.is_some_and(|queue| queue.since.is_some() && queue.reason.is_some());
    let has_sweep = sweeps.iter().any(|sweep| sweep.copies.done > 0);
    if is_waiting || has_sweep { progress.update_slowly(line) } else { progress.update(line) }
}

fn title(job: &JobRecord) -> String {
    format!("{} {}", shown(&job.template), shown(&job.subject))
}

fn line(job: &JobRecord) -> String {
    let state = match (&job.finished_at, &job.started_at) {
        (Some(_), Some(_)) => format!("{} after {}", word(&job.state), duration_of(job)),
        (None, _) if job.cancelled_by.as_ref().is_some_and(|by| !by.is_empty()) => {
            "cancelling".to_owned()
        }
        _ => job.shown_state().to_owned(),
    };
    let mut line = format!("{}: {state}, {} steps", title(job), steps_done(job));
    // Its state does not show these failures yet.
    if job.is_pipeline() && job.finished_at.is_none() && job.steps.failed > 0 {
        line.push_str(&format!(", {} failed", job.steps.failed));
    }
    if !job.message.is_empty() {
        line.push_str(&format!(" ({})", shown(&job.message)));
    }
    line
}

/// Returns the job, and then its children.
async fn watch(client: &Client, job: &Value, children: bool) -> Outcome<Vec<Record<JobRecord>>> {
    let OneJob { job: id, tenant } = selector(job);
    let request = ListJobs { tenant, job: Some(id.clone()), active: false };
    let (begin, screen) = (edge::now(), MultiProgress::new());
    // A job that has ended has no line any more.
    let mut lines: BTreeMap<String, Option<Progress>> = BTreeMap::new();
    loop {
        let mut family = client.records(Request::new(LIST_JOBS, &request)?).await?;
        family.retain(|one| children || one.id == id);
        family.sort_by_key(|one| one.id != id);
        let (ended, open): (Vec<_>, Vec<_>) =
            family.iter().partition(|one| one.finished_at.is_some());
        // A parent ends after its children.
        for one in ended.iter().filter(|one| one.id != id).chain(ended.iter().take(1)) {
            if !matches!(lines.insert(one.id.clone(), None), Some(None)) {
                screen.suspend(|| output::say(line(one)));
            }
        }
        for one in open.iter().take(LINES_MAX) {
            let progress =
                lines.entry(one.id.clone()).or_insert_with(|| Some(Progress::among(&screen)));
            if let Some(progress) = progress {
                update(progress, one.queue.as_ref(), &one.sweeps, &line(one));
            }
        }
        if open.is_empty() && !family.is_empty() {
            return Ok(family);
        }
        pause(begin).await;
    }
}
