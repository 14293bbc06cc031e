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

/// The id of the instance that halted the rollout, or the one that was reverted.
pub(super) fn culprit(workload: &Value) -> Option<&str> {
    text(workload, "/status/rollout/revert/halt/instance")
        .or_else(|| text(workload, "/status/rollout/halt/instance"))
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
        let failure = Failure::new(Exit::Error, detail).note(cell(revert, "/halt/reason"));
        Some(failure.hint(format!(
            "apply a corrected spec; `palisade workload history {name}` shows what changed"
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
            "halted" => Verdict::Failed(self.halted(rollout, instances)),
            "paused" => Verdict::Failed(
                Failure::new(
                    Exit::Conflict,
                    format!("{name}: the rollout of version {version} is paused"),
                )
                .hint(format!("`palisade workload resume {name}` continues it")),
            ),
            "awaitingPromotion" => Verdict::Done(format!(
                "{name}: waiting for `palisade workload promote {name}`; the canaries of version {version} are healthy"
            )),
            state => {
                let mut standing = BTreeMap::new();
                let is_stuck =
                    state == "blocked" && self.stands(&mut standing, state.to_owned(), now);
                self.standing = standing;
                if is_stuck {
                    let waiting = instances.iter().filter(|one| phase(one) == "pending").count();
                    let failure =
                        self.no_room(misfits(workload, instances), waiting as u64, healthy, wanted);
                    return Verdict::Failed(failure.note(cell(workload, "/status/message")));
                }
                let good = number(rollout, "/good");
                let mut line = format!("{name}: {good} of {wanted} updated, {healthy} healthy");
                line.push_str(&super::pulling(instances));
                // A rollout looks blocked for a moment before it stops an old instance to free a port.
                if state != "blocked" && text(workload, "/status/phase") == Some("degraded") {
                    line.push_str(&format!(" ({})", cell(workload, "/status/message")));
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
        Failure::new(Exit::Error, detail).note(cell(rollout, "/halt/reason")).hint(format!(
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
        // What is missing are the instances that halted the rollout.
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
        assert_eq!(failure(judged(&mut apply(), &record("paused"), &[])).exit, Exit::Conflict);
    }

    #[test]
    fn a_blocked_rollout_does_not_suggest_removing_what_serves() {
        let record = workload(2, json!({"version": 2, "state": "blocked"}));
        let instances = [instance("healthy", 1), instance("pending", 2)];
        let failure = failure(judged(&mut apply(), &record, &instances));
        assert_eq!(failure.exit, Exit::NoRoom);
        assert!(!failure.to_string().contains("workload rm"), "{failure}");
    }
}
