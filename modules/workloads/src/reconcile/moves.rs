//! The reconciler's part in moves (`WL-5`), and in keeping one instance on each node.

use std::collections::BTreeSet;

use palisade_capacity::moves::Move;
use palisade_contract::{InstanceId, Result};
use palisade_state::Tx;

use super::{Converge, Spot};
use crate::{
    moves::{self, Budget, Next},
    records::{InstanceRow, WorkloadRow},
    report,
    trial::Trial,
    versions,
};

impl Converge<'_> {
    /// Takes each move one step further.
    pub(super) fn tend_moves(&mut self, tx: &mut Tx) -> Result<()> {
        self.settle_replacements(tx)?;
        let moving = self.rows.values().filter(|row| row.moving.is_some());
        let mut moving: Vec<InstanceRow> = moving.cloned().collect();
        if moving.is_empty() {
            return Ok(());
        }
        moving.sort_by_key(|row| row.number);
        let mut budget = Budget::of(&self.workload, &self.rows);
        for row in &moving {
            moves::wake(tx, row)?;
            // A replacement that is itself to move waits until it has taken over.
            let Some(request) = row.moving.as_ref().filter(|_| row.is_counted() && !row.finished)
            else {
                continue;
            };
            match budget.next((self.cx, &self.view), (&self.workload, &self.rows), row, request)? {
                Next::Wait(_) => {}
                _ if !self.has_room() => break,
                Next::Replace => {
                    self.create_replacement(tx, row, request)?;
                    budget.under_way += 1;
                }
                Next::Stop => self.stop_moving(tx, row, request, &mut budget)?,
            }
        }
        self.settle_replacements(tx)
    }

    fn stop_moving(
        &mut self,
        tx: &mut Tx,
        row: &InstanceRow,
        request: &Move,
        budget: &mut Budget,
    ) -> Result<()> {
        self.leave_all(tx, std::slice::from_ref(&row.id))?;
        let new = budget.replacements.get(&row.id).and_then(|id| self.rows.get(id));
        budget.healthy += usize::from(new.is_some_and(InstanceRow::is_serving));
        budget.healthy -= usize::from(row.is_serving());
        let can_choose = row.volumes.is_empty() && !self.workload.spec.is_per_node();
        if new.is_none() && can_choose && request.to.is_some() {
            self.create_replacement(tx, row, request)?;
        }
        let mut told = row.clone();
        told.seen.message.clone_from(&request.reason);
        report::publish(tx, "instance.evicted", &told);
        // Its replacement may start now.
        self.again = true;
        Ok(())
    }

    /// The replacement has the version of the old instance, so that a move does not advance or undo a rollout.
    fn create_replacement(&mut self, tx: &mut Tx, old: &InstanceRow, request: &Move) -> Result<()> {
        let source = match versions::get(&self.view, &self.workload.id, old.version)? {
            Some(row) if !self.workload.is_current(old) => {
                WorkloadRow { version: old.version, spec: row.spec, ..self.workload.clone() }
            }
            _ => self.workload.clone(),
        };
        let spot = Spot { node: request.to.clone(), replaces: Some(old.id.clone()) };
        self.create_at(tx, &source, vec![spot], old.trial.map(|_| Trial::default()))
    }

    /// A replacement takes over when the old instance leaves, and goes when the move is withdrawn or redirected.
    fn settle_replacements(&mut self, tx: &mut Tx) -> Result<()> {
        let (mut due, mut withdrawn) = (Vec::new(), Vec::new());
        for row in self.rows.values().filter(|row| row.is_live()) {
            let Some(old) = &row.replaces else { continue };
            let Some(old) = self.rows.get(old).filter(|old| old.is_live()) else {
                due.push(row.id.clone());
                continue;
            };
            if old.finished || old.moving.as_ref().is_none_or(|request| request.to != row.bound_to)
            {
                withdrawn.push(row.id.clone());
            }
        }
        for id in due {
            let Some(row) = self.edit(&id) else { break };
            (row.replaces, row.bound_to) = (None, None);
        }
        self.again |= !withdrawn.is_empty();
        self.leave_all(tx, &withdrawn)
    }

    /// With `mode: perNode`, removes the instances of nodes that no longer match.
    pub(super) fn tend_slots(&mut self, tx: &mut Tx) -> Result<()> {
        let Some(slots) = &self.slots else { return Ok(()) };
        let mut taken = BTreeSet::new();
        let bound = self.rows.values().filter(|row| row.is_live() && row.bound_to.is_some());
        let mut leaving: Vec<InstanceId> = Vec::new();
        for row in bound {
            let stays = slots.holds(row) && taken.insert(&row.bound_to);
            // What happens to the instance of a lost node is decided with that node.
            if !stays && row.lease.is_none() && !self.is_on_lost_node(row)? {
                leaving.push(row.id.clone());
            }
        }
        self.workload.nodes = Some(slots.count(self.rows.values()));
        self.again |= !leaving.is_empty();
        self.leave_all(tx, &leaving)
    }
}
