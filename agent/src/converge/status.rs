//! Computes the statuses that the agent reports for its instances.

use std::time::Duration;

use palisade_node_config::{
    container::HOOK_RUNNING,
    facts::Facts,
    instance::{IMAGE_HEALTH_CHECK, IMAGE_VOLUME},
    released_text::Remark,
};
use palisade_proto::agent::{
    Exit, InstancePhase, InstanceSpec, InstanceStatus, RestartMode, Wanted, health_check::Kind,
};

use super::{Policy, Seen};
use crate::{
    driver::{Cause, Details, End, Process, settings::is_task},
    health::Health,
};

/// The status of one instance; `None` when it is neither wanted nor on the node.
pub(crate) fn instance_status(
    id: &str,
    spec: Option<&InstanceSpec>,
    seen: &Seen,
    health: Option<&Health>,
    now: Duration,
) -> Option<InstanceStatus> {
    if spec.is_none() && seen.instance.is_none() && !seen.may_run() {
        return None;
    }
    let (phase, code, message) = phase(spec, seen, health, now);
    let mut status = InstanceStatus {
        id: id.to_owned(),
        phase: phase.into(),
        code,
        message,
        ..InstanceStatus::default()
    };
    let waits =
        matches!(phase, InstancePhase::Pending | InstancePhase::Failed | InstancePhase::CrashLoop);
    if waits && let Some(until) = seen.track.next_try {
        let left = until.saturating_sub(now).as_millis();
        status.next_try_in_ms = u64::try_from(left).unwrap_or(u64::MAX);
    }
    if let Some(spec) = spec.filter(|spec| awaits_first_run(spec, seen)) {
        status.spec_version = spec.spec_version;
    } else if let Some(instance) = &seen.instance {
        status.spec_version = instance.spec_version;
        status.restarts = instance.restarts;
        let details = &seen.track.details;
        status.image_digest.clone_from(&details.image_digest);
        let last_end = match &instance.process {
            Process::Prepared => details.previous_end.as_ref(),
            Process::Running { pid, started_at_ms } => {
                status.pid = *pid;
                status.started_at_ms = *started_at_ms;
                add_warnings(&mut status, details, failed_check(seen));
                details.previous_end.as_ref()
            }
            Process::Ended(end) => Some(end),
        };
        status.last_exit = last_end.map(|end| Exit {
            code: end.code,
            signal: end.signal,
            at_ms: end.at_ms,
            out_of_memory: end.out_of_memory,
        });
    }
    Some(status)
}

/// The output of the health check that ended the run before this one.
fn failed_check(seen: &Seen) -> Option<&str> {
    let (run, output) = seen.track.unhealthy.as_ref()?;
    (run + 1 == seen.instance.as_ref()?.run).then_some(output.as_str())
}

/// What [`add_warnings`] says of a running task, as fields.
pub(crate) fn task_facts(seen: &Seen) -> Facts {
    let mut facts = Facts::default();
    if seen.instance.as_ref().is_some_and(|one| matches!(one.process, Process::Running { .. })) {
        let details = &seen.track.details;
        facts.image_paths.clone_from(&details.image_volumes);
        facts.oom_kills = (details.oom_kills > 0).then_some(details.oom_kills);
        facts.failed_check = failed_check(seen).is_some();
    }
    facts
}

/// Whether the wanted revision has not run yet, and no other still runs. The status is then about the wanted one, and has
/// nothing of how an earlier one ended.
fn awaits_first_run(spec: &InstanceSpec, seen: &Seen) -> bool {
    spec.wanted() != Wanted::Offline
        && seen.instance.as_ref().is_none_or(|last| {
            last.spec_version != spec.spec_version
                && !matches!(last.process, Process::Running { .. })
        })
}

/// Adds what is wrong with a running instance without affecting its phase. The first code wins.
fn add_warnings(status: &mut InstanceStatus, details: &Details, failed_check: Option<&str>) {
    let restarted = status.restarts > 0;
    let is_starting = status.phase() == InstancePhase::Starting;
    // The control plane acts on these two codes.
    if status.code.is_empty() && is_starting && details.image_check.is_some() {
        IMAGE_HEALTH_CHECK.clone_into(&mut status.code);
    } else if status.code.is_empty() && details.keeps_image_volumes {
        IMAGE_VOLUME.clone_into(&mut status.code);
    }
    let warning = details.warning.as_ref().filter(|warning| warning.code != status.code);
    let mut add = |code: &str, text: String| {
        if status.code.is_empty() {
            code.clone_into(&mut status.code);
        }
        let separator = if status.message.is_empty() { "" } else { "; " };
        status.message = format!("{}{separator}{text}", status.message);
    };
    if let Some(warning) = warning {
        add(&warning.code, warning.message.clone());
    }
    if !details.not_enforced.is_empty() {
        let reasons = details.not_enforced.join(", ");
        add("LIMIT_NOT_ENFORCED", format!("this node cannot enforce a limit ({reasons})"));
    }
    if details.oom_kills > 0 {
        let count = details.oom_kills;
        add("OUT_OF_MEMORY", Remark::OomKills(count).to_string());
    }
    let failure = details.previous_end.as_ref().filter(|end| !end.success() || end.out_of_memory);
    if let Some(output) = failed_check {
        add("", Remark::FailedCheck(output).to_string());
    } else if let Some(end) = failure.filter(|_| restarted) {
        add("", format!("last exit: {}", describe(end).1));
    }
    if !details.image_volumes.is_empty() {
        let paths = details.image_volumes.join(", ");
        let text = match details.keeps_image_volumes {
            true => Remark::KeptImageData(&paths).to_string(),
            false => Remark::UnkeptImageData(&paths).to_string(),
        };
        add(IMAGE_VOLUME, text);
    }
}

/// The phase, code and message.
#[must_use]
pub fn phase(
    spec: Option<&InstanceSpec>,
    seen: &Seen,
    health: Option<&Health>,
    now: Duration,
) -> (InstancePhase, String, String) {
    let plain = |phase| (phase, String::new(), String::new());
    let up = spec.is_some_and(|spec| spec.wanted() != Wanted::Offline);
    let settled = seen.track.settles_at().is_some_and(|at| at <= now);
    let problem = seen.track.problem.as_ref();
    let runs =
        seen.instance.as_ref().is_some_and(|one| matches!(one.process, Process::Running { .. }));
    if let Some(pending) = seen.track.pending.as_ref().filter(|_| up && !runs) {
        let before = problem.map(|last| format!("; last attempt: {}", last.message));
        let message = format!("{}{}", pending.message, before.unwrap_or_default());
        return (InstancePhase::Pending, pending.code.clone(), message);
    }
    // An HTTP or TCP check needs no driver, so it shows by itself that the instance still serves.
    let check = spec.and_then(|spec| spec.health.as_ref()?.kind.as_ref());
    let answers =
        matches!(check, Some(Kind::Http(_) | Kind::Tcp(_))) && health == Some(&Health::Healthy);
    if let Some(phase) = uncertain(seen, (up, runs, answers), now) {
        return phase;
    }
    let Some(instance) = &seen.instance else {
        return match (problem, up) {
            (Some(problem), true) => {
                (InstancePhase::Failed, problem.code.clone(), problem.message.clone())
            }
            (_, true) => plain(InstancePhase::Pending),
            (_, false) => plain(InstancePhase::Stopped),
        };
    };
    // A start that failed does not keep an instance from counting as stopped.
    if let Some(problem) = problem.filter(|_| up || (spec.is_none() && !runs)) {
        let phase = match instance.process {
            Process::Running { .. } => running(health, settled).0,
            _ if spec.is_some_and(|spec| runs_again(spec, seen)) => InstancePhase::Pending,
            _ => InstancePhase::Failed,
        };
        return (phase, problem.code.clone(), problem.message.clone());
    }
    match (&instance.process, spec) {
        (Process::Running { .. }, Some(_)) if up && instance.stop_asked.is_none() => {
            if seen.track.details.awaits_hooks {
                let message = "waiting for its postStart hooks".to_owned();
                return (InstancePhase::Starting, HOOK_RUNNING.to_owned(), message);
            }
            running(health, settled)
        }
        (Process::Running { .. }, _) => plain(InstancePhase::Stopping),
        (_, None) => plain(InstancePhase::Stopping),
        // `JOB-5`: the control plane would take a stop for a failed attempt, and repeat the task.
        (Process::Ended(end), Some(spec))
            if !up && is_success_of_task(spec, end) && instance.stop_asked.is_none() =>
        {
            plain(InstancePhase::Exited)
        }
        (_, Some(_)) if !up => plain(InstancePhase::Stopped),
        (Process::Prepared, _) => plain(InstancePhase::Pending),
        (_, Some(spec)) if awaits_first_run(spec, seen) => plain(InstancePhase::Pending),
        (Process::Ended(end), Some(spec)) => ended(spec, seen, end, instance.stop_asked.is_some()),
    }
}

/// Whether an instance that is otherwise never restarted is to run again, because a reboot or a stop of its node ended
/// it. It must not be reported as failed meanwhile: the control plane would take that for its end (`JOB-5`).
fn runs_again(spec: &InstanceSpec, seen: &Seen) -> bool {
    let Some(instance) = &seen.instance else { return false };
    let (last_end, was_stopped) = match &instance.process {
        Process::Ended(end) => (Some(end), instance.stop_asked.is_some()),
        _ => (seen.track.details.previous_end.as_ref(), true),
    };
    let continues = was_stopped && is_task(spec) && !super::runs_once(spec);
    last_end.is_some_and(|end| end.cause == Cause::Rebooted || continues)
        && !awaits_first_run(spec, seen)
        && Policy::after(spec, instance.restarts).mode == RestartMode::Never
}

/// A shell can exit with 0 after the kernel has killed a part of its pipeline, and its result is then wrong.
fn is_success_of_task(spec: &InstanceSpec, end: &End) -> bool {
    is_task(spec) && end.success() && !end.out_of_memory
}

/// The phase of an instance whose last observation cannot be relied on (`SAFE-8`, `CONV-3`).
fn uncertain(
    seen: &Seen,
    (up, runs, answers): (bool, bool, bool),
    now: Duration,
) -> Option<(InstancePhase, String, String)> {
    let is_stopping =
        !up || seen.instance.as_ref().is_some_and(|one| runs && one.stop_asked.is_some());
    let (phase, problem) = match &seen.track.unknown {
        Some((problem, _)) if is_stopping => (InstancePhase::Stopping, Some(problem)),
        Some((problem, healthy_until)) if runs && !answers && now >= *healthy_until => {
            (InstancePhase::Unhealthy, Some(problem))
        }
        None if !up && !runs && seen.track.busy => (InstancePhase::Stopping, None),
        _ => return None,
    };
    let (code, message) =
        problem.map(|one| (one.code.clone(), one.message.clone())).unwrap_or_default();
    Some((phase, code, message))
}

/// Without a health check, staying up is the only sign of health.
fn running(health: Option<&Health>, settled: bool) -> (InstancePhase, String, String) {
    match health {
        None if !settled => (InstancePhase::Starting, String::new(), String::new()),
        None | Some(Health::Healthy) => (InstancePhase::Healthy, String::new(), String::new()),
        Some(Health::Unknown { last_error }) => {
            (InstancePhase::Starting, String::new(), last_error.clone())
        }
        Some(Health::Unhealthy { last_error }) => {
            (InstancePhase::Unhealthy, "HEALTH_CHECK_FAILED".to_owned(), last_error.clone())
        }
    }
}

fn ended(
    spec: &InstanceSpec,
    seen: &Seen,
    end: &End,
    stopped: bool,
) -> (InstancePhase, String, String) {
    let (code, message) = describe(end);
    if stopped && super::runs_once(spec) {
        let message = "it was stopped, because its node lost contact with the control plane";
        return (InstancePhase::Failed, "CUT_OFF".to_owned(), message.to_owned());
    }
    if stopped || end.cause == Cause::Rebooted {
        return (InstancePhase::Pending, String::new(), String::new());
    }
    let restarts = seen.instance.as_ref().map_or(0, |instance| instance.restarts);
    let again = Policy::after(spec, restarts).restarts(end);
    // If the program cannot start, report the cause, however many attempts have failed.
    if matches!(end.cause, Cause::NotStarted(_)) {
        return (InstancePhase::Failed, code, message);
    }
    match (again, end.success()) {
        (true, _) if seen.track.crash_loop => (InstancePhase::CrashLoop, code, message),
        (true, true) => (InstancePhase::Pending, String::new(), message),
        (false, true) if end.out_of_memory && is_task(spec) => {
            (InstancePhase::Failed, code, message)
        }
        (false, true) if end.out_of_memory => (InstancePhase::Exited, code, message),
        (false, true) => (InstancePhase::Exited, String::new(), String::new()),
        (_, false) => (InstancePhase::Failed, code, message),
    }
}

fn describe(end: &End) -> (String, String) {
    let (code, message) = match &end.cause {
        Cause::NotStarted(problem) => (problem.code.as_str(), problem.message.clone()),
        Cause::Rebooted => {
            ("REBOOTED", "the machine or its container engine was restarted".to_owned())
        }
        Cause::Unknown => (
            "EXIT_UNKNOWN",
            "its exit status is unknown: its shim was killed, its container was removed, or its engine is down"
                .to_owned(),
        ),
        Cause::Exited if end.out_of_memory => {
            let what = match end.signal {
                9 => "killed by the kernel".to_owned(),
                0 => format!("exited with code {} after the kernel killed a child", end.code),
                signal => format!("killed by signal {signal} after the kernel killed a child"),
            };
            ("OUT_OF_MEMORY", format!("{what}: out of memory"))
        }
        Cause::Exited if end.signal != 0 => {
            ("SIGNALED", format!("killed by signal {}", end.signal))
        }
        Cause::Exited if end.code == 0 => ("", "exited successfully".to_owned()),
        Cause::Exited => ("EXIT_CODE", format!("exited with code {}", end.code)),
    };
    (code.to_owned(), message)
}
