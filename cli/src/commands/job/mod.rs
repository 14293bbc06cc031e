//! `palisade job`, and what other commands need to submit a job and to follow it.

pub(super) mod follow;
pub(super) mod logs;
pub(super) mod show;
mod submit;
pub(super) mod sweeps;

use std::time::Duration;

use clap::Subcommand;
use jiff::Timestamp;
use palisade_client::{
    BASE, Call, segment,
    typed::{self, Record, Request},
};
use palisade_jobs::api::{CancelJob, GET_JOB, JobRecord, LIST_JOBS, ListJobs, OneJob, QueueRecord};
use serde_json::{Value, json};

use self::follow::Submit;
pub(super) use self::submit::documents;
use crate::{
    Session,
    output::{
        self, Cell, Column, Exit, Failure, Outcome, Table, View, cell, computed, from_record,
        human, shown, text,
    },
    session::{Narrow, Whose},
    watch::WatchFlag,
};

/// Flags of `job`.
#[derive(Debug, clap::Args)]
pub struct Job {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Args)]
struct One {
    /// The job's ID
    job: String,
    #[command(flatten)]
    whose: Whose,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run a pipeline of batch tasks, or create its schedule if it has one
    #[command(name = "submit", alias = "run")]
    Run(submit::Args),
    /// Continue a failed or cancelled pipeline in a new job, without the steps that succeeded
    Rerun {
        /// The job's ID
        job: String,
        /// Why you run it again, which `job show` prints
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        #[command(flatten)]
        submit: Submit,
    },
    /// List jobs, oldest first
    #[command(visible_alias = "list")]
    Ls {
        /// Only jobs that have not ended
        #[arg(long)]
        active: bool,
        #[command(flatten)]
        whose: Whose,
        #[command(flatten)]
        narrow: Narrow,
        #[command(flatten)]
        flag: WatchFlag,
    },
    /// Show a job and its steps
    #[command(visible_alias = "get")]
    Show {
        #[command(flatten)]
        one: One,
        /// Only this step, with all its copies
        step: Option<String>,
    },
    /// Wait for a job and show its progress; fails if the job does
    Watch(One),
    /// Print the logs of a job's tasks and builds
    #[command(visible_alias = "log")]
    Logs {
        #[command(flatten)]
        one: One,
        /// Only this step
        step: Option<String>,
        /// Stream new output until the job ends
        #[arg(short, long)]
        follow: bool,
        /// Only the tasks that have failed
        #[arg(long, conflicts_with = "follow")]
        failed: bool,
    },
    /// Cancel jobs
    Cancel {
        /// Job IDs
        #[arg(required = true, value_name = "JOB")]
        jobs: Vec<String>,
        /// Also cancel the jobs that it fanned out
        #[arg(long)]
        children: bool,
        /// Also cancel its cleanup steps
        #[arg(long)]
        skip_cleanup: bool,
        #[command(flatten)]
        submit: Submit,
    },
}

pub(super) fn path(id: &str) -> String {
    format!("{BASE}/jobs/{}", segment(id))
}

/// The ID and the tenant of a job, which is all that a caller needs to have of it.
pub(super) fn selector(job: &Value) -> OneJob {
    OneJob { job: cell(job, "/id"), tenant: text(job, "/tenant").map(str::to_owned) }
}

/// A read below a job's path, in the job's tenant.
pub(super) fn below(job: &Value, rest: &str) -> Call {
    let OneJob { job, tenant } = selector(job);
    Call::get(format!("{}{rest}", path(&job))).query_some("tenant", tenant)
}

/// The tenant to name in a request about a job.
fn tenant_of(job: &JobRecord) -> Option<String> {
    (!job.tenant.is_empty()).then(|| job.tenant.clone())
}

/// Reads a job from the response of the method that has submitted it.
pub(super) fn read(job: &Value) -> Outcome<Record<JobRecord>> {
    Ok(typed::read(GET_JOB, job.clone())?)
}

impl One {
    async fn read(self, session: &Session) -> Outcome<Record<JobRecord>> {
        let request = OneJob { job: self.job, tenant: self.whose.tenant };
        Ok(session.client()?.fetch(GET_JOB, &request).await?)
    }
}

impl Job {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        match self.verb {
            Verb::Run(args) => args.run(session).await,
            Verb::Rerun { job, reason, submit } => {
                let call = Call::post(format!("{}/rerun", path(&job)));
                let input = reason.map_or_else(|| json!({}), |reason| json!({ "reason": reason }));
                submit.send(session, call.json(input)).await
            }
            Verb::Ls { active, whose, narrow, flag } => {
                let request = ListJobs { tenant: whose.tenant, job: None, active };
                let call = narrow.say(Request::new(LIST_JOBS, &request)?.call);
                flag.list::<Jobs>(session, call).await
            }
            Verb::Show { one, step } => {
                show::print(session, one.read(session).await?, step.as_deref()).await
            }
            Verb::Watch(one) => {
                let job = one.read(session).await?;
                follow::to_end(session, &session.client()?, &job.body).await
            }
            Verb::Logs { one, step, follow, failed } => {
                let (job, client) = (one.read(session).await?, session.client()?);
                let selection = logs::Selection { step: step.as_deref(), failed, follow };
                logs::print(&client, &job.body, selection).await
            }
            Verb::Cancel { jobs, children, skip_cleanup, submit } => {
                // `job logs` takes a step after the job, but that must not cancel all of the job here.
                if let Some(other) = jobs.iter().skip(1).find(|job| !job.starts_with("jb_")) {
                    return Err(Failure::new(
                        Exit::NotFound,
                        format!("there is no job {other:?}, so nothing was cancelled"),
                    )
                    .hint("give only IDs of jobs; a single step or copy cannot be cancelled"));
                }
                for job in session.each(&jobs) {
                    let tenant = submit.whose.tenant.clone();
                    submit
                        .cancel(
                            session,
                            CancelJob { job: job.clone(), tenant, children, skip_cleanup },
                        )
                        .await?;
                }
                Ok(())
            }
        }
    }
}

/// Whether a name that the user gave means a step. `extract` also means its copies, such as `extract.0`.
fn selects(given: &str, step: &str) -> bool {
    step.strip_prefix(given).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

fn no_such_step(job: &JobRecord, name: &str) -> Failure {
    Failure::new(Exit::NotFound, format!("the job has no step {name:?}"))
        .hint(format!("`palisade job show {}` lists its steps", job.id))
}

/// For how long a job or a step ran, or has been running, without its waits for a node.
fn duration(
    started_at: Option<&str>,
    finished_at: Option<&str>,
    queue: Option<&QueueRecord>,
    now: Timestamp,
) -> String {
    let time = |text: Option<&str>| text?.parse::<Timestamp>().ok();
    let Some(start) = time(started_at) else { return "-".to_owned() };
    let waiting_since = time(queue.and_then(|queue| queue.since.as_deref()));
    let end = waiting_since.or(time(finished_at)).unwrap_or(now);
    let waited = Duration::from_millis(queue.map_or(0, |queue| queue.waited_ms));
    match (end.duration_since(start).as_secs_f64() - waited.as_secs_f64()).max(0.0) {
        seconds if seconds < 100.0 => format!("{seconds:.1}s"),
        seconds => human::span(seconds as i64),
    }
}

fn duration_of(job: &JobRecord) -> String {
    duration(
        job.started_at.as_deref(),
        job.finished_at.as_deref(),
        job.queue.as_ref(),
        Timestamp::now(),
    )
}

/// Who submitted a job, with the name of an API token.
fn creator(job: &JobRecord) -> String {
    match &job.token_name {
        Some(name) => format!("{name} ({})", job.created_by),
        None => job.created_by.clone(),
    }
}

/// `<succeeded>/<all>`
fn steps_done(job: &JobRecord) -> String {
    format!("{}/{}", job.steps.done, job.steps.total)
}

fn message(job: &JobRecord) -> String {
    shown(if job.error.is_empty() { &job.message } else { &job.error })
}

/// How jobs are shown.
struct Jobs;

impl View for Jobs {
    const KIND: &'static str = "job";

    fn table(jobs: &[Value], wide: bool) -> Table {
        let columns = [
            Column::text("ID", "/id"),
            Column::text("TEMPLATE", "/template"),
            Column::text("SUBJECT", "/subject"),
            computed("STATE", |job| {
                from_record(job, |job: &JobRecord| job.shown_state().to_owned())
            }),
            computed("STEPS", |job| from_record(job, steps_done)),
            Column::new("AGE", Cell::Age("/createdAt")),
            computed("DURATION", |job| from_record(job, duration_of)),
            Column::text("TENANT", "/tenant").wide(),
            computed("BY", |job| from_record(job, creator)).wide(),
            Column::text("PARENT", "/parent").wide(),
            computed("MESSAGE", |job| from_record(job, message)),
        ];
        output::tabulate(jobs, wide, &columns)
    }
}

#[cfg(test)]
mod tests {
    use palisade_jobs::api::StepRecord;

    use super::*;
    use crate::samples::sample;

    #[test]
    fn the_name_of_a_step_selects_its_copies() {
        assert!(selects("extract", "extract") && selects("extract", "extract.10"));
        assert!(!selects("extract", "extract-more") && !selects("extract.1", "extract.10"));
    }

    #[test]
    fn a_pipeline_has_failed_only_when_no_work_is_left() {
        let state = |job: &Value| sample::<JobRecord>(job.clone()).shown_state().to_owned();
        let mut job = json!({"template": "pipeline", "state": "failed"});
        assert_eq!(state(&job), "running");
        job["queue"] = json!({"since": "then"});
        assert_eq!(state(&job), "waiting");
        job["finishedAt"] = json!("now");
        assert_eq!(state(&job), "failed");
        assert_eq!(state(&json!({"template": "up", "state": "failed"})), "failed");
    }

    #[test]
    fn a_state_of_a_later_release_is_shown_and_is_no_success() {
        let job: JobRecord = sample(json!({"state": "timedOut", "finishedAt": "now"}));
        assert_eq!(job.shown_state(), "timedOut");
        assert_ne!(job.state, palisade_jobs::JobState::Done);
    }

    #[test]
    fn a_sweep_that_has_started_is_running() {
        let mut sweep: StepRecord = sample(json!({"kind": "batch.join", "state": "queued"}));
        assert_eq!(sweep.shown_state(), "queued");
        sweep.started_at = Some("then".to_owned());
        assert_eq!(sweep.shown_state(), "running");
    }

    #[test]
    fn a_failed_job_counts_its_failures() {
        let mut job = json!({"id": "j", "template": "pipeline", "error": "t.1", "steps": {"total": 13, "failed": 3}});
        assert_eq!(follow::failure(&sample(job.clone())).notes, ["3 of 13 steps failed"]);

        let copies = json!({"total": 12, "done": 9, "failed": 3});
        job["sweeps"] =
            json!([{"step": "t", "copies": copies, "failedIndexes": [1, 5, 9]}, {"step": "u"}]);
        let failure = follow::failure(&sample(job));
        assert_eq!(
            failure.notes,
            ["t: 3 of 12 copies failed, 9 done", "  failed indexes: 1, 5, 9"]
        );
        assert!(failure.hint.unwrap().contains("job logs j --failed"));
    }

    #[test]
    fn the_waits_for_a_node_are_not_part_of_a_duration() {
        let at = |second: u32| format!("2027-01-01T00:00:{second:02}Z");
        let shown = |finished_at: Option<&str>, queue: Value| {
            duration(Some(&at(0)), finished_at, Some(&sample(queue)), at(50).parse().unwrap())
        };
        assert_eq!(shown(None, json!({"since": at(0)})), "0.0s");
        assert_eq!(shown(None, json!({"waitedMs": 30_000})), "20.0s");
        assert_eq!(shown(Some(&at(32)), json!({"waitedMs": 30_000})), "2.0s");
    }
}
