//! The steps that stop and start an instance.

use palisade_contract::{Result, node::InstancePhase};
use palisade_instances::Event;
use palisade_jobs::{Outcome, Step};
use palisade_state::{Tx, planted};
use serde::{Deserialize, Serialize};

use crate::{
    plan::{Cluster, needs_build},
    records::{InstanceRow, WorkloadRow},
    routing,
    snapshot::Snapshot,
    versions,
};

/// The longest that a job waits for an instance's `shutdownDelay`.
const DRAIN_MS_MAX: u64 = 3 * 60 * 1000;
/// How often a job checks whether the ingress has drained an instance.
const DRAIN_POLL_MS: u64 = 250;
/// How long after `stopGrace` an agent has to confirm a stop.
const CONFIRM_MS: u64 = 60_000;

/// The time at which a step stops waiting, which is fixed by its first poll.
fn deadline(step: &mut Step<'_>, limit_ms: u64) -> Result<u64> {
    let at_ms = step.memo()?.unwrap_or(step.now_ms + limit_ms);
    step.remember(&at_ms)?;
    Ok(at_ms)
}

fn has_stopped(row: &InstanceRow) -> bool {
    row.place.is_none() || row.seen.phase == InstancePhase::Stopped
}

/// `SAFE-4`: an instance that should run and is reported as stopped may still get its start, so that report does not
/// confirm this stop.
fn switch_off(row: &mut InstanceRow, workload: &WorkloadRow, now_ms: u64) {
    if workload.is_up() && !row.is_off && row.seen.phase == InstancePhase::Stopped {
        row.instance.ask_again(now_ms);
    }
    row.instance.apply(Event::SwitchOff, now_ms);
}

fn stop_limit_ms(
    step: &Step<'_>,
    tx: &Tx,
    row: &InstanceRow,
    workload: &WorkloadRow,
) -> Result<u64> {
    Ok(Snapshot::new(step.cx, tx.view()).spec_of(row, workload)?.stop_grace.ms() + CONFIRM_MS)
}

fn await_stop(step: &mut Step<'_>, row: &InstanceRow, deadline_ms: u64) -> Outcome {
    if has_stopped(row) {
        step.say("stopped");
        Outcome::Done
    } else if step.is_due(deadline_ms) {
        Outcome::Failed("its agent has not confirmed the stop; see `palisade node ls`".to_owned())
    } else {
        step.say("stopping");
        Outcome::Waiting
    }
}

/// Ends the downtime of an instance that is healthy again, and returns it.
pub(super) fn back_up(step: &mut Step<'_>, row: &mut InstanceRow) -> Option<u64> {
    let ms = step.now_ms.saturating_sub(row.ops.down_at_ms.take()?);
    step.output("downtimeMs", ms);
    Some(ms)
}

pub(super) fn downtime(ms: Option<u64>) -> String {
    ms.map(|ms| format!(" after {}.{} s of downtime", ms / 1000, ms % 1000 / 100))
        .unwrap_or_default()
}

/// Records what is wanted. No process stops or starts yet.
pub(super) fn set_wanted(
    step: &mut Step<'_>,
    _: &mut Tx,
    row: &mut InstanceRow,
    _: &WorkloadRow,
) -> Result<Outcome> {
    row.ops.stopped = step.spec.input == "offline";
    row.ops.down_at_ms = None;
    // A failed instance may be in a long backoff, which its agent forgets when it is switched off and on.
    let has_failed = matches!(row.seen.phase, InstancePhase::Failed | InstancePhase::CrashLoop);
    if has_failed && !planted::named("start-assumes-running") {
        row.instance.apply(Event::SwitchOff, step.now_ms);
    }
    Ok(Outcome::Done)
}

/// Takes a running instance out of service discovery.
pub(super) fn signal(
    step: &mut Step<'_>,
    _: &mut Tx,
    row: &mut InstanceRow,
    _: &WorkloadRow,
) -> Result<Outcome> {
    row.instance.apply(Event::Unlist, step.now_ms);
    Ok(Outcome::Done)
}

/// Gives clients the `shutdownDelay` to go elsewhere, and waits for the requests through the ingress (`ING-1`).
pub(super) fn drain(
    step: &mut Step<'_>,
    tx: &mut Tx,
    row: &mut InstanceRow,
    workload: &WorkloadRow,
) -> Result<Outcome> {
    if step.cancelling {
        row.instance.apply(Event::Relist, step.now_ms);
        row.ops.stopped &= row.is_off;
        return Ok(Outcome::Cancelled);
    }

    let spec = &workload.spec;
    let most_ms = versions::stop_delay_ms(tx.view(), workload, row.version)?;
    let [least_ms, most_ms] = [spec.shutdown_delay_ms(), most_ms].map(|ms| ms.min(DRAIN_MS_MAX));
    let at_ms = deadline(step, most_ms)?;
    if !row.is_unlisted() || row.seen.pid == 0 || step.is_due(at_ms) {
        return Ok(Outcome::Done);
    }

    if !step.is_due(at_ms.saturating_sub(most_ms - least_ms)) {
        step.say("out of service discovery; waiting for its shutdownDelay");
    } else if routing::is_drained(step.cx, tx.view(), spec, &row.id)? {
        return Ok(Outcome::Done);
    } else {
        step.say("waiting for its requests through the ingress to end");
        step.poll_within(DRAIN_POLL_MS);
    }
    Ok(Outcome::Waiting)
}

/// Stops the process without changing what is wanted.
pub(super) fn stop_for_update(
    step: &mut Step<'_>,
    tx: &mut Tx,
    row: &mut InstanceRow,
    workload: &WorkloadRow,
) -> Result<Outcome> {
    let at_ms = match step.memo()? {
        Some(at_ms) => at_ms,
        None => {
            row.ops.down_at_ms = (!row.is_off && row.seen.pid > 0).then_some(step.now_ms);
            let resumes =
                step.spec.input == super::templates::RESUMABLE && !row.is_off && !row.ops.stopped;
            switch_off(row, workload, step.now_ms);
            row.ops.paused = resumes.then_some(row.generation);
            let limit_ms = stop_limit_ms(step, tx, row, workload)?;
            deadline(step, limit_ms)?
        }
    };
    Ok(await_stop(step, row, at_ms))
}

#[derive(Serialize, Deserialize)]
struct Start {
    deadline_ms: u64,
    /// The workload's template when the step began.
    template: u64,
    first_error: Option<String>,
}

/// Starts or stops an instance to match what is wanted.
pub(super) fn reconcile(
    step: &mut Step<'_>,
    tx: &mut Tx,
    row: &mut InstanceRow,
    workload: &WorkloadRow,
) -> Result<Outcome> {
    row.instance.apply(Event::Relist, step.now_ms);
    let memo = step.memo::<Start>()?;
    let is_first = memo.is_none();
    let must_run = step.spec.input == "healthy" && !planted::named("start-assumes-running");
    if is_first && !row.ops.stopped && !row.is_off && !must_run {
        return Ok(Outcome::Done);
    }

    let limit_ms = if row.ops.stopped || row.is_off {
        stop_limit_ms(step, tx, row, workload)?
    } else {
        workload.spec.update.health_deadline.ms()
    };
    let mut memo = match memo {
        Some(memo) => memo,
        None => Start {
            deadline_ms: step.now_ms + limit_ms,
            template: workload.template_version,
            first_error: None,
        },
    };

    let outcome = if row.ops.stopped {
        switch_off(row, workload, step.now_ms);
        await_stop(step, row, memo.deadline_ms)
    } else if is_first && needs_build(&Snapshot::new(step.cx, tx.view()), row, workload)? {
        Outcome::Failed("it cannot start, because it has not been built".to_owned())
    } else {
        start(step, (row, workload), &mut memo)
    };
    step.remember(&memo)?;
    Ok(outcome)
}

/// After a failed start, the agent stops and kills what is left, and starts afresh once more.
fn start(
    step: &mut Step<'_>,
    (row, workload): (&mut InstanceRow, &WorkloadRow),
    memo: &mut Start,
) -> Outcome {
    if row.is_off {
        if !has_stopped(row) && !step.is_due(memo.deadline_ms) {
            return Outcome::Waiting;
        }
        row.instance.apply(Event::SwitchOn, step.now_ms);
        row.ops.paused = None;
        memo.deadline_ms = step.now_ms + workload.spec.update.health_deadline.ms();
    }

    let failure = match row.seen.phase {
        _ if row.place.is_none() && step.spec.input == "healthy" => {
            return Outcome::Failed(format!(
                "it has no node yet, and starts when it gets one; see `palisade instance show {}`",
                row.name
            ));
        }
        _ if !workload.is_up() || row.place.is_none() => {
            step.say("it starts when its workload runs and it has a node");
            return Outcome::Done;
        }
        InstancePhase::Healthy | InstancePhase::Exited if row.is_reported() && !row.unreachable => {
            let downtime = downtime(back_up(step, row));
            step.say(format!("running {}{downtime}", workload.label(row.version)));
            return Outcome::Done;
        }
        InstancePhase::Failed | InstancePhase::CrashLoop => row.seen.message.clone(),
        _ if step.cancelling => return Outcome::Cancelled,
        _ if workload.template_version != memo.template => {
            step.say("started; a newer version of its workload takes over");
            return Outcome::Done;
        }
        _ if step.is_due(memo.deadline_ms) => {
            return Outcome::Failed(
                "it did not become healthy within update.healthDeadline".to_owned(),
            );
        }
        _ => {
            step.say("starting");
            return Outcome::Waiting;
        }
    };

    if let Some(first) = &memo.first_error {
        return Outcome::Failed(format!(
            "it failed to start: {first}; and after a full stop: {failure}"
        ));
    }
    step.say(format!("it failed to start, and is tried once more: {failure}"));
    row.instance.apply(Event::SwitchOff, step.now_ms);
    memo.first_error = Some(failure);
    memo.deadline_ms = step.now_ms + CONFIRM_MS;
    Outcome::Waiting
}
