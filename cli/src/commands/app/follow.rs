//! Follows the job of a deploy, and explains its failure.

use std::{collections::BTreeSet, time::Duration};

use palisade_client::{BASE, Call, Client, edge, segment};
use palisade_contract::node::InstancePhase;
use palisade_jobs::api::JobRecord;
use serde_json::Value;

use super::{
    responses::{
        AppRecord, JobState, Member, Plan, Step, StepOutput, printable, read_job, read_steps,
    },
    target::Target,
};
use crate::{
    Session,
    commands::{
        job::{
            below,
            follow::{interruptible, pause},
        },
        responses::workload,
        stored,
        wait::log_of_removed,
    },
    output::{self, Exit, Failure, Outcome, Progress, cell, style::Style},
    session::Whose,
};

/// How much of a failed step's or instance's output is shown.
const LOG_LINES: usize = 30;
/// When a deploy without progress is first reported.
const SLOW_STEP: Duration = Duration::from_secs(60);
const LOG_LIMIT: Duration = Duration::from_secs(5);
const CERTIFICATE_LIMIT: Duration = Duration::from_secs(60);

/// Waits for the job in the response of `up`, `rollback` or `down`, and fails unless it succeeds. Returns whether it
/// changed anything: a deploy with `--pull` finds that out only as it runs. `approval_limit` ends only a wait for approval.
pub(super) async fn to_end(
    session: &Session,
    client: &Client,
    target: &Target,
    plan: &Plan,
    approval_limit: Option<Duration>,
) -> Outcome<bool> {
    let Some(job) = plan.job_reference() else { return Ok(false) };
    let watching = Box::pin(interruptible(session, &job, watch(client, &job, approval_limit)));
    let replaced = Some(plan.version.saturating_sub(1));
    let (ended, steps) = super::stop_hooks::reporting(client, target, replaced, watching).await?;
    if ended.state == JobState::Done {
        return Ok(!steps.iter().any(|step| StepOutput::of(step).unchanged));
    }
    Err(failure(client, target, &job, &ended, &steps).await)
}

async fn watch(
    client: &Client,
    job: &Value,
    approval_limit: Option<Duration>,
) -> Outcome<(JobRecord, Vec<Step>)> {
    let (mut progress, mut reported) = (Progress::new(), BTreeSet::new());
    let mut since = edge::now();
    let (begin, mut stall) = (since, Stall::default());
    loop {
        let now = read_job(client, job).await?;
        let mut steps = read_steps(client, job).await?;
        steps.sort_by_key(|step| step.finished_at.clone());

        for step in steps.iter().filter(|step| step.state == JobState::Done) {
            if reported.insert(step.name.clone()) {
                since = edge::now();
                if let Some(line) = result(step)
                    && !Style::current().is_quiet
                {
                    progress.line(&line);
                }
                remarks(step).for_each(|line| progress.line(&line));
            }
        }
        if now.finished_at.is_some() {
            // A switch that fails afterwards has still set data aside.
            let unfinished = steps.iter().filter(|step| step.state != JobState::Done);
            unfinished.flat_map(remarks).for_each(|line| progress.line(&line));
            return Ok((now, steps));
        }

        let running = steps.iter().filter(|step| step.state == JobState::Running);
        if let Some(limit) = approval_limit.filter(|limit| since.elapsed() >= *limit)
            && let Some(approval) = running.clone().find_map(|step| StepOutput::of(step).approval)
        {
            let (id, limit) = (cell(job, "/id"), output::human::limit(limit));
            let detail = format!("job {id} still waits for approval {approval} after {limit}");
            return Err(Failure::new(Exit::TimedOut, detail).hint(format!(
                "it runs once it is approved; follow it with `palisade job watch {id}`, or stop it with `palisade job cancel {id}`"
            )));
        }

        if let Some(time) = stall.observe(&steps, begin.elapsed()) {
            for line in running.clone().filter_map(|step| slow(job, step, time)) {
                progress.line(&line);
            }
        }

        let mut lines = Vec::from_iter(running.filter_map(activity));
        // Several steps can wait for the same service.
        lines.sort();
        lines.dedup();
        // Without a terminal each change is a line, so the passing states of a quick step are left out.
        if !lines.is_empty() && (output::is_live() || since.elapsed() > Duration::from_secs(2)) {
            progress.update(&lines.join("; "));
        }
        pause(since).await;
    }
}

/// Notices when a deploy makes no progress. A message that a step has shown before is none.
#[derive(Default)]
struct Stall {
    seen: BTreeSet<(String, bool, String)>,
    progressed_at: Duration,
    /// The length at which it was last reported.
    reported: Duration,
}

impl Stall {
    /// Returns the time without progress when that reaches [`SLOW_STEP`], and each time that it doubles.
    fn observe(&mut self, steps: &[Step], now: Duration) -> Option<Duration> {
        for step in steps {
            let state = (step.name.clone(), step.state == JobState::Done, step.message.clone());
            if self.seen.insert(state) {
                (self.progressed_at, self.reported) = (now, Duration::ZERO);
            }
        }
        let due = SLOW_STEP.max(self.reported * 2);
        if now < self.progressed_at + due {
            return None;
        }
        self.reported = due;
        Some(due)
    }
}

/// What to say about a step that may hang.
fn slow(job: &Value, step: &Step, time: Duration) -> Option<String> {
    let (id, time) = (cell(job, "/id"), output::human::limit(time));
    let state = match split(step) {
        ("", name) => format!(
            "{name} still runs after {time}; `palisade job logs {id} {name}` shows its output"
        ),
        ("wait", name) => format!(
            "{name} is not ready after {time}; the deploy waits until its update.healthDeadline"
        ),
        _ => return None,
    };
    Some(format!("warning: {state}, and `palisade job cancel {id}` takes the deploy back"))
}

/// What a step does, and to which service. A one-off step has only the service's name.
fn split(step: &Step) -> (&str, &str) {
    let name = step.name.as_str();
    name.split_once(':').unwrap_or(("", name))
}

fn result(step: &Step) -> Option<String> {
    match split(step) {
        ("", name) => Some(format!("{name}: completed")),
        ("remove", name) => Some(format!("{name}: removed")),
        ("data", "snapshot") if stored::is_skipped(&step.message) => None,
        ("wait" | "pull", _) | ("data", "snapshot" | "switch" | "take-over") => activity(step),
        _ => None,
    }
}

/// The warning and the note of a step that handles the app's data.
fn remarks(step: &Step) -> impl Iterator<Item = String> {
    let (phase, _) = split(step);
    let StepOutput { warning, note, .. } = StepOutput::of(step);
    let remarks = [("warning", warning), ("note", note)].into_iter();
    remarks
        .filter(move |_| phase == "data")
        .filter_map(|(kind, text)| Some(format!("{kind}: {}", printable(&text?))))
}

fn activity(step: &Step) -> Option<String> {
    if step.message.is_empty() {
        return None;
    }
    let subject = match split(step) {
        ("data", "fill" | "switch" | "resume") => "restore",
        (_, name) => name,
    };
    Some(format!("{subject}: {}", printable(&step.message)))
}

async fn failure(
    client: &Client,
    target: &Target,
    job: &Value,
    ended: &JobRecord,
    steps: &[Step],
) -> Failure {
    let (id, app) = (cell(job, "/id"), &target.name);
    let failed: Vec<_> = steps.iter().filter(|step| step.state == JobState::Failed).collect();
    let reasons = Vec::from_iter(failed.iter().filter_map(|step| activity(step))).join("; ");
    let detail = if !reasons.is_empty() {
        format!("app {app}: {reasons}")
    } else if let Some(by) = &ended.cancelled_by
        && !by.is_empty()
    {
        format!("app {app}: job {id} was cancelled by {by}")
    } else if ended.error.is_empty() {
        format!("app {app}: the job was cancelled")
    } else {
        format!("app {app}: {}", ended.error)
    };
    let mut failure = Failure::new(Exit::Error, detail).hint(format!(
        "`palisade ps --app {app}` shows what runs now, and `palisade job show {id}` shows each step"
    ));

    let aftermath = super::aftermath::Aftermath::of(steps);
    for step in failed {
        let (_, service) = split(step);
        let read = aftermath.log_of(client, job, service, LOG_LINES);
        let found = match edge::within(LOG_LIMIT, read).await.flatten() {
            None => log_of(client, target, job, step).await,
            found => found,
        };
        let Some((name, log)) = found else {
            continue;
        };

        let lines: Vec<_> = log.lines().collect();
        let last = &lines[lines.len().saturating_sub(LOG_LINES)..];
        failure.notes.extend(last.iter().map(|line| format!("{name} | {line}")));
    }
    aftermath.add_to(failure)
}

/// The output of a one-off step, or of an instance that did not become healthy. Best effort.
async fn log_of(
    client: &Client,
    target: &Target,
    job: &Value,
    step: &Step,
) -> Option<(String, String)> {
    let (name, call) = match (split(step), step.logs) {
        (("", name), attempt @ 1..) => {
            let call = below(job, &format!("/steps/{}/logs", segment(name)));
            (name.to_owned(), call.query("attempt", attempt))
        }
        (("wait" | "start", service), _) => {
            let app = target.find(client).await.ok()??;
            let member = app.member(service)?;
            if let Ok(workload) = workload(client, &member.name, &app.whose()).await
                && let Some(log) =
                    log_of_removed(client, &workload, &app.instances, LOG_LINES).await
            {
                return Some(log);
            }

            let unhealthy = app
                .instances_of(member)
                .filter(|instance| instance.status.phase != InstancePhase::Healthy);
            let instance = unhealthy.max_by_key(|instance| instance.version)?;
            let call = Call::get(format!("{BASE}/instances/{}/logs", instance.id));
            (
                instance.name.clone(),
                Whose::named(&instance.tenant).say(call).query("tail", LOG_LINES),
            )
        }
        _ => return None,
    };

    let read = async { client.stream(call.query("follow", false)).await.ok()?.text().await.ok() };
    Some((name, edge::within(LOG_LIMIT, read).await??))
}

/// The app's record once its URLs have their certificates, or as it is when that takes too long.
pub(super) async fn with_certificates(client: &Client, target: &Target) -> Outcome<AppRecord> {
    let (begin, mut progress) = (edge::now(), Progress::new());
    loop {
        let app = target.read(client).await?;
        match app.urls.iter().find(|url| url.awaits_certificate) {
            Some(url) if begin.elapsed() < CERTIFICATE_LIMIT => {
                progress.update(&format!("{}: waiting for its certificate", printable(&url.url)));
            }
            _ => return Ok(app),
        }
        pause(begin).await;
    }
}

/// A service may have crashed while its deploy was waiting for the others. Without `among`, all services count.
pub(super) fn check_nothing_is_down(app: &AppRecord, among: Option<&BTreeSet<String>>) -> Outcome {
    let is_down = |member: &&Member| {
        member.healthy < member.desired
            && among.is_none_or(|services| services.contains(&member.service))
            && !member.is_stopped()
            && (member.healthy == 0 || member.state == "degraded")
    };
    let Some(member) = app.members.iter().find(is_down) else { return Ok(()) };

    let (name, service) = (&app.name, &member.service);
    Err(Failure::new(Exit::Error, format!("app {name}: {service}: {}", printable(&member.message)))
        .hint(format!("`palisade logs --app {name} {service}` shows its output")))
}

#[cfg(test)]
mod tests {
    use palisade_client::stub::{Stub, client};
    use serde_json::json;

    use super::*;
    use crate::samples;

    #[test]
    fn the_steps_for_data_report_their_results_and_remarks() {
        for (name, message, output, expected) in [
            ("data:snapshot", "took s1", json!({"snapshot": "s1"}), "snapshot: took s1"),
            ("data:snapshot", "", json!({}), ""),
            ("data:snapshot", "skipped", json!({"warning": "no space"}), "warning: no space"),
            ("data:fill", "copying", json!({}), ""),
            ("data:switch", "done", json!({"note": "kept"}), "restore: done|note: kept"),
        ] {
            let step: Step =
                samples::sample(json!({"name": name, "message": message, "output": output}));
            assert_eq!(
                Vec::from_iter(result(&step).into_iter().chain(remarks(&step))).join("|"),
                expected
            );
        }
    }

    #[test]
    fn a_deploy_is_slow_only_while_its_steps_report_nothing_new() {
        let mut stall = Stall::default();
        let mut observe = |message: &str, seconds: u64| {
            let step = json!({"name": "wait:db", "state": "running", "message": message});
            let reported = stall.observe(&[samples::sample(step)], Duration::from_secs(seconds));
            reported.map(|time| time.as_secs())
        };
        assert_eq!(observe("copying: 1 GiB", 0), None);
        assert_eq!(observe("copying: 2 GiB", 70), None);
        assert_eq!(observe("starting", 140), None);
        assert_eq!(observe("restarting", 150), None);

        assert_eq!(observe("starting", 210), Some(60));
        assert_eq!(observe("restarting", 211), None);
        assert_eq!(observe("starting", 270), Some(120));
    }

    #[test]
    fn the_approval_limit_ends_only_a_wait_for_approval() {
        for (state, exit) in [("running", Some(Exit::TimedOut)), ("done", None)] {
            let gate =
                json!({"name": "app:approve", "state": state, "output": {"approval": "ap_1"}});
            let job = samples::complete::<JobRecord>(json!({"id": "j"}));
            let finished = samples::complete::<JobRecord>(json!({"finishedAt": "now"}));
            let steps = json!({"items": [samples::complete::<Step>(gate)]});
            let bodies = [job.clone(), steps.clone(), finished, steps];
            let stub = Stub::new(bodies.map(|body| (200, body)).to_vec());
            let client = client(vec![stub.address()], Duration::from_secs(30));
            let ended = crate::small_runtime().unwrap().block_on(watch(
                &client,
                &job,
                Some(Duration::ZERO),
            ));
            assert_eq!(ended.err().map(|failure| failure.exit), exit);
        }
    }
}
