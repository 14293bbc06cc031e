//! Carries out the steps of a rollout: creates, removes and restarts instances, after their `shutdownDelay`.
//!
//! # Invariants
//! - `ING-1` An instance gets its stop signal only after each ingress node has drained it, or after `drainTimeout`.

use std::{cmp::Reverse, collections::BTreeSet};

use palisade_contract::{InstanceId, Result};
use palisade_instances::Event;
use palisade_state::planted;

use super::{ReconcilePlan, reach, replace::Cause};
use crate::{
    records::{InstanceRow, Trial},
    rollout::Step,
};

/// How soon to check again an instance that its agent may never have been sent.
const SETTLE_MS: u64 = 200;
/// How soon to check a drain again, since the loss of an ingress node wakes no workload.
const DRAIN_POLL_MS: u64 = 2000;

impl ReconcilePlan<'_> {
    /// Takes an instance out of its node's spec. Use [`ReconcilePlan::replace`] unless nothing can succeed it.
    pub(super) fn remove(&mut self, id: &InstanceId) -> Result<()> {
        let Some(row) = self.edit(id).cloned() else { return Ok(()) };
        if row.place.is_none() {
            self.forget(id);
            return Ok(());
        }

        let sent = self.cluster.is_sent(&row)?;
        if !sent {
            self.timer_within(SETTLE_MS);
        }
        // Nothing reports the end of an instance that has no agent.
        self.again |= !row.can_be_controlled() || row.has_finished();
        let at_ms = self.delay(&row)?;
        self.apply(id, Event::Remove { at_ms, sent });
        Ok(())
    }

    /// Forgets the removed instances that no agent was ever sent (`WL-1`). The others go when their agents report.
    pub(super) fn forget_unsent(&mut self) -> Result<()> {
        for row in self.select(|row| row.state.sent() == Some(false)) {
            match self.cluster.was_never_sent(&row)? {
                Some(true) => self.forget(&row.id),
                Some(false) => {}
                None => self.timer_within(SETTLE_MS),
            }
        }
        Ok(())
    }

    /// When an instance that is to stop gets its stop signal. Nothing means now.
    fn delay(&mut self, row: &InstanceRow) -> Result<Option<u64>> {
        let most_ms = self.cluster.stop_delay_ms(&self.workload, row.version)?;
        let from_now = row.is_ready().then(|| self.now_ms + most_ms);
        let Some(at_ms) = row.state.delay_ends_ms().or(from_now) else { return Ok(None) };
        if !self.workload.is_up() || self.is_due(at_ms) {
            return Ok(None);
        }

        // The next plan finds out whether there is an ingress to wait for.
        self.again |= most_ms > self.workload.spec.shutdown_delay_ms();
        Ok(Some(at_ms))
    }

    /// Stops or restarts the instances whose delay has ended, or that the ingress no longer uses.
    pub(super) fn end_delays(&mut self) -> Result<()> {
        let delayed = |row: &InstanceRow| Some((row.id.clone(), row.state.delay_ends_ms()?));
        for (id, at_ms) in self.rows.values().filter_map(delayed).collect::<Vec<_>>() {
            if !self.workload.is_up() || self.is_due(at_ms) || self.has_drained(&id, at_ms)? {
                self.apply(&id, Event::EndDelay);
            }
        }
        Ok(())
    }

    /// Whether an instance whose delay ends at `at_ms` may stop now: its `shutdownDelay` is over, and so are its requests.
    fn has_drained(&mut self, id: &InstanceId, at_ms: u64) -> Result<bool> {
        let version = self.rows.get(id).map_or(self.workload.version, |row| row.version);
        let most_ms = self.cluster.stop_delay_ms(&self.workload, version)?;
        if !self.is_due(at_ms.saturating_sub(most_ms - self.workload.spec.shutdown_delay_ms())) {
            return Ok(false);
        }
        if planted::named("stop-before-drained") || self.cluster.is_drained(&self.workload, id)? {
            return Ok(true);
        }
        self.timer_within(DRAIN_POLL_MS);
        Ok(false)
    }

    /// Takes instances out. Those beyond the count get no successor.
    pub(super) fn retire(&mut self, rows: &[InstanceRow]) -> Result<()> {
        if rows.is_empty() {
            return Ok(());
        }

        let mut surplus = self.filled().saturating_sub(self.workload.count() as usize);
        // `SAFE-4`: what a failed rollout has added is surplus before a stopped instance is.
        let is_unproven = |row: &&InstanceRow| {
            row.trial.is_some() && !row.is_good() && self.predecessor(row).is_none()
        };
        let unproven = self.counted().filter(is_unproven).count();

        for row in rows {
            if !self.has_room() {
                break;
            }
            let going_first = if row.ops.stopped { unproven } else { 0 };
            let is_surplus = surplus > going_first
                && self.predecessor(row).is_none()
                && self.successor(&row.id).is_none();
            if is_surplus {
                surplus -= 1;
                self.replace(row, Cause::Surplus)?;
            } else {
                self.replace(row, Cause::Update)?;
            }
        }

        // What leaves makes room for the next step, and no agent reports what it never had.
        self.again = true;
        Ok(())
    }

    /// Creates successors for the old instances that have none, in the order in which a rollout removes them.
    pub(super) fn surge(&mut self, count: usize) -> Result<usize> {
        let succeeded: BTreeSet<_> =
            self.counted().filter_map(|row| row.succeeds.as_ref()).collect();
        let is_due =
            |row: &&InstanceRow| !self.workload.is_current(row) && !succeeded.contains(&row.id);
        let mut old: Vec<&InstanceRow> = self.counted().filter(is_due).collect();
        old.sort_by_key(|row| (row.ops.stopped, row.is_good(), Reverse((row.version, row.number))));
        let old: Vec<InstanceRow> =
            old.into_iter().take(count.min(self.batch_max + 1)).cloned().collect();

        let mut batch = self.batch();
        for row in &old {
            self.start_successor(&mut batch, row, Cause::Update)?;
        }
        Ok(old.len())
    }

    /// Whether an instance cannot be replaced yet, because a router would not learn of its successor.
    pub(super) fn stays_for_ingress(&mut self, id: &InstanceId) -> Result<bool> {
        let Some(row) = self.rows.get(id) else { return Ok(false) };
        let stays = reach::pinned(self.cluster, &self.workload, row)?.is_some();
        if stays {
            self.timer_within(reach::POLL_MS);
        }
        Ok(stays)
    }

    /// Carries out a step, or halts the rollout if a successor would not fit. New instances get `trial`.
    pub(super) fn take(&mut self, step: &Step, trial: Option<Trial>) -> Result<()> {
        let rows = |ids: &[String]| -> Vec<InstanceRow> {
            let rows = ids.iter().filter_map(|id| self.rows.get(&InstanceId::parse(id)?));
            rows.filter(|row| row.lease.is_none()).take(self.batch_max + 1).cloned().collect()
        };
        let (up, restarts) = (self.workload.is_up(), self.workload.restarts);
        // A finished instance has no allocation to run with, so a new one takes its place.
        let (mut leaving, in_place): (Vec<_>, Vec<_>) =
            rows(&step.restart).into_iter().partition(|row| up && row.has_finished());
        for row in rows(&step.remove) {
            if self.workload.is_current(&row) || !self.stays_for_ingress(&row.id)? {
                leaving.push(row);
            }
        }

        if let Some(halt) = self.check_successors(&mut leaving)? {
            return self.halt(halt);
        }

        self.retire(&leaving)?;
        if step.create > 0 {
            let empty = (self.workload.count() as usize).saturating_sub(self.filled());
            let paired = match step.create.saturating_sub(empty) {
                0 => 0,
                more => self.surge(more)?,
            };
            self.fill(&self.workload.clone(), step.create - paired, trial)?;
        }

        for row in in_place {
            let at_ms = self.delay(&row)?;
            let Some(edited) = self.edit(&row.id) else { break };
            edited.restarts = restarts;
            if up {
                self.apply(&row.id, Event::Restart(at_ms));
            }
        }
        Ok(())
    }
}
