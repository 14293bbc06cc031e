//! Moves a stateless instance that is in a crash loop, if its node seems to be the cause.

use palisade_capacity::moves::Move;
use palisade_contract::Result;

use super::{ReconcilePlan, demand::demand, moves::anchor};
use crate::records::{CrashedOn, InstanceRow};

/// An instance that has crashed on so many nodes stays where it is, because the nodes are not the cause.
const NODES_MAX: usize = 3;
/// How soon to check again whether another node has capacity, or a healthy instance.
const POLL_MS: u64 = 30_000;

impl ReconcilePlan<'_> {
    pub(super) fn leave_crashing_nodes(&mut self) -> Result<()> {
        let now_ms = self.now_ms;
        let is_looping = |row: &InstanceRow| {
            row.is_counted() && row.ops.crashes.is_some_and(|all| all.is_loop(&row.seen, now_ms))
        };
        let looping = self.select(is_looping);
        // One at a time, so that the next sees how much capacity is left.
        if self.rows.values().any(|row| row.is_live() && row.moving.is_some()) {
            if !looping.is_empty() {
                self.timer_within(POLL_MS);
            }
            return Ok(());
        }

        for row in &looping {
            let Some(place) = &row.place else { continue };
            if !self.may_leave(row)? {
                continue;
            }
            self.timer_within(POLL_MS);
            let mut nodes = CrashedOn::recent(&row.ops.crashed_on, now_ms);
            nodes.push(CrashedOn { node: place.node_name.clone(), at_ms: now_ms });
            if nodes.len() > NODES_MAX || !self.is_healthy_elsewhere(row) {
                continue;
            }

            let mut request = demand(&self.workload, self.cluster.new_id(), false);
            request.excludes.extend(nodes.iter().map(|one| one.node.clone()));
            if self.cluster.count_fitting(&request, 1)? == 0 {
                continue;
            }
            let reason = format!("crash loop on {}", place.node_name);
            if let Some(row) = self.edit(&row.id) {
                row.moving = Some(Move { reason, ..Move::default() });
                row.ops.crashed_on = nodes;
            }
            break;
        }
        Ok(())
    }

    /// Whether a move loses nothing, and hides no crash from a rollout that has yet to judge it.
    fn may_leave(&self, row: &InstanceRow) -> Result<bool> {
        let spec = &self.workload.spec;
        let is_judged =
            row.trial.is_none() || self.rollout.as_ref().is_some_and(|one| one.halt.is_some());
        Ok(is_judged
            && self.workload.is_up()
            && self.workload.is_current(row)
            && row.lease.is_none()
            && !row.ops.stopped
            && !(spec.is_per_node() || spec.keeps_node() || spec.writes())
            && anchor(self.cluster, &self.workload, row)?.is_none())
    }

    fn is_healthy_elsewhere(&self, row: &InstanceRow) -> bool {
        self.counted().any(|other| {
            other.node() != row.node()
                && self.workload.is_current(other)
                && other.is_serving()
                && other.ops.crashes.is_none_or(|all| all.is_over(self.now_ms))
        })
    }
}
