//! The last step of `workloads.deploy`, which takes the deploy back if its job was cancelled after the commit.

use palisade_contract::{
    Code, Error, Result,
    verdict::{Goal, State},
};
use palisade_jobs::{Edge, JobState, Outcome, Step, StepSpec};
use palisade_state::{Tx, View, json::from_value};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::take_back::Deployed;
use crate::{records::Phase, verdict::Facts};

pub(super) const KIND: &str = "workload.undo";
/// The output of the commit that says what it wrote.
const WRITTEN: &str = "written";
const POLL_MS: u64 = 500;

/// How far a workload has come since it was taken back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// It runs as it should, or has been removed.
    Done,
    /// It waits for this.
    Waiting(String),
    /// It has not recovered, for this reason.
    Failed(String),
}

/// Judges a workload of the step's tenant that was taken back at the logical time `since_ms`.
///
/// # Errors
/// A record cannot be read.
pub fn recovery(step: &Step<'_>, view: &View, name: &str, since_ms: u64) -> Result<Recovery> {
    let found = Facts::named(step.cx, view, step.tenant, name)?;
    let Some(facts) = found.filter(|facts| facts.status().phase != Phase::Removing) else {
        return Ok(Recovery::Done);
    };
    let status = facts.status();

    // Each instance that has come back earns the next one its own deadline.
    let update = &facts.spec().update;
    let turns = u64::from(status.rollout.as_ref().map_or(0, |rollout| rollout.good)) + 1;
    let turn_ms = update.health_deadline.ms().saturating_add(update.min_healthy.ms());
    let is_overdue = step.now_ms >= since_ms.saturating_add(turn_ms.saturating_mul(turns));

    let verdict = facts.judge_template(&facts.template(), Goal::Ready);
    Ok(match verdict.state.known() {
        Some(State::Done) => Recovery::Done,
        Some(State::Waiting) if !is_overdue => Recovery::Waiting(verdict.message),
        _ => Recovery::Failed(verdict.message),
    })
}

pub(super) fn step() -> StepSpec {
    let step = StepSpec::new("undo", KIND).cleanup();
    step.after("commit", Edge::AfterAny).after("fan-out", Edge::AfterAny)
}

fn workload_name(step: &Step<'_>) -> String {
    step.data["spec"]["name"].as_str().unwrap_or_default().to_owned()
}

/// Records the version that the commit has just written, if any.
pub(super) fn note_commit(step: &mut Step<'_>, tx: &mut Tx) -> Result<()> {
    if let Some(written) = Deployed::written(tx, step.tenant, &workload_name(step))? {
        step.output(WRITTEN, json!(written));
    }
    Ok(())
}

/// When the workload was taken back.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Memo {
    /// Logical milliseconds.
    since_ms: u64,
    /// The index of the step's view then. Only a later view shows the change.
    index: u64,
}

pub(super) fn run(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    if step.cancelling {
        return Ok(Outcome::Cancelled);
    }
    let name = workload_name(step);
    let Some(memo) = step.memo::<Memo>()? else { return begin(step, tx, &name) };
    step.poll_within(POLL_MS);
    if memo.index == tx.view().applied().index {
        return Ok(Outcome::Waiting);
    }

    let (message, outcome) = match recovery(step, tx.view(), &name, memo.since_ms)? {
        Recovery::Done => (format!("{name} is taken back"), Outcome::Done),
        Recovery::Waiting(why) => (format!("taking {name} back: {why}"), Outcome::Waiting),
        Recovery::Failed(why) => {
            (format!("{name} is taken back, but not healthy: {why}"), Outcome::Done)
        }
    };
    step.say(message);
    Ok(outcome)
}

/// `APP-4`
fn begin(step: &mut Step<'_>, tx: &mut Tx, name: &str) -> Result<Outcome> {
    let job = step.jobs.get(tx.view(), &step.reference.job)?;
    let Some(by) = job.and_then(|job| job.cancelled_by) else { return Ok(Outcome::Done) };
    let steps = step.jobs.steps(tx.view(), &step.reference.job)?;
    let has_succeeded =
        steps.iter().any(|other| other.name == "fan-out" && other.state == JobState::Done);
    if has_succeeded {
        return Ok(Outcome::Done);
    }
    let written = steps.iter().find_map(|other| other.output.get(WRITTEN));
    let Some(written) = written else { return Ok(Outcome::Done) };
    let written = from_value::<Deployed>(written).map_err(Error::internal)?;

    match tx.attempt(|tx| written.take_back(step.cx, tx, &by, false)) {
        Ok(()) => {
            let memo = Memo { since_ms: step.now_ms, index: tx.view().applied().index };
            step.remember(&memo)?;
            step.poll_within(POLL_MS);
            Ok(Outcome::Waiting)
        }
        Err(error) if error.code == Code::Internal => Err(error),
        Err(refusal) => {
            let why = refusal.detail;
            step.say(format!("{name} is not taken back and its update continues, because {why}"));
            Ok(Outcome::Done)
        }
    }
}
