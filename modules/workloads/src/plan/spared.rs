//! Instances of a lost node are kept if their agent reports them before a replacement is placed (`WL-2`).

use palisade_contract::{Result, node::InstancePhase};
use palisade_instances::{Event, Loss, State};

use super::ReconcilePlan;
use crate::records::InstanceRow;

impl ReconcilePlan<'_> {
    /// Takes back the spared instances that have returned and are still needed, and gives up those that are not needed.
    pub(super) fn resolve_spared(&mut self) -> Result<()> {
        let mut spared = self.select(|row| row.state == State::Lost(Loss::Spared));
        if spared.is_empty() {
            return Ok(());
        }
        if !self.workload.removing && self.workload.spec.is_per_node() {
            for row in spared.iter().filter(|row| row.can_be_controlled()) {
                self.apply(&row.id, Event::TakeBack);
            }
            return Ok(());
        }

        spared.sort_by_key(|row| (!row.can_be_controlled(), row.trial.is_some(), row.number));
        // Only running instances are spared, so none can take the place of a stopped one.
        let mut waiting =
            self.select(|row| row.is_counted() && row.place.is_none() && !row.ops.stopped);
        waiting.sort_by_key(|row| row.number);
        let stopped = self.vacancies.values().filter(|vacancy| vacancy.stopped).count();
        let settled = self.counted().count() - waiting.len() + stopped;
        let wanted = if self.workload.removing { 0 } else { self.workload.count() as usize };
        let mut missing = wanted.saturating_sub(settled);

        for row in &spared {
            if (missing > 0 && !row.can_be_controlled()) || !self.has_room() {
                break;
            }
            if missing == 0 {
                self.resolve_replaced(row)?;
                continue;
            }

            self.apply(&row.id, Event::TakeBack);
            missing -= 1;
            if waiting.len() > missing
                && let Some(replacement) = waiting.pop()
            {
                self.edit_anyway(&replacement.id);
                self.forget(&replacement.id);
            }
        }
        Ok(())
    }

    /// An instance whose replacement is placed is given up. With `keep: original` it stays in its node's spec, and if it
    /// returns, the newest instance goes in its place.
    fn resolve_replaced(&mut self, old: &InstanceRow) -> Result<()> {
        let workload = &self.workload;
        let is_kept =
            workload.spec.keeps_original() && !workload.removing && workload.is_current(old);
        let age = |row: &InstanceRow| (row.created_at_ms, row.id.clone());
        let is_free = |row: &&InstanceRow| is_kept && row.lease.is_none() && !row.ops.stopped;
        let newer = self.counted().filter(is_free).filter(|row| age(row) > age(old));
        let newest = newer.max_by_key(|row| age(row));

        match (newest.map(|row| row.id.clone()), old.seen.phase) {
            (Some(_), InstancePhase::Lost | InstancePhase::Pending | InstancePhase::Starting) => {}
            (Some(newest), InstancePhase::Healthy) => {
                self.apply(&old.id, Event::TakeBack);
                self.again = true;
                self.remove(&newest)?;
            }
            _ => self.apply(&old.id, Event::GiveUp { sent: true }),
        }
        Ok(())
    }
}
