//! Instances of a lost node are kept if their agent reports them before a replacement is placed (`WL-2`).

use palisade_contract::{InstanceId, Result, node::InstancePhase};
use palisade_state::Tx;

use super::{Converge, target};
use crate::records::{InstanceRow, Life};

impl Converge<'_> {
    /// Takes back the spared instances that have returned and are still needed, and gives up those that are not needed.
    pub(super) fn resolve_spared(&mut self, tx: &mut Tx) -> Result<()> {
        let mut spared: Vec<&InstanceRow> = self.rows.values().filter(|row| row.spared).collect();
        if spared.is_empty() {
            return Ok(());
        }
        let is_back = |row: &InstanceRow| row.seen.phase != InstancePhase::Lost;
        spared.sort_by_key(|row| (!is_back(row), row.trial.is_some(), row.number));
        let spared: Vec<(InstanceId, bool)> =
            spared.into_iter().map(|row| (row.id.clone(), is_back(row))).collect();
        if !self.workload.removing && self.workload.spec.is_per_node() {
            return spared
                .iter()
                .filter(|one| one.1)
                .try_for_each(|one| self.take_back(tx, &one.0));
        }
        let (placed, mut waiting): (Vec<_>, Vec<_>) =
            self.rows.values().filter(|row| row.is_counted()).partition(|row| row.place.is_some());
        waiting.sort_by_key(|row| row.number);
        let mut waiting: Vec<InstanceId> = waiting.into_iter().map(|row| row.id.clone()).collect();
        let wanted = if self.workload.removing { 0 } else { target(&self.workload).count };
        let mut missing = wanted.saturating_sub(placed.len());
        for (id, is_back) in spared {
            if missing > 0 && !is_back {
                break;
            }
            if !self.has_room() {
                break;
            }
            if missing == 0 {
                self.resolve_replaced(tx, &id, is_back)?;
                continue;
            }
            self.take_back(tx, &id)?;
            missing -= 1;
            if waiting.len() > missing
                && let Some(replacement) = waiting.pop()
            {
                self.drop_row(tx, &replacement)?;
                self.rows.remove(&replacement);
            }
        }
        Ok(())
    }

    fn take_back(&mut self, tx: &mut Tx, id: &InstanceId) -> Result<()> {
        let Some(row) = self.edit(id) else { return Ok(()) };
        (row.spared, row.life) = (false, Life::Live);
        // Its node may have been lost again since the report.
        row.node().map_or(Ok(()), |node| Ok(tx.enqueue(crate::NODES_KIND, node.as_str())?))
    }

    /// An instance whose replacement is placed is given up. With `keep: original` it stays in its node's spec, and if it
    /// returns, the newest instance goes in its place.
    fn resolve_replaced(&mut self, tx: &mut Tx, id: &InstanceId, is_back: bool) -> Result<()> {
        let workload = &self.workload;
        let original = self.rows.get(id).filter(|row| {
            workload.spec.keeps_original() && !workload.removing && workload.is_current(row)
        });
        let is_newer = |row: &&InstanceRow| {
            let age = |row: &InstanceRow| (row.created_at_ms, row.id.clone());
            row.is_counted()
                && row.lease.is_none()
                && original.is_some_and(|old| age(row) > age(old))
        };
        let newest =
            self.rows.values().filter(is_newer).max_by_key(|row| (row.created_at_ms, &row.id));
        let is_starting = original.is_some_and(|row| {
            matches!(row.seen.phase, InstancePhase::Pending | InstancePhase::Starting)
        });
        let is_healthy = original.is_some_and(|row| row.seen.phase == InstancePhase::Healthy);
        match newest.map(|row| row.id.clone()) {
            Some(_) if !is_back || is_starting => Ok(()),
            Some(newest) if is_healthy => {
                self.take_back(tx, id)?;
                self.again = true;
                self.leave_all(tx, &[newest])
            }
            _ => {
                let Some(row) = self.edit(id) else { return Ok(()) };
                row.spared = false;
                crate::invalidate_all(tx, std::slice::from_ref(row))
            }
        }
    }
}
