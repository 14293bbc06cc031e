//! Returns to the last good version after a rollout has halted.
//!
//! # Invariants
//! - `ROLL-5` After a halt, a failed instance does not keep a place that the last good version needs.

use palisade_contract::{Result, node::InstancePhase};
use palisade_state::planted;

use super::{Action, ReconcilePlan, WAITS, demand::demand, hold, replace::Cause, trial};
use crate::{
    plan::reach,
    records::{Halt, InstanceRow, Revert, RolloutRow, WorkloadRow},
    spec::WorkloadSpec,
};

impl ReconcilePlan<'_> {
    /// The last good version, if it is known.
    pub(super) fn fallback(&self, rollout: &RolloutRow) -> Result<Option<(u64, WorkloadSpec)>> {
        let Some(version) = rollout.fallback else { return Ok(None) };
        Ok(self.cluster.version(&self.workload, version)?.map(|spec| (version, (*spec).clone())))
    }

    /// The version that replaces the failed instances of a halted rollout.
    pub(super) fn goes_back_to(&self) -> Result<Option<(u64, WorkloadSpec)>> {
        let Some(rollout) = &self.rollout else { return Ok(None) };
        if rollout.halt.is_none() || !rollout.goes_back {
            return Ok(None);
        }

        let found = self.fallback(rollout)?;
        let newest = &self.workload.spec;
        Ok(found.filter(|(_, good)| !good.same_process(newest) || !good.same_placement(newest)))
    }

    /// A halt for a new instance whose predecessors have all stopped, and which fits nowhere at `update.healthDeadline` although
    /// the last good version would. Until then, a pool can grow for it.
    pub(super) fn unplaced(&mut self, rollout: &RolloutRow) -> Result<Option<Halt>> {
        let waits = |row: &&InstanceRow| {
            row.place.is_none() && row.trial.is_some() && self.workload.is_current(row)
        };
        let is_exposed = rollout.goes_back
            && self.workload.is_up()
            && self.counted().all(|row| row.place.is_none());
        if !is_exposed {
            return Ok(None);
        }
        let Some(row) = self.counted().find(waits).cloned() else { return Ok(None) };

        let misfits = self.cluster.misfits(&row)?;
        let newest = &self.workload.spec;
        let good = self
            .fallback(rollout)?
            .filter(|(_, good)| !good.same_placement(newest) || good.resources != newest.resources);
        let Some((misfit, (version, spec))) = misfits.first().zip(good) else { return Ok(None) };
        let since_ms = row.trial.map_or(0, |trial| trial.reset_at_ms);
        if !self.is_due(since_ms.saturating_add(newest.update.health_deadline.ms())) {
            return Ok(None);
        }

        let good = WorkloadRow { version, spec, ..self.workload.clone() };
        let fits = self.cluster.try_place(&demand(&good, row.id.clone(), true))?.0.is_some();
        let reason = format!("{} fits on no node: {}: {}", row.name, misfit.node, misfit.reason);
        Ok(fits.then(|| Halt { instance: row.id.clone(), reason }))
    }

    /// Takes out the failed instances that no other stands in for, given that `restoring` more are about to be created. One
    /// that runs in addition to the old ones stays for inspection. Returns whether any left.
    pub(super) fn free_failed_places(&mut self, halt: &Halt, restoring: usize) -> Result<bool> {
        let is_on = self.workload.is_up() && !planted::named("failed-update-stays");
        let Some((good, _)) = self.goes_back_to()? else { return Ok(false) };
        if !is_on {
            return Ok(false);
        }

        let (mut failed, mut others) = (Vec::new(), restoring);
        for row in self.rows.clone().values().filter(|row| row.is_counted()) {
            if row.version > good && self.has_failed(row, halt)? {
                failed.push(row.clone());
            } else if row.place.is_some()
                || (row.seen.code != WAITS && self.cluster.misfits(row)?.is_empty())
            {
                others += 1;
            }
        }

        failed.sort_by_key(|row| (self.predecessor(row).is_some(), row.number));
        failed.truncate((self.workload.count() as usize).saturating_sub(others));
        for row in &failed {
            self.replace(row, Cause::Update)?;
        }
        self.again |= !failed.is_empty();
        Ok(!failed.is_empty())
    }

    /// Whether an instance of an unproven version has failed, and can be replaced now.
    fn has_failed(&mut self, row: &InstanceRow, halt: &Halt) -> Result<bool> {
        let is_busy = row.lease.is_some() || row.ops.job.is_some();
        Ok(match row.seen.phase {
            _ if is_busy || row.ops.stopped || !row.has_current_report() => false,
            _ if row.place.is_none() && row.trial.is_some() && row.id == halt.instance => true,
            _ if row.is_off => !row.ops.build_error.is_empty(),
            InstancePhase::Exited => row.id == halt.instance && row.trial.is_some(),
            // An update in place has put it back on the version of an abandoned rollout.
            InstancePhase::Failed | InstancePhase::CrashLoop if row.trial.is_none() => {
                row.is_reported() && !self.workload.is_current(row)
            }
            _ if row.is_successor()
                && reach::failure(self.cluster, &self.workload, row)?.is_some() =>
            {
                true
            }
            _ => trial::fails_at(row, &self.workload.spec.update)
                .is_some_and(|(at_ms, _)| self.is_due(at_ms)),
        })
    }

    /// Makes the last good spec the newest, if the spec asks for that. A revert is never reverted.
    pub(super) fn revert(&mut self, rollout: &RolloutRow, halt: Halt) -> Result<()> {
        let newest = &self.workload.spec;
        if newest.update.auto_revert != Some(true) || rollout.revert.is_some() {
            return Ok(());
        }
        let fallback = self.fallback(rollout)?.filter(|(_, spec)| !spec.same_template(newest));
        let Some((to, spec)) = fallback else { return Ok(()) };

        let scaled = if newest.autoscale.is_some() {
            Some(newest.count)
        } else {
            hold::last_scale(self.cluster, &self.workload, to)?
        };
        let count = if spec.is_per_node() { spec.count } else { scaled.unwrap_or(spec.count) };
        let mut spec = WorkloadSpec { count, wanted: newest.wanted, ..spec };
        spec.keep_autoscaled_count(Some(newest));

        let revert = Revert { from: self.workload.version, to, halt };
        self.actions.push(Action::Revert(Box::new(spec), revert));
        // Nothing more is decided for the version that failed.
        self.again = true;
        Ok(())
    }
}
