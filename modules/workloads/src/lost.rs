//! What happens to the instances of a node that is lost or removed: when they are given up, and when they wait.

use palisade_contract::{
    Context, NodeId, Result,
    node::{InstancePhase, Node, NodePhase},
    node_spec,
};
use palisade_state::{Tx, View};

use crate::{
    RECONCILE_KIND, TIMER_KIND,
    cache::Cache,
    moves,
    node_specs::Told,
    outage,
    records::{INSTANCES, InstanceRow, Life, WORKLOADS, Why},
    report,
    spec::Spec,
};

/// Instances that one transaction changes at most.
const BATCH_MAX: usize = 200;

const NEVER: &str = "its node is lost, and disconnect.replaceAfter is never";
const LATER: &str = "its node is lost; it is replaced when disconnect.replaceAfter has passed";
const EXCLUSIVE: &str =
    "its node is cut off; it is exclusive, so it is replaced once it must have stopped";
const PAUSED: &str =
    "its node is lost with many others, so replacement is paused; see `palisade doctor`";

struct Loss<'a> {
    cx: &'a Context,
    view: View,
    id: &'a NodeId,
    /// Absent if it was removed.
    lost: Option<&'a Node>,
    disconnected_at_ms: Option<u64>,
    is_paused: bool,
    told: Told,
}

/// Handles a node that is lost, removed or unknown.
pub(crate) fn handle(cx: &Context, tx: &mut Tx, id: &NodeId, node: Option<&Node>) -> Result<()> {
    let view = tx.view().clone();
    let rows = Cache::of(cx).on_node(&view, id)?;
    let lost = node.filter(|node| node.phase == NodePhase::Lost);
    let is_paused = match lost.filter(|_| rows.values().any(InstanceRow::is_live)) {
        Some(node) => outage::pause(cx, tx, node)?,
        None => false,
    };
    let disconnected_at_ms = node.and_then(|node| node.disconnected_at_ms);
    let told = Told::new(view.clone());
    let mut loss = Loss { cx, view, id, lost, disconnected_at_ms, is_paused, told };
    // Finished work stays where it ran, and is not run again.
    let mut rows: Vec<&InstanceRow> =
        rows.values().filter(|row| !(row.is_live() && row.finished)).collect();
    rows.sort_by_key(|row| &row.workload);
    let mut changed = 0;
    for group in rows.chunk_by(|a, b| a.workload == b.workload) {
        let workload = group[0].workload.key();
        let spec = WORKLOADS.get(&loss.view, &workload)?.map(|row| row.value.spec);
        tx.enqueue(RECONCILE_KIND, &workload)?;
        for row in group {
            if changed >= BATCH_MAX {
                // The row that this run finishes is at a newer generation then, and stays.
                return Ok(tx.enqueue(crate::NODES_KIND, id.as_str())?);
            }
            changed += usize::from(loss.handle(tx, row, spec.as_ref())?);
        }
    }
    Ok(())
}

impl Loss<'_> {
    /// Returns whether the instance changed.
    fn handle(&mut self, tx: &mut Tx, before: &InstanceRow, spec: Option<&Spec>) -> Result<bool> {
        let (mut row, now_ms) = (before.clone(), self.view.clock().now_ms);
        let since_ms = self.disconnected_at_ms.or(row.cut_off_at_ms).unwrap_or(now_ms);
        let wait = self.wait(&row, spec, now_ms.saturating_sub(since_ms));
        let is_deleted = self.lost.is_none() && wait.is_none();
        if let Some((left_ms, message)) = wait {
            if let Some(left_ms) = left_ms {
                tx.enqueue_after(TIMER_KIND, self.id.as_str(), left_ms)?;
            }
            row.cut_off_at_ms = self.disconnected_at_ms.is_none().then_some(since_ms);
            if row.is_live() {
                // A report from the agent restores its phase.
                (row.seen.phase, row.unreachable) = (InstancePhase::Lost, false);
                row.seen.message = message;
            }
        } else if is_deleted {
            self.cx.ports.capacity.get()?.release(tx, &row.id)?;
            tx.delete(&INSTANCES, &row.id.key())?;
        } else {
            self.give_up(&mut row)?;
        }
        if !is_deleted && row == *before {
            return Ok(false);
        }
        if !is_deleted {
            tx.put(&INSTANCES, &row.id.key(), &row)?;
        }
        if before.life != row.life || before.is_assigned() != row.is_assigned() {
            node_spec::invalidate(tx, self.id)?;
        }
        if before.is_live()
            && (before.seen.phase != InstancePhase::Lost || is_deleted || !row.is_live())
        {
            report::publish(tx, "instance.lost", &row);
        }
        moves::wake(tx, &row)?;
        Ok(true)
    }

    /// Why an instance is not given up yet, and for how many more milliseconds if time will change that.
    fn wait(
        &self,
        row: &InstanceRow,
        spec: Option<&Spec>,
        away_ms: u64,
    ) -> Option<(Option<u64>, String)> {
        let left = |after_ms: Option<u64>| after_ms?.checked_sub(away_ms).filter(|ms| *ms > 0);
        let is_replaceable = self.lost.is_some() && row.is_live();
        let replace_after_ms = spec.and_then(Spec::replace_after_ms).filter(|_| is_replaceable);
        let (left_ms, message) = if is_replaceable && !row.volumes.is_empty() {
            return Some((None, crate::volumes::lost_message(row).unwrap_or_default()));
        } else if replace_after_ms == Some(u64::MAX) {
            (None, NEVER)
        } else if is_replaceable && self.is_paused && !spec.is_some_and(Spec::is_per_node) {
            (None, PAUSED)
        } else if let Some(left_ms) = left(replace_after_ms) {
            (Some(left_ms), LATER)
        } else {
            // `WL-6`
            (Some(left(row.stops_within_ms.filter(|_| row.may_run()))?), EXCLUSIVE)
        };
        Some((left_ms, message.to_owned()))
    }

    fn give_up(&mut self, row: &mut InstanceRow) -> Result<()> {
        if row.is_live() {
            let told = self.told.holds(self.id, &row.id)?;
            row.life = Life::Leaving { why: Why::Replaced, told };
            row.spared = told && row.stop_at_ms.is_none();
            row.stop_at_ms = None;
            (row.seen.phase, row.unreachable) = (InstancePhase::Lost, false);
        }
        if row.stops_within_ms.is_some() {
            (row.fenced, row.spared, row.stop_at_ms) = (true, false, None);
        }
        Ok(())
    }
}
