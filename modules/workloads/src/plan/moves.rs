//! Moves and evictions.
//!
//! # Invariants
//! - `WL-5` Unless it is forced, a move or an eviction stops a healthy instance only if its replacement is healthy, or
//!   if as many stay healthy as the disruption budget requires.

use std::collections::BTreeMap;

use palisade_capacity::moves::{Blocker, Move};
use palisade_contract::{InstanceId, Result, node::InstancePhase};
use palisade_instances::volumes;

use super::{Action, Cluster, ReconcilePlan, replace::Cause};
use crate::{
    plan::reach,
    records::{InstanceRow, Rows, WorkloadRow},
};

/// The next step of a move.
pub(crate) enum Next<'a> {
    /// Create the replacement.
    Replace,
    /// Stop the instance.
    Stop,
    /// Wait for this replacement to get a place, to become healthy, or to be reached by the ingress.
    Await(&'a InstanceRow),
    /// Wait for what blocks the move.
    Blocked(Blocker),
}

/// What the moves of a workload share.
pub(crate) struct Budget {
    pub healthy: usize,
    pub floor: usize,
    /// The replacement of each instance that has one.
    replacements: BTreeMap<InstanceId, InstanceId>,
    /// Replacements that exist or are being created.
    under_way: usize,
    at_once: usize,
}

/// The data that keeps an instance on its node.
#[derive(PartialEq, Eq)]
pub(crate) enum Anchor {
    /// The volume of this name.
    Volume(String),
    /// A host path that it writes to.
    HostPath(String),
    /// The data in its image's `VOLUME`.
    ImageData,
}

impl From<Anchor> for Blocker {
    fn from(anchor: Anchor) -> Self {
        Self::Volume(match anchor {
            Anchor::Volume(name) => name,
            Anchor::HostPath(path) => format!("host path {path}"),
            Anchor::ImageData => super::image_data::PLACE.to_owned(),
        })
    }
}

/// The first of the anchors that an instance has.
pub(crate) fn anchor(
    cluster: &dyn Cluster,
    workload: &WorkloadRow,
    row: &InstanceRow,
) -> Result<Option<Anchor>> {
    if let Some(volume) = row.named_volumes().next() {
        return Ok(Some(Anchor::Volume(volumes::name(&row.name, volume))));
    }

    // With `mode: perNode` an instance never leaves its node, and its files stay for the next one.
    let spec = cluster.spec_of(row, workload)?;
    if spec.is_per_node() {
        return Ok(None);
    }
    if let Some(path) = spec.task.written_host_path() {
        return Ok(Some(Anchor::HostPath(path.to_owned())));
    }
    Ok(row.keeps_image_data(&workload.spec).then_some(Anchor::ImageData))
}

impl Budget {
    pub fn of(workload: &WorkloadRow, rows: &Rows) -> Self {
        let (count, spec) = (workload.count(), &workload.spec);
        let live = || rows.values().filter(|row| row.is_live());
        // Nothing replaces a `perNode` instance, so one that a user has stopped would block every other node's drain.
        let stopped = live().filter(|row| row.ops.stopped && spec.is_per_node()).count();
        let floor = spec.min_available(count.saturating_sub(stopped.try_into().unwrap_or(count)));

        let replacements: BTreeMap<_, _> =
            live().filter_map(|row| Some((row.replaces.clone()?, row.id.clone()))).collect();
        Self {
            healthy: live().filter(|row| row.is_counted() && row.is_serving()).count(),
            floor: floor as usize,
            under_way: replacements.len(),
            replacements,
            at_once: count.saturating_sub(floor).max(spec.update.max_surge).max(1) as usize,
        }
    }

    /// The next step for a live instance that is to move.
    pub fn next<'a>(
        &self,
        cluster: &dyn Cluster,
        (workload, rows): (&WorkloadRow, &'a Rows),
        row: &InstanceRow,
        request: &Move,
    ) -> Result<Next<'a>> {
        if request.force {
            return Ok(Next::Stop);
        } else if let Some(anchor) = anchor(cluster, workload, row)? {
            return Ok(Next::Blocked(anchor.into()));
        } else if let Some(job) = &row.lease {
            return Ok(Next::Blocked(Blocker::Job(job.clone())));
        }

        if !request.evict && !workload.spec.is_per_node() {
            let Some(new) = self.replacements.get(&row.id).and_then(|id| rows.get(id)) else {
                return Ok(match self.under_way {
                    _ if row.ops.stopped => Next::Stop,
                    others if others < self.at_once => Next::Replace,
                    others => Next::Blocked(Blocker::Budget(format!(
                        "{others} other instances are moving"
                    ))),
                });
            };

            // `ING-5`
            if row.is_serving()
                && reach::doubt(cluster, workload, new)?.is_some()
                && !reach::is_useless(cluster, workload, row)?
            {
                return Ok(Next::Await(new));
            }
            if new.is_serving() || new.seen.phase == InstancePhase::Exited {
                return Ok(Next::Stop);
            }

            let has_place = new.place.is_some() || cluster.place(rows, &new.id)?.is_some();
            let overlaps = row.is_serving() && !workload.spec.stops_first() && !new.ops.stopped;
            if !has_place || overlaps {
                return Ok(Next::Await(new));
            }
            if let Some(why) = reach::pinned(cluster, workload, row)?
                && row.is_serving()
            {
                return Ok(Next::Blocked(Blocker::Unhealthy(why)));
            }
        }
        Ok(self.refusal(workload, row).map_or(Next::Stop, Next::Blocked))
    }

    /// Why the budget does not allow an instance to stop before its replacement is healthy.
    pub fn refusal(&self, workload: &WorkloadRow, row: &InstanceRow) -> Option<Blocker> {
        let (Self { healthy, floor, .. }, name) = (self, &workload.spec.name);
        let why = || format!("{name} has {healthy} healthy instances and must keep {floor}");
        (row.is_serving() && healthy <= floor).then(|| Blocker::Budget(why()))
    }
}

impl ReconcilePlan<'_> {
    /// Takes each move one step further.
    pub(super) fn tend_moves(&mut self) -> Result<()> {
        self.settle_replacements()?;
        // A replacement that is itself to move waits until it has taken over.
        let mut moving =
            self.select(|row| row.moving.is_some() && row.is_counted() && !row.has_finished());
        if moving.is_empty() {
            return Ok(());
        }

        moving.sort_by_key(|row| row.number);
        let mut budget = Budget::of(&self.workload, &self.rows);
        let mut batch = self.batch();
        let rows = self.rows.clone();
        for row in &moving {
            let Some(request) = &row.moving else { continue };
            match budget.next(self.cluster, (&self.workload, &rows), row, request)? {
                Next::Await(new) if new.is_serving() => self.timer_within(reach::POLL_MS),
                Next::Blocked(Blocker::Unhealthy(_)) => self.timer_within(reach::POLL_MS),
                Next::Await(_) | Next::Blocked(_) => {}
                _ if !self.has_room() => break,
                Next::Replace => {
                    self.start_successor(&mut batch, row, Cause::Move)?;
                    budget.under_way += 1;
                }
                Next::Stop => {
                    let new = budget.replacements.get(&row.id).and_then(|id| rows.get(id));
                    budget.healthy += usize::from(new.is_some_and(|new| new.is_serving()));
                    budget.healthy -= usize::from(row.is_serving());

                    self.edit(&row.id);
                    if new.is_none()
                        && request.to.is_some()
                        && self.slots.is_none()
                        && anchor(self.cluster, &self.workload, row)?.is_none()
                    {
                        self.start_successor(&mut batch, row, Cause::Move)?;
                    }
                    self.replace(row, Cause::Move)?;
                    self.actions.push(Action::Evicted(row.id.clone(), request.reason.clone()));
                    // Its replacement may start now.
                    self.again = true;
                }
            }
        }

        self.settle_replacements()
    }

    /// A replacement takes over when the old instance leaves, and goes when the move is withdrawn or redirected.
    fn settle_replacements(&mut self) -> Result<()> {
        for new in self.select(|row| row.is_live() && row.replaces.is_some()) {
            let is_withdrawn = |old: &InstanceRow| {
                old.has_finished()
                    || old.moving.as_ref().is_none_or(|request| request.to != new.bound_to)
            };
            match self.predecessor(&new).map(is_withdrawn) {
                Some(false) => {}
                Some(true) => {
                    self.remove(&new.id)?;
                    self.again = true;
                }
                None => {
                    if anchor(self.cluster, &self.workload, &new)?.is_none() {
                        let placement =
                            self.cluster.spec_of(&new, &self.workload)?.placement.clone();
                        self.actions.push(Action::EndMove(new.id.clone(), Box::new(placement)));
                    }
                    let Some(new) = self.edit(&new.id) else { break };
                    let old = new.replaces.take();
                    new.succeeds = new.succeeds.take().or(old);
                    new.bound_to = None;
                }
            }
        }
        Ok(())
    }
}
