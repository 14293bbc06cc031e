//! Waiting for a workload whose rollout is not complete. The control plane decides whether a rollout has failed.

use std::{collections::BTreeMap, time::Duration};

use serde_json::Value;

use super::{Verdict, Watch, misfits, phase};
use crate::output::{Exit, Failure, cell, number, text};

/// The rollout of a workload, unless it is complete.
pub(super) fn open(workload: &Value) -> Option<&Value> {
    workload
        .pointer("/status/rollout")
        .filter(|rollout| text(rollout, "/state") != Some("complete"))
}

/// The id of the instance that halted the rollout, or the one that was reverted. There is none if a pull or a build
/// failed, because the instance never ran the new version.
pub(super) fn culprit(workload: &Value) -> Option<&str> {
    let halt = workload
        .pointer("/status/rollout/revert/halt")
        .or_else(|| workload.pointer("/status/rollout/halt"))?;
    text(halt, "/instance").filter(|_| failed_build(halt).is_none())
}

/// The job whose pull or build caused a halt. Its reason has the form `<step>: <error> (job <id>)`.
fn failed_build(halt: &Value) -> Option<&str> {
    let (error, job) = text(halt, "/reason")?.strip_suffix(')')?.rsplit_once(" (job ")?;
    let (_, step) = error.split_once(": ")?.0.rsplit_once('.')?;
    matches!(step, "prepare" | "create").then_some(job)
}

/// The verdict on healthy canaries that the ingress does not serve as their spec says.
fn unapplied_routes(name: &str, workload: &Value) -> Option<Verdict> {
    let line = format!("{name}: {}", super::ingress_remark(workload)?);
    Some(match text(workload, "/status/phase") {
        Some("degraded") => Verdict::Failed(Failure::new(Exit::Error, line)),
        _ => Verdict::Going(line),
    })
}

/// Adds why a rollout halted.
fn with_reason(failure: Failure, halt: &Value) -> Failure {
    let failure = failure.note(cell(halt, "/reason"));
    match failed_build(halt) {
        Some(job) => failure.note(format!("`palisade job logs {job}` prints its output")),
        None => failure,
    }
}

/// A new instance that has crashed, if an automatic revert may soon remove it along with its log.
pub(super) fn endangered<'a>(workload: &Value, instances: &'a [Value]) -> Option<&'a Value> {
    let rollout = open(workload).filter(|rollout| rollout.pointer("/revert/from").is_none())?;
    workload.pointer("/spec/update/autoRevert")?.as_bool().filter(|on| *on)?;
    instances.iter().find(|one| {
        let has_failed = matches!(phase(one), "failed" | "crashLoop" | "unhealthy");
        number(one, "/version") >= number(rollout, "/version")
            && (has_failed || number(one, "/status/restarts") > 0)
    })
}

impl Watch {
    /// A line for each instance that the change updated in place.
    pub(super) fn downtimes(&self, instances: &[Value]) -> Vec<String> {
        let line = |one: &Value| {
            let seconds =
                Duration::from_millis(one.pointer("/status/downtimeMs")?.as_u64()?).as_secs_f64();
            let is_ours = self.is_change && Some(number(one, "/version")) == self.version;
            is_ours.then(|| {
                format!(
                    "{} was updated in place, with {seconds:.1} s of downtime",
                    cell(one, "/name")
                )
            })
        };
        instances.iter().filter_map(line).collect()
    }

    /// The failure to report if the version that is waited for was reverted automatically.
    pub(super) fn reverted(&self, workload: &Value) -> Option<Failure> {
        let (asked, rollout) = (self.version?, workload.pointer("/status/rollout")?);
        let revert = rollout.get("revert").filter(|revert| number(revert, "/from") >= asked)?;
        let (name, to) = (&self.name, number(revert, "/to"));
        let detail = format!("{name}: version {asked} failed and was reverted to version {to}");
        let failure = with_reason(Failure::new(Exit::Error, detail), &revert["halt"]);
        Some(failure.hint(format!(
            "apply a corrected spec; `palisade workload versions {name}` shows what changed"
        )))
    }

    pub(super) fn rolling(
        &mut self,
        (workload, rollout): (&Value, &Value),
        instances: &[Value],
        now: Duration,
    ) -> Verdict {
        let (name, version) = (self.name.clone(), number(rollout, "/version"));
        let wanted = number(workload, "/count");
        let healthy = instances.iter().filter(|one| phase(one) == "healthy").count() as u64;
        match text(rollout, "/state").unwrap_or_default() {
            "halted" | "paused" | "awaitingPromotion" if self.version.is_none() => {
                self.held((workload, rollout), instances, now)
            }
            "halted" if cell(workload, "/status/message").contains("; going back to version ") => {
                Verdict::Going(format!("{name}: version {version} failed; going back"))
            }
            "halted" => Verdict::Failed(self.halted(rollout, instances)),
            "paused" => Verdict::Failed(
                Failure::new(
                    Exit::Conflict,
                    format!("{name}: the rollout of version {version} is paused"),
                )
                .hint(format!("`palisade workload resume {name}` continues it")),
            ),
            "awaitingPromotion" => unapplied_routes(&name, workload).unwrap_or_else(|| {
                Verdict::Done(format!(
                    "{name}: waiting for `palisade workload promote {name}`; the canaries of version {version} are healthy"
                ))
            }),
            state => {
                let mut standing = BTreeMap::new();
                let is_stuck =
                    state == "blocked" && self.stands(&mut standing, state.to_owned(), now);
                self.standing = standing;
                if is_stuck {
                    let waiting = instances.iter().filter(|one| phase(one) == "pending").count();
                    let mut failure =
                        self.no_room(misfits(workload, instances), waiting as u64, healthy, wanted);
                    if healthy == 0 {
                        failure = failure.hint(format!(
                            "they stay pending and start when a node can run them; request fewer resources, or roll back with `palisade workload rollback {name}`"
                        ));
                    }
                    return Verdict::Failed(failure.note(cell(workload, "/status/message")));
                }
                let good = number(rollout, "/good");
                let mut line = format!("{name}: {good} of {wanted} updated, {healthy} healthy");
                line.push_str(&super::pulling(instances));
                // A rollout looks blocked for a moment before it stops an old instance to free a port.
                let is_unplaced = state == "blocked"
                    || cell(workload, "/status/message").starts_with("no node can take");
                if !is_unplaced && text(workload, "/status/phase") == Some("degraded") {
                    line.push_str(&format!(" ({})", cell(workload, "/status/message")));
                } else if let Some(why) = super::ingress_remark(workload) {
                    line.push_str(&format!(" ({why})"));
                }
                Verdict::Going(line)
            }
        }
    }

    fn halted(&self, rollout: &Value, instances: &[Value]) -> Failure {
        let (name, version) = (&self.name, number(rollout, "/version"));
        let is_serving =
            |one: &&Value| phase(one) == "healthy" && number(one, "/version") < version;
        let serving = instances.iter().filter(is_serving).count();
        let detail = format!(
            "{name}: the rollout of version {version} halted; healthy instances of earlier versions: {serving}"
        );
        with_reason(Failure::new(Exit::Error, detail), &rollout["halt"]).hint(format!(
            "apply a corrected spec, roll back with `palisade workload rollback {name}`, or retry with `palisade workload resume {name}`"
        ))
    }

    /// A scale, start or restart of a workload whose rollout is on hold does not wait for that rollout.
    fn held(
        &mut self,
        (workload, rollout): (&Value, &Value),
        instances: &[Value],
        now: Duration,
    ) -> Verdict {
        let wanted = number(workload, "/count");
        let is_good = |one: &&Value| phase(one) == "healthy" && !self.is_before(one);
        let good = instances.iter().filter(is_good).count() as u64;
        let (name, state) = (&self.name, cell(rollout, "/state"));
        let line = format!("{name}: {} of {wanted} healthy (rollout: {state})", good.min(wanted));
        let is_due = |one: &Value| phase(one) == "stopping" || self.is_before(one);
        if good >= wanted && !instances.iter().any(is_due) {
            return Verdict::Done(line);
        }
        let is_old = |one: &&Value| number(one, "/version") < number(rollout, "/version");
        let old: Vec<Value> = instances.iter().filter(is_old).cloned().collect();
        if state != "halted" || old.iter().any(|one| phase(one) != "healthy" || is_due(one)) {
            let failure = self.hopeless(workload, &old, good, wanted, now);
            return failure.map_or(Verdict::Going(line), Verdict::Failed);
        }
        // The old instances are healthy, so any shortfall is due to those that halted the rollout.
        let mut standing = BTreeMap::new();
        let is_settled = good < wanted && self.stands(&mut standing, state, now);
        self.standing = standing;
        if is_settled {
            Verdict::Failed(self.halted(rollout, instances))
        } else {
            Verdict::Going(line)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::Goal, *};

    fn workload(version: u64, rollout: Value) -> Value {
        let status = json!({"healthy": 1, "upToDate": 1, "message": "why", "rollout": rollout});
        json!({"version": version, "count": 1, "status": status})
    }

    fn instance(phase: &str, version: u64) -> Value {
        json!({"id": format!("in_{version}"), "version": version, "status": {"phase": phase}})
    }

    fn judged(watch: &mut Watch, record: &Value, instances: &[Value]) -> Verdict {
        watch.judge(Some((record, instances)), Duration::ZERO);
        watch.judge(Some((record, instances)), Duration::from_secs(2))
    }

    fn apply() -> Watch {
        Watch::new("web", Goal::Healthy).of_version(2)
    }

    fn failure(verdict: Verdict) -> Failure {
        let Verdict::Failed(failure) = verdict else { panic!("{verdict:?}") };
        failure
    }

    #[test]
    fn only_the_control_plane_ends_a_rollout() {
        let record = workload(2, json!({"version": 2, "state": "progressing"}));
        for phase in ["healthy", "failed"] {
            let verdict = judged(&mut apply(), &record, &[instance(phase, 2)]);
            assert!(matches!(verdict, Verdict::Going(_)), "{verdict:?}");
        }
    }

    #[test]
    fn a_halt_fails_an_apply_but_not_a_scale() {
        let halt = json!({"reason": "web-2 keeps crashing"});
        let record = workload(2, json!({"version": 2, "state": "halted", "halt": halt}));
        let instances = [instance("healthy", 1), instance("crashLoop", 2)];
        insta::assert_snapshot!(failure(judged(&mut apply(), &record, &instances)), @r"
        error: web: the rollout of version 2 halted; healthy instances of earlier versions: 1
          web-2 keeps crashing
        hint: apply a corrected spec, roll back with `palisade workload rollback web`, or retry with `palisade workload resume web`
        ");
        let scaled = judged(&mut Watch::new("web", Goal::Healthy), &record, &instances);
        assert_eq!(scaled, Verdict::Done("web: 1 of 1 healthy (rollout: halted)".into()));
    }

    #[test]
    fn a_failed_build_points_to_its_own_log_and_not_to_the_instance_that_serves() {
        let record = |step: &str| {
            let reason = format!("web-1.{step}: exited with code 3 (EXIT_CODE) (job jb_1)");
            let halt = json!({"instance": "in_1", "reason": reason});
            workload(2, json!({"version": 2, "state": "halted", "halt": halt}))
        };
        assert_eq!(culprit(&record("swap")), Some("in_1"));
        assert_eq!(culprit(&record("prepare")), None);
        let failure = failure(judged(&mut apply(), &record("prepare"), &[instance("healthy", 1)]));
        assert_eq!(failure.notes[1], "`palisade job logs jb_1` prints its output");
    }

    #[test]
    fn a_revert_is_waited_for_and_then_reported_as_a_failure() {
        let revert = json!({"from": 2, "to": 1, "halt": {"reason": "web-2 keeps crashing"}});
        let record = |state| workload(3, json!({"version": 3, "state": state, "revert": revert}));
        let instances = [instance("healthy", 3)];
        assert!(matches!(
            judged(&mut apply(), &record("progressing"), &instances),
            Verdict::Going(_)
        ));
        let failure = failure(judged(&mut apply(), &record("complete"), &instances));
        assert_eq!(failure.detail, "web: version 2 failed and was reverted to version 1");
        assert_eq!(
            (failure.exit, failure.notes),
            (Exit::Error, vec!["web-2 keeps crashing".into()])
        );
    }

    #[test]
    fn canaries_end_the_wait_with_success_and_a_pause_with_a_conflict() {
        let record = |state| workload(2, json!({"version": 2, "state": state}));
        assert!(matches!(
            judged(&mut apply(), &record("awaitingPromotion"), &[]),
            Verdict::Done(_)
        ));
        let mut unapplied = record("awaitingPromotion");
        unapplied["status"]["message"] = json!("waiting for the ingress to apply the routes");
        assert!(matches!(judged(&mut apply(), &unapplied, &[]), Verdict::Going(_)));
        assert_eq!(failure(judged(&mut apply(), &record("paused"), &[])).exit, Exit::Conflict);
    }

    #[test]
    fn a_blocked_rollout_does_not_suggest_removing_the_workload() {
        let record = workload(2, json!({"version": 2, "state": "blocked"}));
        let instances = [instance("healthy", 1), instance("pending", 2)];
        for left in [&instances[..], &instances[1..]] {
            let failure = failure(judged(&mut apply(), &record, left));
            assert_eq!(failure.exit, Exit::NoRoom);
            assert!(!failure.to_string().contains("workload rm"), "{failure}");
        }
    }
}
