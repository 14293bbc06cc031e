//! Instances of a lost node are kept if their agent reports them before a replacement is placed (`WL-2`).

use palisade_contract::{InstanceId, Result, node::InstancePhase};
use palisade_instances::{Event, Loss, State};

use super::Plan;
use crate::records::InstanceRow;

impl Plan<'_> {
    /// Takes back the spared instances that have returned and are still needed, and gives up those that are not needed.
    pub(super) fn resolve_spared(&mut self) -> Result<()> {
        let mut spared = self.select(|row| row.state == State::Lost(Loss::Spared));
        if spared.is_empty() {
            return Ok(());
        }
        if !self.workload.removing && self.workload.spec.is_per_node() {
            spared.iter().filter(|row| !row.is_cut_off()).for_each(|row| self.take_back(&row.id));
            return Ok(());
        }
        spared.sort_by_key(|row| (row.is_cut_off(), row.trial.is_some(), row.number));
        let mut waiting = self.select(|row| row.is_counted() && row.place.is_none());
        waiting.sort_by_key(|row| (!row.ops.stopped, row.number));
        let placed = self.counted().count() - waiting.len();
        let wanted = if self.workload.removing { 0 } else { self.workload.count() as usize };
        let mut missing = wanted.saturating_sub(placed);
        for row in &spared {
            if (missing > 0 && row.is_cut_off()) || !self.has_room() {
                break;
            }
            let own = self.successor(&row.id).cloned();
            if missing == 0 || own.as_ref().is_some_and(|new| new.place.is_some()) {
                self.resolve_replaced(row, own)?;
                continue;
            }
            self.take_back(&row.id);
            missing -= 1;
            let own = own.and_then(|own| waiting.iter().position(|one| one.id == own.id));
            if let Some(at) = own.or((waiting.len() > missing).then(|| waiting.len() - 1)) {
                let replacement = waiting.remove(at).id.clone();
                self.edit_anyway(&replacement);
                self.forget(&replacement);
            }
        }
        Ok(())
    }

    fn take_back(&mut self, id: &InstanceId) {
        if self.edit(id).is_some() {
            self.apply(id, Event::TakeBack);
            self.vacancies.remove(id);
        }
    }

    /// An instance whose replacement is placed is given up. With `keep: original` it stays in its node's spec, and if it
    /// returns, its successor or else the newest instance goes in its place.
    fn resolve_replaced(
        &mut self,
        old: &InstanceRow,
        successor: Option<InstanceRow>,
    ) -> Result<()> {
        let workload = &self.workload;
        let is_kept =
            workload.spec.keeps_original() && !workload.removing && workload.is_current(old);
        let age = |row: &InstanceRow| (row.created_at_ms, row.id.clone());
        let newer =
            self.counted().filter(|row| is_kept && row.lease.is_none() && age(row) > age(old));
        let is_own = |row: &InstanceRow| successor.as_ref().is_some_and(|own| own.id == row.id);
        let newest = newer.max_by_key(|row| (is_own(row), !row.ops.stopped, age(row)));
        match (newest.map(|row| row.id.clone()), old.seen.phase) {
            (Some(_), InstancePhase::Lost | InstancePhase::Pending | InstancePhase::Starting) => {}
            (Some(newest), InstancePhase::Healthy) => {
                self.take_back(&old.id);
                self.again = true;
                self.remove(&newest)?;
            }
            _ => self.apply(&old.id, Event::GiveUp { sent: true }),
        }
        Ok(())
    }
}
