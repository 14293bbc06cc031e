//! Waits until a workload reaches its goal, or cannot reach it.
//!
//! The replica gives the verdict. [`Watch::next`] decides only how long to wait for each reason.

#[cfg(test)]
mod tests;

use std::time::Duration;

use palisade_client::{BASE, Call, Client, edge, segment};
use palisade_contract::{
    node::Wanted,
    released_text::failed_build,
    verdict::{self, NETWORK_PATIENCE_MS, Reason, State, Suspect, Verdict},
};
use palisade_workloads::api::{
    Change, ChangeResponse, GET_VERDICT, GetWorkloadVerdict, WorkloadResponse,
};

use super::responses::Instance;
use crate::{
    Session,
    output::{self, Exit, Failure, Outcome, Progress, on_one_line},
    session::Whose,
};

/// How long a problem must persist before it ends the wait, so that transient ones are ignored.
const SETTLED: Duration = Duration::from_millis(1500);
const POLL_FIRST: Duration = Duration::from_millis(40);
const POLL_MAX: Duration = Duration::from_millis(250);
/// How often a wait polls again for routes. They follow their instances within milliseconds, unless they were refused.
const ROUTE_POLLS_MAX: u32 = 20;
const LOG_LINES: usize = 5;
const LOG_LIMIT: Duration = Duration::from_secs(3);

/// What is waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// As many instances as wanted, of the newest version, all healthy or ended with success for good.
    Healthy,
    /// The same, and each has followed the latest restart.
    Restarted,
    /// No instance runs.
    Stopped,
    /// The workload no longer exists.
    Gone,
}

impl Goal {
    /// What a workload's own record asks for.
    pub fn of(workload: &WorkloadResponse) -> Self {
        match workload.wanted {
            Wanted::Offline => Self::Stopped,
            Wanted::Up => Self::Healthy,
        }
    }

    /// Its name in `workloads.verdict`.
    fn parameter(self) -> verdict::Goal {
        match self {
            Self::Healthy => verdict::Goal::Settled,
            Self::Restarted => verdict::Goal::Restarted,
            Self::Stopped => verdict::Goal::Stopped,
            Self::Gone => verdict::Goal::Gone,
        }
    }
}

/// What a command does about a verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Succeed,
    Poll,
    Fail(Exit),
}

/// One workload that is waited for.
#[derive(Debug)]
pub(super) struct Watch {
    name: String,
    /// The key for lookups. Names are unique only within a tenant.
    id: String,
    whose: Whose,
    goal: Goal,
    /// The version to wait for. A later one means that another change superseded it.
    version: Option<u64>,
    /// The command changed the workload.
    is_change: bool,
    standing: Option<Standing>,
}

/// The reason of the last verdict, and when it was first given.
#[derive(Clone, Copy, Debug)]
struct Standing {
    reason: Reason,
    since: Duration,
}

impl Watch {
    pub fn new(name: &str, goal: Goal) -> Self {
        Self {
            name: name.to_owned(),
            id: name.to_owned(),
            whose: Whose::default(),
            goal,
            version: None,
            is_change: false,
            standing: None,
        }
    }

    /// Pins the wait to this record's id and tenant, since names are not unique, and prints its warnings.
    pub fn of(self, response: &ChangeResponse) -> Self {
        warn(response);
        self.pinned(response)
    }

    /// As [`Self::of`], but prints nothing.
    pub(super) fn pinned(self, ChangeResponse { workload, change, .. }: &ChangeResponse) -> Self {
        let whose = Whose::named(&workload.tenant);
        Self { id: workload.id.to_string(), whose, is_change: *change == Change::Updated, ..self }
    }

    /// Looks the name up in this tenant.
    pub(super) fn among(self, whose: Whose) -> Self {
        Self { whose, ..self }
    }

    /// Waits for this version, and fails when another takes its place.
    pub(crate) fn of_version(self, version: u64) -> Self {
        Self { version: Some(version).filter(|version| *version != 0), ..self }
    }

    async fn verdict(&self, client: &Client) -> Outcome<Verdict> {
        let request = GetWorkloadVerdict {
            workload: self.id.clone(),
            tenant: self.whose.tenant.clone(),
            version: self.version,
            goal: self.goal.parameter(),
        };
        let name = &self.name;
        match client.fetch(GET_VERDICT, &request).await {
            Err(error) if error.is("NOT_FOUND") => Ok(match self.goal {
                Goal::Gone => Verdict::new(Reason::Reached, format!("{name} was removed")),
                _ => Verdict::new(
                    Reason::Removed,
                    format!("workload {name:?} was removed during the wait"),
                ),
            }),
            response => Ok(response?.value),
        }
    }

    /// The patience of a command. `now` is the time since the wait began.
    fn next(&mut self, verdict: &Verdict, now: Duration) -> Next {
        let since = match self.standing {
            Some(Standing { reason, since }) if reason == verdict.reason => since,
            _ => now,
        };
        self.standing = Some(Standing { reason: verdict.reason, since });

        let (patience, exit) = match verdict.reason {
            _ if verdict.state == State::Done => return Next::Succeed,
            // The command has done its part, and says what is left for the user.
            Reason::AwaitingPromotion | Reason::NoNode => return Next::Succeed,
            Reason::HaltedForCapacity => (Duration::ZERO, Exit::NoRoom),
            Reason::Removed => (Duration::ZERO, Exit::NotFound),
            Reason::Superseded | Reason::Paused => (Duration::ZERO, Exit::Conflict),
            _ if verdict.state == State::Failed => (Duration::ZERO, Exit::Error),
            Reason::CrashLoop | Reason::RoutesBroken | Reason::ResizeFailed => {
                (Duration::ZERO, Exit::Error)
            }
            Reason::Crashed | Reason::CannotStart | Reason::HeldBack | Reason::RevertStalled => {
                (SETTLED, Exit::Error)
            }
            Reason::NoRoom | Reason::Blocked => (SETTLED, Exit::NoRoom),
            Reason::NetworkBroken => (Duration::from_millis(NETWORK_PATIENCE_MS), Exit::Error),
            _ => return Next::Poll,
        };
        if now.saturating_sub(since) >= patience { Next::Fail(exit) } else { Next::Poll }
    }

    /// The timeout error.
    fn late(&self, last: &str, limit: Duration) -> Failure {
        Failure::new(
            Exit::TimedOut,
            format!("{} is not ready after {} s: {last}", self.name, limit.as_secs()),
        )
        .hint(format!(
            "the change continues in the background; see `palisade workload show {}`, or wait longer with --timeout",
            self.name
        ))
    }
}

fn failure(exit: Exit, verdict: Verdict) -> Failure {
    let Some(explanation) = verdict.explanation else {
        return Failure::new(exit, on_one_line(verdict.summary));
    };
    let mut failure = Failure::new(exit, on_one_line(explanation.detail)).hint(explanation.hint);
    failure.notes = explanation.notes.into_iter().map(on_one_line).collect();
    failure
}

/// Waits for all the workloads, and prints progress on stderr.
pub(super) async fn wait(client: &Client, mut watches: Vec<Watch>, session: &Session) -> Outcome {
    let limit = session.wait_limit();
    // Without --timeout, the limit counts from the last progress, because a large rollout takes long.
    let mut best_progress = 0;
    let mut advanced_at = Duration::ZERO;
    let mut log = Log::default();
    let begin = edge::now();
    let mut progress = Progress::new();
    let mut pause = POLL_FIRST;
    let mut route_polls = 0;

    while let Some(watch) = watches.first_mut() {
        let verdict = watch.verdict(client).await?;
        let (elapsed, summary) = (begin.elapsed(), on_one_line(verdict.summary.clone()));
        let has_advanced = verdict.progress > best_progress || verdict.reason == Reason::Converting;
        if has_advanced && session.timeout().is_none() {
            best_progress = verdict.progress;
            advanced_at = elapsed;
        }
        // During a rollout, a revert may remove the suspect before the wait ends.
        if matches!(verdict.reason, Reason::Progressing | Reason::Stalled) {
            log.read(client, watch, verdict.suspect.as_ref()).await;
        }

        match watch.next(&verdict, elapsed) {
            Next::Succeed
                if verdict.reason == Reason::RouteEmpty && route_polls < ROUTE_POLLS_MAX =>
            {
                route_polls += 1;
            }
            Next::Succeed => {
                let mut lines = if watch.is_change { verdict.downtimes } else { Vec::new() };
                lines.push(format!("{summary} after {:.1} s", elapsed.as_secs_f64()));
                for line in lines.into_iter().chain(verdict.remarks) {
                    progress.line(&on_one_line(line));
                }
                watches.remove(0);
                best_progress = 0;
                log = Log::default();
                continue;
            }
            Next::Fail(exit) => {
                progress.end();
                log.read(client, watch, verdict.suspect.as_ref()).await;
                return Err(log_notes(&log.tail, failure(exit, verdict)));
            }
            Next::Poll if elapsed >= advanced_at.saturating_add(limit) => {
                return Err(watch.late(&summary, advanced_at + limit));
            }
            Next::Poll => progress.update(&summary),
        }
        edge::sleep(pause).await;
        pause = (pause + POLL_FIRST / 4).min(POLL_MAX);
    }
    progress.end();
    Ok(())
}

/// Prints the warnings of a call that has created or updated a workload.
pub(super) fn warn(response: &ChangeResponse) {
    for warning in plan_warnings(response) {
        output::warn(output::Harmless, warning);
    }
}

fn plan_warnings(response: &ChangeResponse) -> Vec<&str> {
    if response.change == Change::Unchanged {
        return Vec::new();
    }
    let all = response.plan.warnings.with_meanings();
    all.filter(|(_, code, _)| !code.is_routine()).map(|(text, ..)| text).collect()
}

/// The name and the last lines of the instance that halted a rollout, if the old version has taken its place since.
pub(super) async fn log_of_removed(
    client: &Client,
    workload: &WorkloadResponse,
    instances: &[Instance],
    lines: usize,
) -> Option<(String, String)> {
    let rollout = workload.status.rollout.as_ref()?;
    let halt = rollout.revert.as_ref().map(|revert| &revert.halt).or(rollout.halt.as_ref())?;
    let has_run = failed_build(&halt.reason).is_none();
    if !has_run || instances.iter().any(|instance| instance.id == halt.instance) {
        return None;
    }
    let whose = Whose::named(&workload.tenant);
    let tail =
        super::logs::search::tail(client, &workload.name, &whose, halt.instance.as_str(), lines);
    edge::within(LOG_LIMIT, tail).await?
}

/// The end of the log of an instance that failed.
#[derive(Default)]
struct Log {
    /// The instance and its state when the log was read.
    of: Option<Suspect>,
    tail: String,
}

impl Log {
    /// Reads it again if the instance has changed. The log only adds to an error, so one that cannot be read is left out.
    async fn read(&mut self, client: &Client, watch: &Watch, suspect: Option<&Suspect>) {
        let Some(suspect) = suspect.filter(|now| self.of.as_ref() != Some(*now)) else { return };
        self.of = Some(suspect.clone());
        let tail = edge::within(LOG_LIMIT, tail(client, watch, suspect)).await.flatten();
        if let Some(tail) = tail.filter(|tail| !tail.is_empty()) {
            self.tail = tail;
        }
    }
}

async fn tail(client: &Client, watch: &Watch, suspect: &Suspect) -> Option<String> {
    // Only a search finds the log of an instance that has been removed.
    if suspect.phase.is_none() {
        let found =
            super::logs::search::tail(client, &watch.name, &watch.whose, &suspect.id, LOG_LINES);
        return Some(found.await?.1);
    }
    let call = Call::get(format!("{BASE}/instances/{}/logs", segment(&suspect.id)))
        .query("tail", LOG_LINES)
        .query("follow", false);
    client.stream(watch.whose.say(call)).await.ok()?.text().await.ok()
}

/// The log's last lines as notes, without what was said already.
fn log_notes(log: &str, mut failure: Failure) -> Failure {
    let mut lines: Vec<&str> = log.lines().collect();
    lines.dedup();

    let said = failure.notes.clone();
    for &line in &lines[lines.len().saturating_sub(LOG_LINES)..] {
        let message = line.rsplit_once(": ").map_or(line, |(_, message)| message);
        if !said.iter().any(|note| note.ends_with(message)) {
            failure = failure.note(format!("| {line}"));
        }
    }
    failure
}
