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
        let (placed, mut waiting): (Vec<_>, Vec<_>) =
            self.rows.values().filter(|row| row.is_live()).partition(|row| row.place.is_some());
        waiting.sort_by_key(|row| row.number);
        let mut waiting: Vec<InstanceId> = waiting.into_iter().map(|row| row.id.clone()).collect();
        let wanted = if self.workload.removing { 0 } else { target(&self.workload).count };
        let mut missing = wanted.saturating_sub(placed.len());
        for (id, is_back) in spared {
            if missing > 0 && !is_back {
                break;
            }
            let Some(row) = self.edit(&id) else { break };
            row.spared = false;
            if missing == 0 {
                crate::invalidate_all(tx, std::slice::from_ref(row))?;
                continue;
            }
            row.life = Life::Live;
            missing -= 1;
            // Its node may have been lost again since the report.
            if let Some(node) = row.node() {
                tx.enqueue(crate::NODES_KIND, node.as_str())?;
            }
            if waiting.len() > missing
                && let Some(replacement) = waiting.pop()
            {
                self.drop_row(tx, &replacement)?;
                self.rows.remove(&replacement);
            }
        }
        Ok(())
    }
}
