//! The step that waits until a workload has started or is ready, and decides when to give up.

use palisade_contract::{
    Result, WorkloadId,
    node::{InstancePhase, Wanted},
    verdict::{Goal, NETWORK_PATIENCE_MS, Reason, State, Verdict},
};
use palisade_jobs::{Outcome, Step};
use palisade_node_config::container::HOOK_RUNNING;
use palisade_state::Tx;
use palisade_workloads::{InstanceRecord, RolloutState, apps, verdict::Facts};
use serde::{Deserialize, Serialize};

use super::Running;
use crate::document::Condition;

/// The workload's reconciler wakes the step. This is for what only time changes.
const POLL_MS: u64 = 2000;
/// A node's report on the network wakes no workload.
const NETWORK_POLL_MS: u64 = 250;
/// How long instances may be unable to start.
const START_PATIENCE_MS: u64 = 15_000;
/// How long they may crash. Many programs exit until their database accepts connections.
const CRASH_PATIENCE_MS: u64 = 60_000;
/// The codes with which agents report the end of a program that has run.
const PROGRAM_ENDED: [&str; 5] = ["", "EXIT_CODE", "SIGNALED", "OUT_OF_MEMORY", "EXIT_UNKNOWN"];

/// The step's input.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Watching {
    pub workload: String,
    pub until: Condition,
    /// See [`crate::part::Part`], also for the next.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub start_only: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fail_fast: bool,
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
    /// The deploy wanted the workload to run.
    #[serde(default)]
    was_up: bool,
}

pub(crate) fn run(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    if step.cancelling {
        return Ok(Outcome::Cancelled);
    }
    let Watching { workload: name, until, start_only, fail_fast } = step.input()?;
    let Some(facts) = Facts::named(step.cx, tx.view(), step.tenant, &name)? else {
        return Ok(Outcome::Failed(format!("workload {name} was removed during the deploy")));
    };
    let now_ms = step.now_ms;
    let is_up = facts.spec().wanted == Wanted::Up;
    let first = Memo {
        applied: facts.template(),
        best: (0, now_ms),
        troubled_since_ms: None,
        was_up: is_up,
    };
    let mut memo = step.memo()?.unwrap_or(first);
    if memo.was_up && !is_up {
        return Ok(Outcome::Failed(format!(
            "workload {name} was stopped during the deploy; run `palisade up` again"
        )));
    }

    let goal = match until {
        Condition::Started => Goal::Started,
        _ if start_only && is_up => Goal::Settled,
        _ => Goal::Ready,
    };
    let verdict = facts.judge_template(&memo.applied, goal);
    if start_only && has_taken_over(step, tx, &facts, &verdict)? {
        match verdict.reason {
            Reason::Progressing => step.say("started"),
            _ => step.say(format!("started; {}", verdict.message)),
        }
        return Ok(Outcome::Done);
    }
    if verdict.reason == Reason::InstancesStopped {
        return Ok(Outcome::Failed(format!("{}; run `palisade up` again", verdict.message)));
    }
    if verdict.state == State::Failed
        || (fail_fast && goal == Goal::Ready && is_unhealthy(step, tx, &facts, &verdict)?)
    {
        return Ok(Outcome::Failed(verdict.message));
    }

    // The network is that of the whole app, so only the last services wait for it. If the first ones did, no deploy
    // could move a later one off a broken node.
    let awaits_network = matches!(verdict.reason, Reason::NetworkPending | Reason::NetworkBroken);
    if verdict.state == State::Done || (awaits_network && has_dependents(step, tx, &facts)?) {
        let status = facts.status();
        match goal {
            _ if !is_up => step.say("not started"),
            Goal::Started | Goal::Settled => step.say("started"),
            _ => {
                step.say(format!("{} of {} instances are healthy", status.healthy, status.desired))
            }
        }
        return Ok(Outcome::Done);
    }

    let (best_progress, _) = memo.best;
    if verdict.progress > best_progress {
        memo.best = (verdict.progress, now_ms);
    }
    let deadline_ms = facts.spec().update.health_deadline.ms();
    let gives_up_at = memo.gives_up_at(verdict.reason, deadline_ms, now_ms);
    step.remember(&memo)?;
    if gives_up_at.is_some_and(|at_ms| step.is_due(at_ms)) {
        return Ok(Outcome::Failed(verdict.message));
    }
    step.say(verdict.message);
    step.poll_within(if awaits_network { NETWORK_POLL_MS } else { POLL_MS });
    Ok(Outcome::Waiting)
}

fn instances(step: &Step<'_>, tx: &Tx, facts: &Facts) -> Result<Vec<InstanceRecord>> {
    let (workload, _) = facts.template();
    apps::instances(step.cx, tx.view(), &workload, usize::MAX)
}

/// Whether a workload that is not ready has started its new instances, and no earlier one is left or can come back.
fn has_taken_over(step: &Step<'_>, tx: &Tx, facts: &Facts, verdict: &Verdict) -> Result<bool> {
    use Reason::{CrashLoop, Crashed, Degraded, Ended, Halted, Progressing, Stalled};
    let status = facts.status();
    let is_decided = match &status.rollout {
        Some(rollout) if rollout.state != RolloutState::Complete => verdict.reason == Halted,
        _ => {
            matches!(verdict.reason, Progressing | Stalled | Degraded | Crashed | CrashLoop | Ended)
        }
    };
    if !is_decided
        || status.instances != status.desired
        || facts.judge(None, Goal::Started).state != State::Done
        || status.up_to_date != status.desired
    {
        return Ok(false);
    }

    for instance in instances(step, tx, facts)? {
        if !has_started(tx, &instance)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether its own program has run, and its hooks have succeeded. Agents also report an exit for a start that failed.
fn has_started(tx: &Tx, instance: &InstanceRecord) -> Result<bool> {
    let status = &instance.status;
    Ok(match status.phase.known() {
        Some(InstancePhase::Starting) => status.pid.is_some() && status.code != HOOK_RUNNING,
        Some(InstancePhase::Healthy | InstancePhase::Unhealthy | InstancePhase::Exited) => true,
        Some(InstancePhase::Failed | InstancePhase::CrashLoop) => {
            status.last_exit.is_some()
                && PROGRAM_ENDED.contains(&status.code.as_str())
                && !apps::awaits_init_task(tx.view(), &instance.id)?
        }
        _ => false,
    })
}

/// Whether an instance has failed its health check. A rollout judges its own instances, and has another reason.
fn is_unhealthy(step: &Step<'_>, tx: &Tx, facts: &Facts, verdict: &Verdict) -> Result<bool> {
    let has_failed = |instance: &InstanceRecord| instance.status.phase == InstancePhase::Unhealthy;
    Ok(verdict.reason == Reason::Degraded && instances(step, tx, facts)?.iter().any(has_failed))
}

/// Whether another workload of the deploy waits for this one, directly or not.
fn has_dependents(step: &Step<'_>, tx: &mut Tx, facts: &Facts) -> Result<bool> {
    let Some(member) = &facts.spec().app else { return Ok(false) };
    let running = Running::of(step, tx)?;
    let (document, scope) = (running.document(tx)?, &running.deploy.scope);
    let mut workloads =
        document.after.keys().filter(|name| scope.touches(name) && !document.is_step(name));
    Ok(workloads.any(|name| document.ancestors(name).contains(member.service.as_str())))
}

impl Memo {
    /// When the step fails if nothing changes. Records the start of the first trouble.
    fn gives_up_at(&mut self, reason: Reason, deadline_ms: u64, now_ms: u64) -> Option<u64> {
        let (_, advanced_at_ms) = self.best;
        let mut after_trouble = |patience_ms: u64| {
            *self.troubled_since_ms.get_or_insert(now_ms) + patience_ms.min(deadline_ms)
        };
        Some(match reason {
            // These have deadlines of their own, or wait for a user.
            Reason::Progressing
            | Reason::RoutesPending
            | Reason::NetworkPending
            | Reason::Converting
            | Reason::Paused
            | Reason::AwaitingPromotion => return None,
            Reason::Reverting | Reason::RevertStalled => now_ms,
            Reason::CannotStart | Reason::ResizeFailed => after_trouble(START_PATIENCE_MS),
            Reason::Crashed | Reason::CrashLoop => after_trouble(CRASH_PATIENCE_MS),
            Reason::NetworkBroken => advanced_at_ms + NETWORK_PATIENCE_MS,
            // The new version and then the old one may each take until the deadline.
            Reason::GoingBack | Reason::Restarting => {
                advanced_at_ms.saturating_add(deadline_ms.saturating_mul(2))
            }
            _ => advanced_at_ms.saturating_add(deadline_ms),
        })
    }
}
