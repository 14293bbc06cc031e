//! Instances whose work is finished keep their records and logs, but not their reservations.
//!
//! # Invariants
//! - `WL-4` A finished instance runs again only when a user restarts or changes its workload, and then as a new instance.

use palisade_contract::{
    InstanceId, Result,
    node::{InstancePhase, RestartMode},
};
use palisade_state::Tx;

use super::Converge;
use crate::{records::InstanceRow, versions};

impl Converge<'_> {
    /// Releases the reservations of instances that their agents will not start again.
    pub(super) fn release_finished(&mut self, tx: &mut Tx) -> Result<()> {
        let mut finished: Vec<InstanceId> = Vec::new();
        for row in self.rows.values() {
            if row.is_live() && !row.finished && row.lease.is_none() && self.has_finished(row)? {
                finished.push(row.id.clone());
            }
        }
        for id in finished {
            let Some(row) = self.edit(&id) else { break };
            row.finished = true;
            self.cx.ports.capacity.get()?.release(tx, &id)?;
        }
        Ok(())
    }

    fn has_finished(&self, row: &InstanceRow) -> Result<bool> {
        let has_failed = row.seen.phase == InstancePhase::Failed && row.seen.last_exit.is_some();
        let has_ended = has_failed || row.seen.phase == InstancePhase::Exited;
        if !has_ended || !row.is_reported() || row.stop_at_ms.is_some() {
            return Ok(false);
        }
        let version = versions::get(&self.view, &self.workload.id, row.version)?;
        Ok(match version.map(|version| version.spec.restart.mode) {
            Some(RestartMode::Never) => true,
            Some(RestartMode::OnFailure) => !has_failed,
            _ => false,
        })
    }
}
