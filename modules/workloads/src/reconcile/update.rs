//! The reconciler's part in a rollout: adopt instances, judge new ones, then complete, halt, revert or take a step.
//!
//! # Invariants
//! - `ROLL-4` A new instance takes the place of an old one only after `update.minHealthy` without a restart.

use palisade_capacity::service::Pools;
use palisade_contract::{
    InstanceId, Result,
    node::{InstancePhase, NodePhase},
};
use palisade_state::Tx;

use super::{Converge, demand, stop_first, target};
use crate::{
    adopt::{Adoptable, adoptable},
    hold, placement,
    records::{Halt, InstanceRow, Revert, RolloutRow, WorkloadRow},
    rollout::Step,
    spec::Spec,
    trial::{self, Trial},
    versions::{self, Cause},
};

/// How soon to check again whether the node of an instance on trial is back.
const NODE_POLL_MS: u64 = 1000;

/// The author of the versions that `update.autoRevert` creates.
const CONTROL_PLANE: &str = "(control plane)";

impl Converge<'_> {
    /// Moves the instances one step towards the newest spec.
    pub(super) fn roll(&mut self, tx: &mut Tx) -> Result<()> {
        self.choose_strategy(tx)?;
        self.adopt(tx)?;
        self.judge_trials()?;
        if self.again {
            // The rows are not all up to date yet, and a decision based on them could replace too much.
            return Ok(());
        }
        let Some(mut rollout) = self.rollout.clone().filter(|rollout| !rollout.complete) else {
            self.end_trials();
            if self.is_steady() {
                return Ok(());
            }
            let step = self.next_step(tx)?;
            return self.take(tx, &step, None);
        };
        if self.is_complete(&rollout) {
            let rollout = RolloutRow { complete: true, paused: false, halt: None, ..rollout };
            return self.save(tx, rollout, Some("workload.rollout.completed"));
        }
        if rollout.halt.is_none()
            && let Some(halt) = self.fault()
        {
            rollout.halt = Some(halt.clone());
            self.save(tx, rollout.clone(), Some("workload.rollout.halted"))?;
            return self.revert(tx, &rollout, halt);
        }
        if hold::is_held(&self.workload, &rollout) {
            return self.hold(tx, &rollout);
        }
        let mut step = self.next_step(tx)?;
        if let Some(halt) = self.spare_irreplaceable(&mut step)? {
            rollout.halt = Some(halt);
            return self.save(tx, rollout, Some("workload.rollout.halted"));
        }
        if step == Step::default()
            && let Some(id) = stop_first::choose(self.cx, &self.view, &self.workload, &self.rows)?
        {
            step.remove.push(id.key());
            self.save(tx, RolloutRow { surges: false, ..rollout }, None)?;
        }
        self.take(tx, &step, Some(Trial::default()))
    }

    pub(super) fn save(
        &mut self,
        tx: &mut Tx,
        rollout: RolloutRow,
        event: Option<&str>,
    ) -> Result<()> {
        if self.rollout.as_ref() != Some(&rollout) {
            versions::save_rollout(tx, &self.workload, &rollout, event)?;
            self.rollout = Some(rollout);
        }
        Ok(())
    }

    fn live_rows(&self) -> impl Iterator<Item = &InstanceRow> + Clone {
        self.rows.values().filter(|row| row.is_counted())
    }

    /// Whether there are as many instances as are wanted, and none is to be replaced or restarted.
    fn is_steady(&self) -> bool {
        let workload = &self.workload;
        self.live_rows().count() == target(workload).count
            && self
                .live_rows()
                .all(|row| workload.is_current(row) && row.restarts >= workload.restarts)
    }

    /// Moves instances to the newest version where their processes would see no difference, or can be resized.
    fn adopt(&mut self, tx: &mut Tx) -> Result<()> {
        let (version, priority) = (self.workload.version, self.workload.spec.priority);
        let (pools, rules) = (self.cx.service::<dyn Pools>()?, placement::rules(&self.workload));
        let newest = (&self.workload, self.rollout.as_ref());
        for Adoptable { id, resizes } in adoptable(self.cx, &self.view, newest, self.rows.values())?
        {
            if !self.has_room() {
                break;
            }
            let limits = match resizes {
                true => pools.resize(tx, &demand(&self.workload, id.clone()))?,
                false => None,
            };
            if resizes && limits.is_none() {
                continue;
            }
            pools.amend(tx, &id, &|old| old.clone_from(&rules))?;
            let Some(row) = self.edit(&id) else { break };
            if let Some((place, limits)) = row.place.as_mut().zip(limits) {
                place.limits = limits;
            }
            (row.version, row.priority) = (version, priority);
            row.trial = row.trial.map(|trial| Trial { crashes: 0, ..trial });
            crate::invalidate_all(tx, std::slice::from_ref(row))?;
        }
        let outdated = self.rows.values().filter(|row| row.is_live() && row.priority != priority);
        for id in outdated.map(|row| row.id.clone()).collect::<Vec<_>>() {
            let Some(row) = self.edit(&id) else { break };
            row.priority = priority;
            pools.amend(tx, &id, &|rules| rules.priority = priority)?;
        }
        Ok(())
    }

    /// Marks the instances that have stayed healthy for long enough.
    fn judge_trials(&mut self) -> Result<()> {
        let update = &self.workload.spec.update;
        let due = |row: &InstanceRow| {
            Some((row.id.clone(), row.node()?.clone(), trial::passes_at(row, update)?))
        };
        let due: Vec<_> = self.live_rows().filter_map(due).collect();
        for (id, node, at_ms) in due {
            if !self.is_due(at_ms) {
                continue;
            }
            // A node without a session reports no crashes.
            let phase = self.node(&node)?.map(|node| node.phase);
            if !matches!(phase, Some(NodePhase::Ready | NodePhase::Draining)) {
                self.timer_within(NODE_POLL_MS);
                continue;
            }
            let Some(row) = self.edit(&id) else { break };
            row.trial = row.trial.map(|trial| Trial { passed: true, ..trial });
        }
        Ok(())
    }

    fn end_trials(&mut self) {
        let on_trial = self.live_rows().filter(|row| row.trial.is_some() && row.lease.is_none());
        let ids: Vec<InstanceId> = on_trial.map(|row| row.id.clone()).collect();
        for id in ids {
            let Some(row) = self.edit(&id) else { break };
            row.trial = None;
        }
    }

    /// A halted rollout completes too if it has no old instance left to protect and the new ones recover.
    fn is_complete(&self, rollout: &RolloutRow) -> bool {
        let count = target(&self.workload).count;
        let is_settled = |row: &InstanceRow| {
            let is_done = self.workload.is_current(row) && (row.trial.is_none() || row.is_done());
            row.ops.stopped || (is_done && row.ops.job.is_none())
        };
        let awaits_promotion = hold::canaries(&self.workload, rollout) > 0
            && self.live_rows().any(|row| row.trial.is_some());
        self.live_rows().all(is_settled)
            && self.live_rows().count() == count
            && !awaits_promotion
            && (count > 0 || rollout.halt.is_none())
    }

    /// The first instance of the new version that has failed.
    fn fault(&mut self) -> Option<Halt> {
        if !self.workload.is_up() {
            return None;
        }
        let has_old = self.live_rows().any(|row| !self.workload.is_current(row));
        // Work that exits with success is fine, unless it is meant to replace something that still runs.
        let judged = self.live_rows().filter(|row| {
            self.workload.is_current(row) && (has_old || row.seen.phase != InstancePhase::Exited)
        });
        // A job judges the instance that it works on.
        let judged =
            judged.filter(|row| row.lease.is_none() && row.ops.job.is_none() && !row.ops.down);
        let update = &self.workload.spec.update;
        let faults = judged.filter_map(|row| Some((row, trial::fails_at(row, update)?)));
        let (row, (at_ms, fault)) = faults.min_by_key(|(row, (at_ms, _))| (*at_ms, row.number))?;
        let halt = Halt { instance: row.id.clone(), reason: fault.describe(row) };
        self.is_due(at_ms).then_some(halt)
    }

    /// The last good version, if it is known.
    fn fallback(&self, rollout: &RolloutRow) -> Result<Option<(u64, Spec)>> {
        let Some(version) = rollout.fallback else { return Ok(None) };
        Ok(versions::get(&self.view, &self.workload.id, version)?.map(|row| (version, row.spec)))
    }

    /// Goes back to the last good version if the spec asks for that. A revert is never reverted.
    pub(super) fn revert(&mut self, tx: &mut Tx, rollout: &RolloutRow, halt: Halt) -> Result<()> {
        let now = &self.workload.spec;
        if now.update.auto_revert != Some(true) || rollout.revert.is_some() {
            return Ok(());
        }
        let fallback = self.fallback(rollout)?.filter(|(_, spec)| !spec.same_template(now));
        let Some((to, spec)) = fallback else { return Ok(()) };
        // The count goes back too, unless the workload was scaled during the rollout.
        let failed = versions::get(&self.view, &self.workload.id, self.workload.template_version)?;
        let was_scaled = failed.is_none_or(|failed| failed.spec.count != now.count);
        let count = if was_scaled && !spec.is_per_node() { now.count } else { spec.count };
        let spec = Spec { count, wanted: now.wanted, ..spec };
        let cause = Cause::Revert(Revert { from: self.workload.version, to, halt });
        let rows: Vec<InstanceRow> = self.rows.values().cloned().collect();
        (self.workload, self.rollout) =
            versions::advance(tx, &self.workload, &rows, spec, (cause, CONTROL_PLANE))?;
        Ok(())
    }

    fn hold(&mut self, tx: &mut Tx, rollout: &RolloutRow) -> Result<()> {
        let live: Vec<&InstanceRow> = self.live_rows().collect();
        let held = hold::next(&self.workload, rollout, &live);
        if held.restore > 0 {
            let source = match self.fallback(rollout)? {
                Some((version, spec)) => WorkloadRow { version, spec, ..self.workload.clone() },
                None => self.workload.clone(),
            };
            self.create(tx, &source, held.restore, None)?;
        }
        self.take(tx, &held.step, Some(Trial::default()))
    }
}
