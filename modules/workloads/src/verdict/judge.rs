//! Decides whether a workload is done, waiting or failed. Pure.

use palisade_contract::{
    node::{InstancePhase, Wanted},
    released_text::MisfitKind,
    verdict::{Goal, Reason, State, Verdict},
};

use super::{Facts, InstanceFacts, explain};
use crate::{
    records::Phase,
    status::{
        self,
        progress::{RolloutState, RolloutStatus},
    },
};

/// A question about a workload.
pub(super) struct Judge<'a> {
    pub facts: &'a Facts,
    pub version: Option<u64>,
    pub goal: Goal,
}

/// The ways in which an instance fails. The earlier ones are less likely to pass.
const FAILURES: [Reason; 4] =
    [Reason::Ended, Reason::CannotStart, Reason::CrashLoop, Reason::Crashed];

impl InstanceFacts {
    fn failure(&self) -> Option<Reason> {
        match self.phase {
            InstancePhase::Failed | InstancePhase::CrashLoop if self.last_exit.is_none() => {
                Some(Reason::CannotStart)
            }
            InstancePhase::Failed if self.has_ended => Some(Reason::Ended),
            InstancePhase::Failed => Some(Reason::Crashed),
            InstancePhase::CrashLoop => Some(Reason::CrashLoop),
            _ => None,
        }
    }
}

impl Judge<'_> {
    pub fn verdict(&self) -> Verdict {
        let status = self.facts.status();
        let mut verdict = self.of_version();
        if verdict.message.is_empty() {
            verdict.message = status::explained(status);
        }

        let good = status.rollout.as_ref().map_or(0, |rollout| rollout.good);
        verdict.progress = u64::from(status.healthy) + u64::from(good) + self.started() as u64;
        verdict.remarks = self.remarks();
        if verdict.state == State::Done {
            verdict.downtimes = self.downtimes();
        }
        verdict
    }

    pub fn name(&self) -> &str {
        &self.facts.record.name
    }

    pub fn desired(&self) -> usize {
        self.facts.record.count as usize
    }

    pub fn count(&self, test: impl Fn(&InstanceFacts) -> bool) -> usize {
        self.facts.instances.iter().filter(|instance| test(instance)).count()
    }

    /// Whether an instance is about to run again, so that its present state says nothing about the goal.
    pub fn is_due(&self, instance: &InstanceFacts) -> bool {
        let awaits_restart = self.goal == Goal::Restarted && instance.awaits_restart;
        instance.is_counted && !instance.is_stopped && (instance.is_outdated || awaits_restart)
    }

    /// Whether an instance is one of those that the goal is about.
    fn is_judged(&self, instance: &InstanceFacts) -> bool {
        instance.is_counted && instance.is_current && !instance.is_stopped && !self.is_due(instance)
    }

    fn started(&self) -> usize {
        self.count(|instance| self.is_judged(instance) && instance.has_run)
    }

    /// The healthy instances of any version.
    pub fn healthy(&self) -> usize {
        self.count(|instance| instance.is_counted && instance.is_serving && !self.is_due(instance))
    }

    fn of_version(&self) -> Verdict {
        let (record, status) = (&self.facts.record, self.facts.status());
        if self.goal == Goal::Gone {
            return self.say(Reason::Progressing, &format!("{} left to stop", status.instances));
        }
        if status.phase == Phase::Removing {
            return explain::removed(self.name());
        }
        let Some(asked) = self.version.filter(|asked| *asked < record.version) else {
            return self.of_goal();
        };

        let revert = status.rollout.as_ref().and_then(|rollout| rollout.revert.as_ref());
        let Some(revert) = revert.filter(|revert| revert.from >= asked) else {
            return self.superseded(asked);
        };
        let restored = self.of_goal();
        let reason = match restored.state.known() {
            Some(State::Waiting) if restored.explanation.is_some() => Reason::RevertStalled,
            Some(State::Waiting) => Reason::Reverting,
            _ => Reason::Reverted,
        };
        self.reverted(reason, asked, revert, restored)
    }

    fn of_goal(&self) -> Verdict {
        let is_offline = self.facts.record.wanted == Wanted::Offline;
        match self.goal {
            Goal::Stopped if !is_offline => return self.overtaken("started"),
            // A version can itself ask for a stop.
            Goal::Settled | Goal::Restarted if is_offline && self.version.is_none() => {
                return self.overtaken("stopped");
            }
            _ if is_offline => return self.stopped(),
            _ => {}
        }
        if self.goal == Goal::Started && self.desired() > 0 && self.started() >= self.desired() {
            return self.say(Reason::Reached, "started");
        }
        match &self.facts.status().rollout {
            Some(rollout) if rollout.state != RolloutState::Complete => self.rolling(rollout),
            // A conversion stops and replaces the instances, so their states say nothing meanwhile.
            _ => match &self.facts.storage {
                Some(obstacle) if self.version.is_some() => {
                    self.obstructed(obstacle.reason, &obstacle.message)
                }
                _ => self.steady(),
            },
        }
    }

    fn stopped(&self) -> Verdict {
        use InstancePhase::{Exited, Pending, Stopped};
        let running = self.count(|instance| {
            !instance.has_ended && !matches!(instance.phase, Stopped | Exited | Pending)
        });

        // The phase leaves out the instances that are being removed.
        let has_stopped = self.facts.status().phase == Phase::Stopped;
        if has_stopped && (running == 0 || self.goal != Goal::Stopped) {
            return Verdict::new(Reason::Reached, format!("{} is stopped", self.name()));
        }
        let all = self.facts.instances.len();
        self.say(Reason::Progressing, &format!("{running} of {all} still running"))
    }

    /// A rollout judges its own instances, so only its state counts.
    fn rolling(&self, rollout: &RolloutStatus) -> Verdict {
        use RolloutState::{AwaitingPromotion, Blocked, Halted, Paused};
        match rollout.state.known() {
            Some(Halted | Paused | AwaitingPromotion) if self.version.is_none() => {
                self.held(rollout)
            }
            Some(Halted) if self.facts.goes_back => self.say(
                Reason::GoingBack,
                &format!("{} failed; going back", self.label(rollout.version)),
            ),
            Some(Halted) if self.facts.lacks_capacity => {
                self.halted(self.say(Reason::HaltedForCapacity, "the rollout has halted"), rollout)
            }
            Some(Halted) => {
                self.halted(self.say(Reason::Halted, "the rollout has halted"), rollout)
            }
            Some(Paused) => self.paused(rollout),
            Some(AwaitingPromotion) => match &self.facts.routes {
                Some(obstacle) => self.obstructed(obstacle.reason, &obstacle.message),
                None => self.awaiting_promotion(rollout),
            },
            Some(Blocked) => self.unplaced(Reason::Blocked, &self.rollout_line(rollout)),
            _ => {
                let is_well = self.facts.status().phase == Phase::Progressing;
                let reason = if is_well { Reason::Progressing } else { Reason::Stalled };
                let mut verdict = self.say(reason, &self.rollout_line(rollout));
                verdict.suspect =
                    self.endangered(rollout).map(|instance| self.suspect(&instance.id));
                verdict
            }
        }
    }

    /// A new instance that has crashed, if an automatic revert may soon remove it along with its log.
    fn endangered(&self, rollout: &RolloutStatus) -> Option<&InstanceFacts> {
        if rollout.revert.is_some() || self.facts.spec().update.auto_revert != Some(true) {
            return None;
        }
        self.facts.instances.iter().filter(|instance| instance.is_current).find(|instance| {
            instance.failure().is_some()
                || instance.phase == InstancePhase::Unhealthy
                || instance.restarts > 0
        })
    }

    /// A scale, start or restart of a workload whose rollout is on hold does not wait for that rollout.
    fn held(&self, rollout: &RolloutStatus) -> Verdict {
        let line = self.held_line(rollout);
        let is_short = self.healthy() < self.desired();
        let is_changing = |instance: &InstanceFacts| {
            instance.phase == InstancePhase::Stopping || self.is_due(instance)
        };
        if !is_short && self.count(is_changing) == 0 {
            return self.say(Reason::Reached, &line);
        }

        // If the old instances are healthy, any shortfall is due to those that halted the rollout.
        let is_old = |instance: &InstanceFacts| instance.is_counted && !instance.is_current;
        let unsettled = self
            .count(|instance| is_old(instance) && (!instance.is_serving || is_changing(instance)));
        if rollout.state == RolloutState::Halted && is_short && unsettled == 0 {
            return self.halted(self.say(Reason::HeldBack, &line), rollout);
        }
        self.trouble(|instance| is_old(instance) && !self.is_due(instance), &line)
            .unwrap_or_else(|| self.say(Reason::Progressing, &line))
    }

    /// The verdict while no rollout is under way.
    fn steady(&self) -> Verdict {
        let (facts, desired) = (self.facts, self.desired());
        let healthy = self.count(|instance| self.is_judged(instance) && instance.is_serving);
        let exited = self
            .count(|instance| self.is_judged(instance) && instance.phase == InstancePhase::Exited);
        let stopped =
            self.count(|instance| instance.is_counted && instance.is_stopped && instance.is_off);
        if healthy + exited + stopped != desired
            || self.count(|instance| instance.is_counted) != desired
        {
            return self.short();
        }

        // A lost instance is listed until its node recovers, which may be never.
        let leaving =
            self.count(|instance| !instance.is_counted && instance.phase != InstancePhase::Lost);
        if leaving > 0 && matches!(self.goal, Goal::Settled | Goal::Restarted) {
            return self.say(Reason::Progressing, &self.steady_line());
        }

        let mut judged = facts.instances.iter().filter(|instance| self.is_judged(instance));
        if let Some(why) = judged.find_map(|instance| instance.ingress_failure.as_ref()) {
            return self.obstructed(Reason::Unreachable, why);
        }
        if let Some(obstacle) =
            facts.routes.as_ref().or(facts.size.as_ref()).or(facts.network.as_ref())
        {
            return self.obstructed(obstacle.reason, &obstacle.message);
        }

        let mut line = format!("{healthy} of {desired} healthy");
        if exited > 0 {
            line.push_str(&format!(", {exited} completed successfully"));
        }
        let reason = if stopped > 0 {
            line.push_str(&format!(", {stopped} stopped"));
            Reason::InstancesStopped
        } else if desired == 0 && facts.spec().is_per_node() {
            Reason::NoNode
        } else if healthy > 0 && facts.record.routes.iter().any(|route| route.targets == 0) {
            Reason::RouteEmpty
        } else {
            Reason::Reached
        };
        self.say(reason, &line)
    }

    /// Why a workload does not run at its size.
    fn short(&self) -> Verdict {
        let line = self.steady_line();
        // Those that have failed may be the ones that are about to go.
        if self.count(|instance| instance.is_counted) > self.desired() {
            return self.say(Reason::Progressing, &line);
        }
        if let Some(verdict) = self.trouble(|instance| self.is_judged(instance), &line) {
            return verdict;
        }

        let reason = match self.facts.status().phase.known() {
            _ if self.count(|instance| self.is_due(instance)) > 0 => Reason::Restarting,
            Some(Phase::Progressing) => Reason::Progressing,
            Some(Phase::Degraded) => Reason::Degraded,
            _ => Reason::Stalled,
        };
        self.say(reason, &line)
    }

    /// The verdict if one of the chosen instances has failed, or if all that is left to do is to find nodes.
    fn trouble(&self, is_chosen: impl Fn(&InstanceFacts) -> bool, line: &str) -> Option<Verdict> {
        use InstancePhase::{Pending, Starting, Stopping, Unhealthy};
        let chosen = self.facts.instances.iter().filter(|instance| is_chosen(instance));
        let failed = Vec::from_iter(chosen.filter(|instance| instance.failure().is_some()));
        for reason in FAILURES {
            if let Some(worst) = failed.iter().find(|instance| instance.failure() == Some(reason)) {
                return Some(self.failed(self.say(reason, line), worst, &failed));
            }
        }

        let pending = self.count(|instance| is_chosen(instance) && instance.phase == Pending);
        let busy = self.count(|instance| {
            instance.phase == Stopping
                || (is_chosen(instance) && matches!(instance.phase, Starting | Unhealthy))
        });
        let is_stuck = !self.facts.status().misfits.is_empty() && pending > 0 && busy == 0;
        is_stuck.then(|| self.unplaced(Reason::NoRoom, line))
    }

    fn unplaced(&self, reason: Reason, line: &str) -> Verdict {
        let misfits = &self.facts.status().misfits;
        if misfits.iter().any(|misfit| misfit.kind() == MisfitKind::Preempting) {
            self.say(Reason::AwaitingCapacity, "waiting for preempted instances to leave")
        } else if self.facts.pool_grows {
            self.say(Reason::AwaitingCapacity, "waiting for its pool to add nodes")
        } else if self.facts.waits_for_tasks {
            self.say(Reason::AwaitingCapacity, "in the queue, waiting for tasks to end")
        } else {
            self.no_room(self.say(reason, line))
        }
    }
}
