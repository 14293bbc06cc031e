//! Carries out the steps of a rollout: creates, removes and restarts instances, after their `shutdownDelay`.

use palisade_contract::{InstanceId, Result, node_spec};
use palisade_state::Tx;

use super::{Converge, SETTLE_MS};
use crate::{
    records::{InstanceRow, Life, Why},
    rollout::Step,
    trial::Trial,
};

/// Has the agent replace the process of an instance, if it is placed.
fn restart(row: &mut InstanceRow, now_ms: u64) {
    if let Some(place) = &mut row.place {
        row.generation += 1;
        place.since_ms = now_ms;
    }
}

impl Converge<'_> {
    pub(super) fn leave_all(&mut self, tx: &mut Tx, ids: &[InstanceId]) -> Result<()> {
        for id in ids {
            if !self.has_room() {
                break;
            }
            let Some(place) = self.rows.get(id).and_then(|row| row.place.clone()) else {
                self.drop_row(tx, id)?;
                continue;
            };
            let told = self.told.holds(&place.node, id)?;
            if !told {
                self.timer_within(SETTLE_MS);
            }
            node_spec::invalidate(tx, &place.node)?;
            if self.rows.get(id).is_some_and(|row| row.stops_within_ms.is_some()) {
                // If its node is lost, the time after which it has stopped counts in place of a report.
                tx.enqueue(crate::NODES_KIND, place.node.as_str())?;
            }
            let stop_at_ms = self.delay(id);
            if let Some(row) = self.rows.get_mut(id) {
                row.life = Life::Leaving { why: Why::Removed, told };
                row.stop_at_ms = stop_at_ms;
            }
            self.dirty.insert(id.clone());
        }
        Ok(())
    }

    /// When an instance that is to stop gets its stop signal. None: now.
    fn delay(&mut self, id: &InstanceId) -> Option<u64> {
        let row = self.rows.get(id).filter(|_| self.workload.is_up())?;
        let delay_ms = self.workload.spec.shutdown_delay_ms();
        let from_now = row.is_ready().then_some(self.view.clock().now_ms + delay_ms);
        row.stop_at_ms.or(from_now).filter(|at_ms| !self.is_due(*at_ms))
    }

    /// Stops or restarts the instances whose `shutdownDelay` has ended.
    pub(super) fn end_delays(&mut self, tx: &mut Tx) -> Result<()> {
        let delayed = self.rows.values().filter_map(|row| Some((row.id.clone(), row.stop_at_ms?)));
        let now_ms = self.view.clock().now_ms;
        for (id, at_ms) in delayed.collect::<Vec<_>>() {
            if self.workload.is_up() && !self.is_due(at_ms) {
                continue;
            }
            let Some(row) = self.edit(&id) else { break };
            row.stop_at_ms = None;
            if row.is_live() {
                restart(row, now_ms);
            }
            crate::invalidate_all(tx, std::slice::from_ref(row))?;
        }
        Ok(())
    }

    /// Carries out a step. New instances get `trial`.
    pub(super) fn take(&mut self, tx: &mut Tx, step: &Step, trial: Option<Trial>) -> Result<()> {
        if step.create > 0 {
            self.create(tx, &self.workload.clone(), step.create, trial)?;
        }
        let is_free = |id: &InstanceId| self.rows.get(id).is_some_and(|row| row.lease.is_none());
        let ids = |names: &[String]| -> Vec<InstanceId> {
            names.iter().filter_map(|id| InstanceId::parse(id)).filter(is_free).collect()
        };
        let (up, restarts) = (self.workload.is_up(), self.workload.restarts);
        // A finished instance has no reservation to run with, so a new one takes its place.
        let is_finished = |id: &InstanceId| up && self.rows.get(id).is_some_and(|row| row.finished);
        let (mut remove, in_place): (Vec<_>, Vec<_>) =
            ids(&step.restart).into_iter().partition(is_finished);
        remove.extend(ids(&step.remove));
        self.leave_all(tx, &remove)?;
        // What leaves makes room for the next step, and nobody else tells of what no agent had.
        self.again |= !remove.is_empty();
        let now_ms = self.view.clock().now_ms;
        for id in in_place {
            let stop_at_ms = self.delay(&id);
            let Some(row) = self.edit(&id) else { break };
            row.restarts = restarts;
            row.stop_at_ms = stop_at_ms;
            if up && stop_at_ms.is_none() {
                restart(row, now_ms);
                crate::invalidate_all(tx, std::slice::from_ref(row))?;
            }
        }
        Ok(())
    }
}
