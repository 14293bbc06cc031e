//! The step that waits until a workload has started or is healthy, and decides when to give up.

use palisade_contract::{Result, WorkloadId};
use palisade_jobs::{Outcome, Step};
use palisade_plan::instance::RESIZING_TEXT;
use palisade_state::Tx;
use palisade_workloads::{
    Phase, RolloutState,
    apps::{self, Observed, Trouble},
};
use serde::{Deserialize, Serialize};

use crate::document::Condition;

/// The workload's reconciler wakes the step. This is for what only time changes.
const POLL_MS: u64 = 2000;
/// How long instances may be unable to start.
const START_PATIENCE_MS: u64 = 15_000;
/// How long they may crash. Many programs exit until their database accepts connections.
const CRASH_PATIENCE_MS: u64 = 60_000;

/// The step's input.
#[derive(Serialize, Deserialize)]
pub struct Watching {
    pub workload: String,
    pub until: Condition,
}

/// What the step has seen. Times are logical milliseconds.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Memo {
    /// The workload and the template that the deploy applied.
    applied: (WorkloadId, u64),
    /// The most progress so far, and when it was made.
    best: (u64, u64),
    troubled_since_ms: Option<u64>,
}

pub fn run(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    if step.cancelling {
        return Ok(Outcome::Cancelled);
    }
    let Watching { workload: name, until } = step.input()?;
    let found = apps::observe(step.cx, tx.view(), step.tenant, &name)?;
    let Some(seen) = found.filter(|seen| seen.status.phase != Phase::Removing) else {
        return Ok(Outcome::Failed(format!("workload {name} was removed during the deploy")));
    };
    let (status, applied, now_ms) =
        (&seen.status, (seen.id.clone(), seen.template_version), step.now_ms);
    let first = Memo { applied: applied.clone(), best: (0, now_ms), troubled_since_ms: None };
    let mut memo = step.memo()?.unwrap_or(first);
    if let Some(revert) = status.rollout.as_ref().and_then(|one| one.revert.as_ref())
        && memo.applied != applied
    {
        let why = &revert.halt.reason;
        return Ok(Outcome::Failed(format!("reverted to version {}: {why}", revert.to)));
    }
    if memo.applied != applied {
        return Ok(Outcome::Failed(format!("workload {name} was changed during the deploy")));
    }
    if matches!(status.phase, Phase::Running | Phase::Stopped) && !seen.is_settling {
        if seen.stopped > 0 {
            return Ok(Outcome::Failed(format!("{}; run `palisade up` again", status.message)));
        }
        step.say(format!("{} of {} instances are healthy", status.healthy, status.desired));
        return Ok(Outcome::Done);
    }
    if until == Condition::Started && status.desired > 0 && seen.started >= status.desired {
        step.say("started");
        return Ok(Outcome::Done);
    }
    let good = status.rollout.as_ref().map_or(0, |rollout| rollout.good);
    let progress = [status.healthy, seen.started, good].into_iter().map(u64::from).sum();
    if progress > memo.best.0 {
        memo.best = (progress, now_ms);
    }
    memo.troubled_since_ms = memo.troubled_since_ms.or(seen.trouble.map(|_| now_ms));
    step.remember(&memo)?;
    let reason = status.misfits.first().map(|one| format!(" ({}: {})", one.node, one.reason));
    let message = format!("{}{}", status.message, reason.unwrap_or_default());
    if gives_up_at(&seen, &memo).is_some_and(|at_ms| step.is_due(at_ms)) {
        return Ok(Outcome::Failed(message));
    }
    step.say(message);
    step.poll_within(POLL_MS);
    Ok(Outcome::Waiting)
}

/// When the step fails if nothing changes. A workload that is progressing has deadlines of its own.
fn gives_up_at(seen: &Observed, memo: &Memo) -> Option<u64> {
    let deadline_ms = seen.spec.update.health_deadline.ms();
    let is_resizing = seen.status.message.contains(RESIZING_TEXT);
    let after_trouble = |ms: u64| Some(memo.troubled_since_ms?.saturating_add(ms.min(deadline_ms)));
    match (seen.status.rollout.as_ref().map(|rollout| rollout.state), seen.trouble) {
        // The new version and then the old one may each take until the deadline.
        _ if seen.is_settling => Some(memo.best.1.saturating_add(deadline_ms.saturating_mul(2))),
        (Some(RolloutState::Halted), _) | (_, Some(Trouble::Final)) => Some(0),
        (Some(RolloutState::Paused | RolloutState::AwaitingPromotion), _) => None,
        (_, Some(Trouble::CannotStart)) => after_trouble(START_PATIENCE_MS),
        (_, Some(_)) => after_trouble(CRASH_PATIENCE_MS),
        _ if seen.status.phase == Phase::Progressing && !is_resizing => None,
        _ => Some(memo.best.1.saturating_add(deadline_ms)),
    }
}
