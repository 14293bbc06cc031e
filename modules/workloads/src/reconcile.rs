//! The reconciler that brings a workload's instances to what is wanted.
//!
//! # Invariants
//! - `WL-1` An instance's record and allocation outlive it on its node: they go only when the agent
//!   was seen without it under a spec without it, was never told of it, or is gone itself.
//! - `WL-6` An instance of an exclusive workload gets its place only while fewer than `count` others may run.
//! - `ROLL-1`, `ROLL-2` see [`crate::rollout`].

mod finished;
mod jobs;
mod moves;
mod spared;
mod steps;
mod stop_first;
mod update;
mod volumes;

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
};

use futures::future::BoxFuture;
use palisade_contract::{
    Context, InstanceId, NodeId, ReconcileContext, Reconciler, Result, ShardBy,
    module::Run,
    node::{Node, NodePhase},
    node_spec,
    ports::{Allocation, Demand},
};
use palisade_state::{Tx, View};
use serde_json::json;

use crate::{
    NODES_KIND, RECONCILE_KIND, TIMER_KIND,
    cache::{Cache, Rows},
    node_specs::Told,
    per_node::Slots,
    records::{
        ANNOUNCED, Announced, INSTANCES, InstanceRow, Life, Place, RolloutRow, Seen, VERSIONS,
        WORKLOADS, WorkloadRow,
    },
    rollout::{Copy, Target},
    status::{self, Phase},
    tenancy,
    trial::Trial,
    versions,
};

/// Records that one transaction changes at most.
const BATCH_MAX: usize = 200;

/// Bytes that the new instances of one transaction take at most, as estimated.
const BATCH_BYTES_MAX: usize = 384 * 1024;

/// What an instance's record takes, in bytes, beside what its demand takes.
const ROW_BYTES: usize = 1024;

/// How soon an instance that no agent may have been told of is looked at again.
const SETTLE_MS: u64 = 200;

/// Converges workloads; its keys are their ids.
#[derive(Debug, Default)]
pub struct Reconcile;

impl Reconciler for Reconcile {
    fn name(&self) -> &'static str {
        RECONCILE_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        Ok(WORKLOADS.all(view)?.into_iter().map(|(id, _)| id).collect())
    }

    fn is_settled(&self, cx: &Context, view: &View, key: &str) -> Result<bool> {
        let mut trial = Tx::new(view.clone());
        converge(cx, &mut trial, key)?;
        Ok(trial.is_empty())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            cx.finish(|tx| converge(&cx.context, tx, key)).await?;
            Ok(Run::Done)
        })
    }
}

fn converge(cx: &Context, tx: &mut Tx, key: &str) -> Result<()> {
    match tx.get(&WORKLOADS, &key.to_owned())? {
        Some(workload) => Converge::begin(cx, tx, workload)?.run(tx),
        None => Ok(()),
    }
}

/// Wakes the reconciler of a workload or a node when a time has come.
#[derive(Debug, Default)]
pub struct Timer;

impl Reconciler for Timer {
    fn name(&self) -> &'static str {
        TIMER_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let kind = if NodeId::parse(key).is_some() { NODES_KIND } else { RECONCILE_KIND };
            cx.finish(|tx| Ok(tx.enqueue(kind, key)?)).await?;
            Ok(Run::Done)
        })
    }
}

/// What a workload is brought to.
pub(crate) fn target(workload: &WorkloadRow) -> Target {
    let size = |number: u32| usize::try_from(number).unwrap_or(usize::MAX);
    let update = &workload.spec.update;
    let (max_surge, max_unavailable) = match workload.spec.can_surge() {
        true => (update.max_surge, update.max_unavailable),
        false => (0, update.max_unavailable.max(1)),
    };
    Target {
        count: size(workload.count()),
        template_version: workload.template_version,
        restarts: workload.restarts,
        up: workload.is_up(),
        max_surge: size(max_surge),
        max_unavailable: size(max_unavailable),
    }
}

/// The instances that count, as the roll-out sees them.
pub(crate) fn copies<'a>(
    workload: &WorkloadRow,
    rows: impl IntoIterator<Item = &'a InstanceRow>,
) -> Vec<Copy> {
    let live = rows.into_iter().filter(|row| row.is_counted());
    // An instance that an abandoned rollout left on trial may be all that serves, so it counts unless it has crashed.
    let is_left_over = |row: &InstanceRow| {
        !workload.is_current(row) && row.trial.is_some_and(|trial| trial.crashes == 0)
    };
    live.map(|row| Copy {
        id: row.id.key(),
        number: row.number,
        version: row.version,
        // An instance that a user has stopped holds nothing up, and one that is about to be updated is not relied on.
        ready: row.ops.stopped
            || (row.ops.job.is_none() && (row.is_good() || (row.is_ready() && is_left_over(row)))),
        restarts: row.restarts,
    })
    .collect()
}

/// What an instance of a workload's newest spec asks for.
pub(crate) fn demand(workload: &WorkloadRow, id: InstanceId) -> Demand {
    demand_for(workload, id, false)
}

/// As [`demand`]. If it `replaces` older instances, those do not count for balance.
pub(crate) fn demand_for(workload: &WorkloadRow, id: InstanceId, replaces: bool) -> Demand {
    let spec = &workload.spec;
    let mut demand = Demand {
        id,
        group: workload.id.key(),
        tenant: spec.tenant.clone(),
        pool: spec.pool.clone(),
        resources: spec.resources.clone(),
        ports: spec.port_requests(),
        labels: spec.placement.labels.clone(),
        includes: spec.placement.includes.clone(),
        excludes: spec.placement.excludes.clone(),
        driver: match spec.needs_plan() {
            true => format!("{}+{}", spec.wanted_driver(), palisade_plan::CAPABILITY),
            false => spec.wanted_driver(),
        },
        strategy: spec.placement.strategy.clone(),
        wake: (RECONCILE_KIND.to_owned(), workload.id.key()),
    };
    let mut rules = crate::placement::rules(workload);
    rules.replaces = replaces;
    rules.attach(&mut demand);
    demand
}

/// The smallest numbers that are free.
pub(crate) fn free_numbers(taken: &BTreeSet<u64>) -> impl Iterator<Item = u64> {
    (1..).filter(|number| !taken.contains(number))
}

/// Where a new instance is to go.
#[derive(Clone, Default)]
struct Spot {
    /// The name of the only node that it may be placed on.
    node: Option<String>,
    /// The moving instance whose place it is to take.
    replaces: Option<InstanceId>,
}

/// One run. Rows are read from the view; those that are written join the read set then.
struct Converge<'a> {
    cx: &'a Context,
    view: View,
    told: Told,
    nodes: BTreeMap<NodeId, Option<Node>>,
    lost_nodes: OnceCell<BTreeSet<NodeId>>,
    slots: Option<Slots>,
    workload: WorkloadRow,
    rollout: Option<RolloutRow>,
    rows: Rows,
    dirty: BTreeSet<InstanceId>,
    gone: BTreeSet<InstanceId>,
    again: bool,
    timer_ms: Option<u64>,
}

impl<'a> Converge<'a> {
    fn begin(cx: &'a Context, tx: &mut Tx, mut workload: WorkloadRow) -> Result<Self> {
        let rollout = versions::rollout_in(tx, &workload)?;
        let view = tx.view();
        let rows = Cache::of(cx).of_workload(view, &workload.id)?;
        let slots = Slots::of(cx, view, &workload.spec)?;
        workload.nodes = slots.as_ref().map(|slots| slots.count(rows.values()));
        Ok(Self {
            cx,
            view: view.clone(),
            told: Told::new(view.clone()),
            nodes: BTreeMap::new(),
            lost_nodes: OnceCell::new(),
            slots,
            workload,
            rollout,
            rows,
            dirty: BTreeSet::new(),
            gone: BTreeSet::new(),
            again: false,
            timer_ms: None,
        })
    }

    fn run(mut self, tx: &mut Tx) -> Result<()> {
        self.fill(tx)?;
        self.resolve_spared(tx)?;
        self.end_delays(tx)?;
        self.tend_volumes(tx)?;
        self.let_go(tx)?;
        if self.workload.removing {
            let live = self.live();
            self.leave_all(tx, &live)?;
            // Some may be on a node that will never report again.
            self.again |= !live.is_empty();
        } else {
            self.tend_slots(tx)?;
            tenancy::settle(self.cx, tx, &self.workload)?;
            self.tend_jobs(tx)?;
            self.release_finished(tx)?;
            self.tend_moves(tx)?;
            self.roll(tx)?;
        }
        let changed = self.dirty.union(&self.gone).filter_map(|id| self.rows.get(id));
        crate::directory::converged(self.cx, tx, &self.workload, changed)?;
        for id in &self.gone {
            tx.delete(&INSTANCES, &id.key())?;
            self.rows.remove(id);
        }
        for id in self.dirty.difference(&self.gone) {
            if let Some(row) = self.rows.get(id) {
                tx.put(&INSTANCES, &id.key(), row)?;
            }
        }
        if self.workload.removing && self.rows.is_empty() {
            return self.forget(tx);
        }
        self.announce(tx)?;
        self.wake_again(tx)
    }

    /// Whether this transaction takes another change; if not, another run will.
    fn has_room(&mut self) -> bool {
        let has = self.dirty.len() + self.gone.len() < BATCH_MAX;
        self.again |= !has;
        has
    }

    /// A row to change, if this transaction takes another change.
    fn edit(&mut self, id: &InstanceId) -> Option<&mut InstanceRow> {
        if !self.has_room() {
            return None;
        }
        self.dirty.insert(id.clone());
        self.rows.get_mut(id)
    }

    /// Whether a time has come. If not, the reconciler runs again when it does.
    fn is_due(&mut self, at_ms: u64) -> bool {
        let left_ms = at_ms.saturating_sub(self.view.clock().now_ms);
        if left_ms > 0 {
            self.timer_within(left_ms);
        }
        left_ms == 0
    }

    fn live(&self) -> Vec<InstanceId> {
        self.rows.values().filter(|row| row.is_live()).map(|row| row.id.clone()).collect()
    }

    fn node(&mut self, id: &NodeId) -> Result<Option<&Node>> {
        if !self.nodes.contains_key(id) {
            let found = self.cx.ports.nodes.get()?.find(&self.view, id.as_str())?;
            self.nodes.insert(id.clone(), found);
        }
        Ok(self.nodes.get(id).and_then(Option::as_ref))
    }

    fn is_on_lost_node(&self, row: &InstanceRow) -> Result<bool> {
        if self.lost_nodes.get().is_none() {
            let away = self.cx.ports.nodes.get()?.disconnected(&self.view)?.into_iter();
            let lost = away.filter(|node| node.phase == NodePhase::Lost).map(|node| node.id);
            self.lost_nodes.get_or_init(|| lost.collect());
        }
        Ok(row.node().zip(self.lost_nodes.get()).is_some_and(|(node, lost)| lost.contains(node)))
    }

    /// Takes in the places that the placer has found.
    fn fill(&mut self, tx: &mut Tx) -> Result<()> {
        let mut most = BATCH_MAX + 1;
        if self.workload.spec.is_exclusive() {
            // `WL-6`
            let running = self.rows.values().filter(|row| row.may_run()).count();
            most = most.min(target(&self.workload).count.saturating_sub(running));
        }
        let stops_first = crate::moves::stops_first(&self.workload);
        let may_start = |row: &InstanceRow| row.replaces.is_none() || !stops_first;
        let found =
            Cache::of(self.cx).allocated(self.cx, &self.view, &self.rows, (may_start, most))?;
        for (id, allocation) in found {
            let Allocation::Placed { node, ports, limits, fence } = allocation else { continue };
            if !self.has_room() {
                break;
            }
            if !self.nodes.contains_key(&node) {
                // Through the transaction, so that the node cannot be lost unnoticed in the meantime.
                let found = self.cx.ports.nodes.get()?.find_in(tx, node.as_str())?;
                if found.as_ref().is_none_or(|node| node.phase != NodePhase::Ready) {
                    tx.enqueue(NODES_KIND, node.as_str())?;
                }
                self.nodes.insert(node.clone(), found);
            }
            let node_name = self.node(&node)?.map(|node| node.name.clone()).unwrap_or_default();
            let place = Place {
                spec_generation: self.told.generation(&node)?,
                since_ms: self.view.clock().now_ms,
                node_name,
                ports,
                limits,
                fence,
                node,
            };
            self.place_volumes(tx, &id, &place)?;
            node_spec::invalidate(tx, &place.node)?;
            if let Some(row) = self.rows.get_mut(&id) {
                row.place = Some(place);
                row.seen = Seen::default();
            }
            self.dirty.insert(id);
        }
        Ok(())
    }

    /// Forgets instances on their way out that no agent can still have (`WL-1`). Those that an
    /// agent may have go when it reports; see [`crate::report`].
    fn let_go(&mut self, tx: &mut Tx) -> Result<()> {
        let rows = self.rows.clone();
        for row in rows.values() {
            let (Some(place), Life::Leaving { told, .. }) = (&row.place, row.life) else {
                continue;
            };
            let has_stopped = row.stops_within_ms.is_none() || row.fenced;
            let is_gone = if row.finished {
                // Only a finished instance outlives the removal of its node.
                let phase = self.node(&place.node)?.map(|node| node.phase);
                matches!(phase, None | Some(NodePhase::Lost | NodePhase::Retired))
            } else {
                self.workload.removing && has_stopped && self.is_on_lost_node(row)?
            };
            if is_gone || (!told && self.never_told(place, &row.id)?) {
                if !self.has_room() {
                    break;
                }
                self.drop_row(tx, &row.id)?;
            }
        }
        Ok(())
    }

    fn never_told(&mut self, place: &Place, id: &InstanceId) -> Result<bool> {
        if !self.told.is_settled(&place.node) {
            self.timer_within(SETTLE_MS);
            return Ok(false);
        }
        Ok(!self.told.holds(&place.node, id)?
            && self.told.generation(&place.node)? == place.spec_generation)
    }

    fn timer_within(&mut self, ms: u64) {
        self.timer_ms = Some(self.timer_ms.map_or(ms, |earlier| earlier.min(ms)));
    }

    fn drop_row(&mut self, tx: &mut Tx, id: &InstanceId) -> Result<()> {
        self.cx.ports.capacity.get()?.release(tx, id)?;
        if let Some(row) = self.rows.get(id) {
            crate::moves::wake(tx, row)?;
        }
        self.gone.insert(id.clone());
        Ok(())
    }

    fn create(
        &mut self,
        tx: &mut Tx,
        source: &WorkloadRow,
        count: usize,
        trial: Option<Trial>,
    ) -> Result<()> {
        let spots = match &self.slots {
            None => vec![Spot::default(); count.min(BATCH_MAX + 1)],
            Some(slots) => {
                let free = slots.free(self.rows.values()).into_iter().take(count);
                free.map(|node| Spot { node: Some(node), replaces: None }).collect()
            }
        };
        self.create_at(tx, source, spots, trial)
    }

    fn create_at(
        &mut self,
        tx: &mut Tx,
        source: &WorkloadRow,
        spots: Vec<Spot>,
        trial: Option<Trial>,
    ) -> Result<()> {
        let capacity = self.cx.ports.capacity.get()?.clone();
        let taken: BTreeSet<u64> = self.rows.values().map(|row| row.number).collect();
        let mut bytes = 0;
        // `VOL-1`: another number would be another, empty volume.
        let highest = source.spec.task.has_volumes().then_some(u64::from(self.workload.spec.count));
        let is_usable = |number: &u64| highest.is_none_or(|highest| *number <= highest);
        for (number, spot) in free_numbers(&taken).take_while(is_usable).zip(spots) {
            if bytes > BATCH_BYTES_MAX || !self.has_room() {
                self.again = true;
                break;
            }
            let id = InstanceId::mint(&*self.cx.rt);
            let name = &self.workload.spec.name;
            let instance = format!("{name}-{number}");
            let mut demand = demand_for(source, id.clone(), trial.is_some());
            let volumes = self.attach_volumes(tx, &source.spec, &instance, &mut demand)?;
            let old = spot.replaces.as_ref().and_then(|id| self.rows.get(id)?.place.as_ref());
            demand.excludes.extend(old.map(|place| place.node_name.clone()));
            if let Some(node) = &spot.node {
                crate::volumes::pin_to(&mut demand, node);
            }
            bytes += ROW_BYTES * (1 + volumes.len());
            bytes += serde_json::to_vec(&demand).map_or(0, |bytes| bytes.len());
            capacity.demand(tx, &demand)?;
            let row = InstanceRow {
                id: id.clone(),
                name: instance,
                number,
                workload: self.workload.id.clone(),
                workload_name: name.clone(),
                tenant: self.workload.spec.tenant.clone(),
                version: source.version,
                generation: 1,
                restarts: self.workload.restarts,
                life: Life::Live,
                place: None,
                seen: Seen::default(),
                trial,
                stop_at_ms: None,
                finished: false,
                unreachable: false,
                spared: false,
                port_changes: None,
                volumes,
                lease: None,
                ops: crate::ops::Ops::of_new(&source.spec),
                moving: None,
                replaces: spot.replaces,
                bound_to: spot.node,
                stops_within_ms: source.spec.stops_within_ms(),
                cut_off_at_ms: None,
                fenced: false,
                priority: source.spec.priority,
                created_at_ms: self.view.clock().wall_ms,
            };
            self.rows.insert(id.clone(), row);
            self.dirty.insert(id);
        }
        Ok(())
    }

    fn forget(&self, tx: &mut Tx) -> Result<()> {
        let id = self.workload.id.key();
        for (key, _) in tx.scan(&VERSIONS, format!("{id}/").as_bytes())? {
            tx.delete(&VERSIONS, &key)?;
        }
        tx.delete(&ANNOUNCED, &id)?;
        tx.delete(&WORKLOADS, &id)?;
        tenancy::release(self.cx, tx, &self.workload)?;
        self.publish(tx, "workload.removed", "");
        Ok(())
    }

    fn publish(&self, tx: &mut Tx, kind: &str, message: &str) {
        let spec = &self.workload.spec;
        let data = json!({
            "workload": self.workload.id, "name": spec.name, "version": self.workload.version,
            "message": message,
        });
        tx.publish(kind, &spec.tenant, format!("workload/{}", self.workload.id), &data);
    }

    /// Publishes the phase when it is another one than last time.
    fn announce(&self, tx: &mut Tx) -> Result<()> {
        let (rollout, rows) = (self.rollout.as_ref(), self.rows.values());
        let capacity = self.cx.ports.capacity.get()?;
        let status = status::of(&**capacity, &self.view, &self.workload, rollout, rows)?;
        let id = self.workload.id.key();
        let before = ANNOUNCED.get(&self.view, &id)?.map(|row| row.value.phase);
        if before == Some(status.phase) {
            return Ok(());
        }
        tx.put(&ANNOUNCED, &id, &Announced { phase: status.phase })?;
        let kind = match status.phase {
            Phase::Pending => "workload.pending",
            Phase::Running => "workload.running",
            Phase::Degraded => "workload.degraded",
            Phase::Stopped => "workload.stopped",
            Phase::Progressing | Phase::Removing => return Ok(()),
        };
        self.publish(tx, kind, &status.message);
        Ok(())
    }

    fn wake_again(&mut self, tx: &mut Tx) -> Result<()> {
        let id = self.workload.id.key();
        if self.again {
            // The row that this run finishes is at a newer generation then, and stays.
            tx.enqueue(RECONCILE_KIND, &id)?;
        }
        if self.workload.is_up() {
            let now_ms = self.view.clock().now_ms;
            let due = self.rows.values().map(|row| status::overdue_at(&self.workload, row));
            let next = due.filter(|at| *at > now_ms && *at < u64::MAX).min();
            if let Some(at) = next {
                self.timer_within(at - now_ms);
            }
        }
        match self.timer_ms {
            Some(ms) => Ok(tx.enqueue_after(TIMER_KIND, &id, ms)?),
            None => Ok(()),
        }
    }
}
