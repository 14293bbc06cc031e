//! Moving and evicting instances: the service that other modules call, and the decision that the reconciler follows.
//!
//! # Invariants
//! - `WL-5` Unless it is forced, a move or an eviction stops a healthy instance only if its replacement is healthy, or
//!   if as many stay healthy as the disruption budget requires.

use std::{collections::BTreeMap, sync::Arc};

use palisade_capacity::moves::{Blocker, Move, Mover, Occupant, Progress};
use palisade_contract::{
    Context, InstanceId, NodeId, Result, WorkloadId, node::InstancePhase, ports::Allocation,
};
use palisade_state::{Tx, View};

use crate::{
    RECONCILE_KIND,
    cache::{Cache, Rows},
    per_node,
    records::{INSTANCES, InstanceRow, PER_NODE, WORKLOADS, WorkloadRow},
    status, volumes,
};

/// The next step of a move.
pub(crate) enum Next {
    /// Create the replacement.
    Replace,
    /// Stop the instance.
    Stop,
    /// Wait for the replacement, or for what blocks the move.
    Wait(Option<Blocker>),
}

/// What the moves of a workload share.
pub(crate) struct Budget {
    pub healthy: usize,
    floor: usize,
    /// The replacement of each instance that has one.
    pub replacements: BTreeMap<InstanceId, InstanceId>,
    /// Replacements that exist or are being created.
    pub under_way: usize,
    at_once: usize,
}

/// Whether a replacement gets its place but starts only after the old instance was asked to stop.
pub(crate) fn stops_first(workload: &WorkloadRow) -> bool {
    !workload.spec.can_surge() || workload.spec.update.max_surge == 0
}

impl Budget {
    pub fn of(workload: &WorkloadRow, rows: &Rows) -> Self {
        let (count, spec) = (workload.count(), &workload.spec);
        let floor = spec.min_available(count);
        let live = || rows.values().filter(|row| row.is_live());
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
    pub fn next(
        &self,
        (cx, view): (&Context, &View),
        (workload, rows): (&WorkloadRow, &Rows),
        row: &InstanceRow,
        request: &Move,
    ) -> Result<Next> {
        let blocked = |blocker| Ok(Next::Wait(Some(blocker)));
        if request.force {
            return Ok(Next::Stop);
        } else if let Some(volume) = row.volumes.keys().next() {
            return blocked(Blocker::Volume(volumes::name(&row.name, volume)));
        } else if let Some(job) = &row.lease {
            return blocked(Blocker::Job(job.clone()));
        }
        if !request.evict && !workload.spec.is_per_node() {
            let Some(new) = self.replacements.get(&row.id).and_then(|id| rows.get(id)) else {
                return match self.under_way {
                    others if others < self.at_once => Ok(Next::Replace),
                    others => {
                        blocked(Blocker::Budget(format!("{others} other instances are moving")))
                    }
                };
            };
            if new.is_serving() || new.seen.phase == InstancePhase::Exited {
                return Ok(Next::Stop);
            }
            let capacity = cx.ports.capacity.get()?;
            let allocation = capacity.allocation(view, &new.id)?;
            if new.place.is_none() && !matches!(allocation, Some(Allocation::Placed { .. })) {
                let why = status::sentence(&status::misfits(&**capacity, view, new)?);
                return Ok(Next::Wait((!why.is_empty()).then_some(Blocker::Capacity(why))));
            }
            if row.is_serving() && !stops_first(workload) {
                let is_starting =
                    matches!(new.seen.phase, InstancePhase::Pending | InstancePhase::Starting);
                let is_late = status::overdue_at(workload, new) <= view.clock().now_ms;
                let why = status::trouble(&[new]).filter(|_| !is_starting);
                let why = why.or(is_late.then(|| format!("{} has not become healthy", new.name)));
                return Ok(Next::Wait(why.map(Blocker::Unhealthy)));
            }
        }
        let Self { healthy, floor, .. } = *self;
        if row.is_serving() && healthy <= floor {
            let name = &workload.spec.name;
            let why = format!("{name} has {healthy} healthy instances and must keep {floor}");
            return blocked(Blocker::Budget(why));
        }
        Ok(Next::Stop)
    }
}

/// Wakes the reconciler that requested the move of this instance.
pub(crate) fn wake(tx: &mut Tx, row: &InstanceRow) -> Result<()> {
    match row.moving.as_ref().and_then(|request| request.wake.as_ref()) {
        Some((kind, key)) => Ok(tx.enqueue(kind, key)?),
        None => Ok(()),
    }
}

pub(crate) struct Service(pub Arc<Cache>);

impl Service {
    fn workload(
        &self,
        cx: &Context,
        view: &View,
        id: &WorkloadId,
    ) -> Result<Option<(WorkloadRow, Rows)>> {
        let Some(workload) = WORKLOADS.get(view, &id.key())? else { return Ok(None) };
        let rows = self.0.of_workload(view, id)?;
        Ok(Some((per_node::sized(cx, view, &workload.value, rows.values())?, rows)))
    }
}

fn set(tx: &mut Tx, instance: &InstanceId, moving: Option<Move>) -> Result<()> {
    let row = tx.get(&INSTANCES, &instance.key())?;
    let Some(row) = row.filter(|row| row.place.is_some() && row.moving != moving) else {
        return Ok(());
    };
    tx.enqueue(RECONCILE_KIND, row.workload.as_str())?;
    Ok(tx.put(&INSTANCES, &instance.key(), &InstanceRow { moving, ..row })?)
}

impl Mover for Service {
    fn request(&self, tx: &mut Tx, instance: &InstanceId, request: &Move) -> Result<()> {
        set(tx, instance, Some(request.clone()))
    }

    fn cancel(&self, tx: &mut Tx, instance: &InstanceId) -> Result<()> {
        set(tx, instance, None)
    }

    fn progress(&self, cx: &Context, view: &View, instance: &InstanceId) -> Result<Progress> {
        let row = INSTANCES.get(view, &instance.key())?.map(|row| row.value);
        let Some(row) = row.filter(|row| !row.finished) else { return Ok(Progress::Done) };
        let request = match &row.moving {
            _ if !row.is_live() => return Ok(Progress::Moving),
            None => return Ok(Progress::Staying),
            Some(request) => request,
        };
        let Some((workload, rows)) = self.workload(cx, view, &row.workload)? else {
            return Ok(Progress::Moving);
        };
        Ok(
            match Budget::of(&workload, &rows).next(
                (cx, view),
                (&workload, &rows),
                &row,
                request,
            )? {
                Next::Wait(Some(blocker)) => Progress::Blocked(blocker),
                _ => Progress::Moving,
            },
        )
    }

    fn allowance(&self, cx: &Context, view: &View, workload: &str) -> Result<usize> {
        let Some(id) = WorkloadId::parse(workload) else { return Ok(0) };
        let Some((workload, rows)) = self.workload(cx, view, &id)? else { return Ok(0) };
        let Budget { healthy, floor, .. } = Budget::of(&workload, &rows);
        let is_evicted = |row: &&InstanceRow| {
            row.is_serving() && row.moving.as_ref().is_some_and(|one| one.evict || one.force)
        };
        Ok(healthy.saturating_sub(floor + rows.values().filter(is_evicted).count()))
    }

    fn occupants(&self, view: &View, node: &NodeId) -> Result<Vec<Occupant>> {
        let per_node = WORKLOADS.in_order_of(view, PER_NODE, "").map(|row| Ok(row?.1.value.id));
        let per_node = per_node.collect::<Result<Vec<WorkloadId>>>()?;
        let occupant = |row: &InstanceRow| Occupant {
            id: row.id.clone(),
            name: row.name.clone(),
            tenant: row.tenant.clone(),
            per_node: per_node.contains(&row.workload),
            has_volume: !row.volumes.is_empty(),
        };
        Ok(self.0.on_node(view, node)?.values().filter(|row| !row.finished).map(occupant).collect())
    }
}
