//! The words of a verdict. Nothing here decides its state.

use std::collections::BTreeMap;

use palisade_contract::{
    InstanceId,
    node::InstancePhase,
    released_text::failed_build,
    verdict::{Goal, Reason, Suspect, Verdict},
};
use serde::Serialize;

use super::{InstanceFacts, judge::Judge};
use crate::{
    records::{Halt, Phase, Revert},
    status::progress::RolloutStatus,
};

/// The most failed instances that an explanation lists.
const LISTED_MAX: usize = 100;

/// An enum value as the API writes it.
fn word(value: impl Serialize) -> String {
    serde_json::json!(value).as_str().unwrap_or_default().to_owned()
}

pub(super) fn removed(name: &str) -> Verdict {
    Verdict::new(Reason::Removed, format!("workload {name:?} was removed during the wait"))
}

fn halt_notes(halt: &Halt) -> Vec<String> {
    let mut notes = vec![halt.reason.clone()];
    if let Some(job) = failed_build(&halt.reason) {
        notes.push(format!("`palisade job logs {job}` prints its output"));
    }
    notes
}

fn failure_note(instance: &InstanceFacts) -> String {
    let node = instance.node_name.as_deref().unwrap_or("no node");
    let code = if instance.code.is_empty() { word(instance.phase) } else { instance.code.clone() };
    let why = match &instance.last_exit {
        _ if !instance.message.is_empty() => instance.message.clone(),
        Some(exit) if exit.signal != 0 => format!("killed by signal {}", exit.signal),
        Some(exit) => format!("exited with code {}", exit.code),
        None => "no reason given".to_owned(),
    };
    format!("{} on {node}: {code}: {why}", instance.name)
}

impl Judge<'_> {
    pub fn say(&self, reason: Reason, line: &str) -> Verdict {
        Verdict::new(reason, format!("{}: {line}", self.name()))
    }

    pub fn suspect(&self, id: &InstanceId) -> Suspect {
        let mut suspect = Suspect::default();
        suspect.id = id.key();
        if let Some(instance) = self.facts.instances.iter().find(|instance| instance.id == *id) {
            suspect.phase = Some(instance.phase.into());
            suspect.restarts = instance.restarts;
        }
        suspect
    }

    /// There is none if a pull or a build failed, because the instance never ran the new version.
    fn culprit(&self, halt: &Halt) -> Option<Suspect> {
        failed_build(&halt.reason).is_none().then(|| self.suspect(&halt.instance))
    }

    pub(crate) fn steady_line(&self) -> String {
        let status = self.facts.status();
        let healthy = self.healthy();
        let desired = self.desired();
        let mut line = format!("{healthy} of {desired} healthy");

        let mut others: BTreeMap<InstancePhase, usize> = BTreeMap::new();
        for instance in &self.facts.instances {
            *others.entry(instance.phase).or_default() += 1;
        }
        others.remove(&InstancePhase::Healthy);
        for (phase, count) in others {
            line.push_str(&format!(", {count} {}", word(phase)));
        }

        let due = self.count(|instance| self.is_due(instance));
        if due > 0 && self.goal == Goal::Restarted {
            line.push_str(&format!(", {due} to be restarted"));
        } else if healthy == desired && status.up_to_date < status.desired {
            line.push_str(&format!(", {} on the latest version", status.up_to_date));
        }

        line.push_str(&self.pulling());
        if matches!(status.phase.known(), Some(Phase::Degraded | Phase::Pending)) {
            line.push_str(&format!(" ({})", status.message));
        }
        line
    }

    pub(crate) fn rollout_line(&self, rollout: &RolloutStatus) -> String {
        let (status, desired) = (self.facts.status(), self.desired());
        let mut line = format!("{} of {desired} updated, {} healthy", rollout.good, status.healthy);
        line.push_str(&self.pulling());

        // A rollout lacks a node for a moment before it stops an old instance to free a port.
        if status.phase == Phase::Degraded && status.misfits.is_empty() {
            line.push_str(&format!(" ({})", status.message));
        } else if let Some(obstacle) = &self.facts.routes {
            line.push_str(&format!(" ({})", obstacle.message));
        }
        line
    }

    pub(crate) fn held_line(&self, rollout: &RolloutStatus) -> String {
        let (desired, state) = (self.desired(), word(rollout.state));
        format!("{} of {desired} healthy (rollout: {state})", self.healthy().min(desired))
    }

    /// The progress of a pull or a build, to append to a line.
    fn pulling(&self) -> String {
        let mut instances = self.facts.instances.iter();
        instances
            .find(|instance| matches!(instance.code.as_str(), "IMAGE_PULLING" | "PREPARING"))
            .map_or_else(String::new, |instance| format!(" ({})", instance.message))
    }

    pub(crate) fn obstructed(&self, reason: Reason, why: &str) -> Verdict {
        let mut verdict = self.say(reason, why);
        why.clone_into(&mut verdict.message);
        let hint = match reason {
            Reason::NetworkBroken => "`palisade network check` tests the network again".to_owned(),
            Reason::RoutesBroken | Reason::Unreachable | Reason::ResizeFailed => {
                format!("see `palisade workload show {}`", self.name())
            }
            _ => return verdict,
        };
        let detail = verdict.summary.clone();
        verdict.explained(detail, Vec::new(), hint)
    }

    /// What messages call a version.
    pub fn label(&self, version: u64) -> String {
        self.facts.record.origins.label(&self.facts.record.spec, version)
    }

    pub(crate) fn superseded(&self, asked: u64) -> Verdict {
        let (name, asked) = (self.name(), self.label(asked));
        let mut newest = self.label(self.facts.record.version);
        if newest == asked {
            "an edit".clone_into(&mut newest);
        }
        let line = format!("{asked} was superseded by {newest}");
        let mut verdict = self.say(Reason::Superseded, &line);
        verdict.message =
            format!("workload {name} was changed during the deploy: {newest} has superseded it");
        verdict.explained(
            format!("{name}: {line}, which someone else applied in the meantime"),
            Vec::new(),
            format!("check `palisade workload show {name}`, and apply again if you still want your version"),
        )
    }

    /// `done` is the opposite of the goal: `started` or `stopped`.
    pub fn overtaken(&self, done: &str) -> Verdict {
        let name = self.name();
        self.say(Reason::Superseded, &format!("{done} by another command")).explained(
            format!("{name} was {done} by another command"),
            Vec::new(),
            format!("check `palisade workload show {name}`, and repeat your command if you still want it"),
        )
    }

    /// `restored` is the verdict on the version that came back.
    pub fn reverted(
        &self,
        reason: Reason,
        asked: u64,
        revert: &Revert,
        restored: Verdict,
    ) -> Verdict {
        let (name, asked, to) = (self.name(), self.label(asked), self.label(revert.to));
        let mut verdict = Verdict::new(reason, format!("{}; reverting", restored.summary));
        verdict.message = format!("reverted to {to}: {}", revert.halt.reason);
        verdict.suspect = self.culprit(&revert.halt);

        let mut notes = halt_notes(&revert.halt);
        notes.extend(restored.explanation.map(|also| also.detail));
        verdict.explained(
            format!("{name}: {asked} failed and was reverted to {to}"),
            notes,
            format!(
                "apply a corrected spec; `palisade workload versions {name}` shows what changed"
            ),
        )
    }

    pub fn halted(&self, mut verdict: Verdict, rollout: &RolloutStatus) -> Verdict {
        let (name, version) = (self.name(), self.label(rollout.version));
        let serving = self.count(|instance| instance.is_serving && !instance.is_current);
        verdict.suspect = rollout.halt.as_ref().and_then(|halt| self.culprit(halt));
        verdict.explained(
            format!("{name}: the rollout of {version} halted; healthy instances of earlier versions: {serving}"),
            rollout.halt.as_ref().map(halt_notes).unwrap_or_default(),
            format!(
                "apply a corrected spec, roll back with `palisade workload rollback {name}`, \
                 or retry with `palisade workload resume {name}`"
            ),
        )
    }

    pub fn paused(&self, rollout: &RolloutStatus) -> Verdict {
        let line = format!("the rollout of {} is paused", self.label(rollout.version));
        let name = self.name();
        let hint = format!("`palisade workload resume {name}` continues it");
        self.say(Reason::Paused, &line).explained(format!("{name}: {line}"), Vec::new(), hint)
    }

    pub(crate) fn awaiting_promotion(&self, rollout: &RolloutStatus) -> Verdict {
        let (name, version) = (self.name(), self.label(rollout.version));
        let line = format!(
            "waiting for `palisade workload promote {name}`; the canaries of {version} are healthy"
        );
        self.say(Reason::AwaitingPromotion, &line)
    }

    pub fn failed(
        &self,
        mut verdict: Verdict,
        worst: &InstanceFacts,
        failed: &[&InstanceFacts],
    ) -> Verdict {
        let (instance, or_remove) = (&worst.name, self.or_remove());
        verdict.suspect = Some(self.suspect(&worst.id));
        verdict.explained(
            format!("{}: {} of {} instances failed", self.name(), failed.len(), self.desired()),
            failed.iter().copied().take(LISTED_MAX).map(failure_note).collect(),
            format!("`palisade instance logs {instance}` shows its output; apply a corrected spec{or_remove}"),
        )
    }

    pub fn no_room(&self, verdict: Verdict) -> Verdict {
        let (name, status) = (self.name(), self.facts.status());
        let (desired, healthy) = (status.desired, status.healthy);
        let pending = self.count(|instance| instance.phase == InstancePhase::Pending);

        let mut notes = Vec::new();
        for misfit in &status.misfits {
            notes.push(match misfit.node.as_str() {
                "*" => misfit.reason.clone(),
                node => format!("{node}: {}", misfit.reason),
            });
        }
        let is_rollout = verdict.reason == Reason::Blocked;
        if is_rollout {
            notes.push(status.message.clone());
        }

        let or_else = if is_rollout && healthy == 0 {
            format!(", or roll back with `palisade workload rollback {name}`")
        } else {
            format!(", or run fewer instances{}", self.or_remove())
        };
        verdict.explained(
            format!("{name}: cannot place {pending} of {desired} instances on any node ({healthy} healthy)"),
            notes,
            format!("they stay pending and start when a node can run them; give a node what it lacks, or change the spec so that it fits{or_else}"),
        )
    }

    /// Suggests removing the workload only if none of its instances serves.
    fn or_remove(&self) -> String {
        match self.facts.status().healthy {
            0 => format!(", or `palisade workload rm {}`", self.name()),
            _ => String::new(),
        }
    }

    pub(crate) fn remarks(&self) -> Vec<String> {
        let (name, status) = (self.name(), self.facts.status());
        let mut lines =
            Vec::from_iter(status.unresolved.iter().map(|why| format!("warning: {name}: {why}")));
        // With `mode: perNode`, no instance is wanted while no node matches.
        if status.phase == Phase::Pending {
            lines.push(format!("warning: {name}: {}", status.message));
        }
        lines.extend(self.facts.standbys.iter().cloned());
        for route in &self.facts.record.routes {
            lines.push(match route.problem.as_str() {
                "" => format!("{name}: {}", route.url),
                problem => format!("{name}: {} ({problem})", route.url),
            });
        }
        lines
    }

    pub(crate) fn downtimes(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for instance in &self.facts.instances {
            if let Some(ms) = instance.downtime_ms
                && Some(instance.version) == self.version
            {
                let name = &instance.name;
                let seconds = std::time::Duration::from_millis(ms).as_secs_f64();
                lines.push(format!("{name} was updated in place, with {seconds:.1} s of downtime"));
            }
        }
        lines
    }
}
