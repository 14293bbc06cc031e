//! The planner. A workload, its instances and the time go in, and changed instances and actions come out. It asks the
//! [`Cluster`] questions and writes nothing, so the same input gives the same plan.
//!
//! # Invariants
//! - `WL-4` A finished instance runs again only when a user restarts or changes its workload, and then as a new instance.

mod admit;
pub(crate) mod adopt;
mod cluster;
mod crash_loops;
pub(crate) mod demand;
pub(crate) mod engine;
mod go_back;
pub(crate) mod hold;
pub(crate) mod image_data;
pub(crate) mod image_volumes;
mod jobs;
mod lost;
pub(crate) mod moves;
pub(crate) mod places;
pub(crate) mod quota;
pub(crate) mod reach;
pub(crate) mod realloc;
pub(crate) mod relocate;
mod replace;
pub(crate) mod slots;
mod spared;
mod steps;
mod stop_first;
mod successors;
#[cfg(test)]
mod tests;
pub(crate) mod trial;
mod update;
mod volumes;
pub(crate) mod waves;
mod written_files;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use admit::WAITS;
pub(crate) use cluster::{Cluster, JobEnd};
#[cfg(test)]
pub(crate) use jobs::has_image_data;
pub(crate) use jobs::{can_run, fits, has_work, is_in_place, needs_build};
use palisade_contract::{
    InstanceId, NodeId, Result, node::InstancePhase, ports::Demand, tenants::Amounts,
};
use palisade_instances::Event;
use palisade_state::planted;
pub(crate) use volumes::is_beyond_count;

use self::slots::Slots;
use crate::{
    records::{InstanceRow, Places, Revert, RolloutRow, Rows, Vacancy, WorkloadRow},
    spec::{Placement, WorkloadSpec},
};

/// So many changed instances always fit in one transaction.
pub(crate) const BATCH_MAX: usize = 200;

/// What is stored about a workload, and the time.
#[derive(Clone)]
pub(crate) struct Input {
    pub workload: WorkloadRow,
    pub rollout: Option<RolloutRow>,
    pub rows: Rows,
    pub vacancies: BTreeMap<InstanceId, Vacancy>,
    pub places: Places,
    pub now_ms: u64,
    pub wall_ms: u64,
    /// The most instances that the plan may change.
    pub batch_max: usize,
}

/// What must be done besides writing the changed instances.
#[derive(Debug, PartialEq)]
pub(crate) enum Action {
    /// Find or create the named volumes of a new instance, and ask the placer for its node.
    Request(Box<Demand>, Vec<String>),
    /// Ask the placer for what a successor needs on top of a kept place.
    Reserve(Box<Demand>),
    /// Let the request of an instance use these kept places.
    Inherit(InstanceId, Vec<InstanceId>),
    /// Give an allocation the placement rules of the newest version.
    Adopt(InstanceId),
    /// After a move, let an allocation name only the nodes that its spec names, so that the next move is planned freely.
    EndMove(InstanceId, Box<Placement>),
    /// Give an allocation the CPU and memory of the newest version.
    Resize(InstanceId),
    /// Ask the resource plugins to give an allocation what the newest version requests.
    Reallocate(InstanceId),
    /// Give back what an allocation holds of plugins and does not use.
    ReleaseReallocation(InstanceId),
    /// Give an allocation the priority of the newest version.
    Prioritise(InstanceId),
    /// Submit the job that the instance's `ops.job` stands for.
    Submit(InstanceId, Job),
    /// Start to move the volume with this id to a node. Without one, forget that its move has failed.
    MoveVolume(String, Option<NodeId>),
    /// Store the rollout, and publish this event.
    SaveRollout(RolloutRow, Option<&'static str>),
    /// Go back to this spec.
    Revert(Box<WorkloadSpec>, Revert),
    /// Publish that an instance was evicted, and why.
    Evicted(InstanceId, String),
    /// The plan holds only if this node has not changed.
    RelyOn(NodeId),
    /// Wait for the end of this pool's mass loss.
    WatchOutage(String),
}

/// A job that the planner submits for an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Job {
    /// Start or stop it as the user wants.
    Reconcile,
    /// Build it, and start it.
    Spawn,
    /// Update it in place.
    Update,
    /// Pull the image of its successor.
    Pull,
}

/// A plan. Its fields show the workload as it is once the plan is carried out.
pub(crate) struct ReconcilePlan<'a> {
    cluster: &'a dyn Cluster,
    slots: Option<Slots>,
    reallocations: realloc::Reallocations,
    /// The instances that may have a successor, which spares a search for the others.
    followed: BTreeSet<InstanceId>,
    /// This plan has given up a lost instance.
    has_loss: bool,
    now_ms: u64,
    wall_ms: u64,
    batch_max: usize,
    pub workload: WorkloadRow,
    pub rollout: Option<RolloutRow>,
    pub rows: Rows,
    /// The instances that were created, changed or removed.
    pub changed: BTreeSet<InstanceId>,
    /// By the instance that left them.
    pub vacancies: BTreeMap<InstanceId, Vacancy>,
    /// The allocations that are kept for successors.
    pub places: Places,
    pub actions: Vec<Action>,
    /// What it takes of its tenant's quota, unless it has no tenant or is being removed.
    pub charge: Option<Amounts>,
    /// There is more to do at once.
    pub again: bool,
    /// There is more to do in this many milliseconds.
    pub timer_ms: Option<u64>,
}

/// The next step that brings a workload's instances to what is wanted.
pub(crate) fn plan(cluster: &dyn Cluster, input: Input) -> Result<ReconcilePlan<'_>> {
    let Input { mut workload, rollout, rows, vacancies, places, now_ms, wall_ms, batch_max } =
        input;
    let slots = Slots::of(cluster, &workload.spec)?;
    workload.nodes = slots.as_ref().map(|slots| slots.count(rows.values()));

    let (changed, actions, charge, again, timer_ms) = Default::default();
    let followed = rows.values().flat_map(|row| row.replaces.iter().chain(&row.succeeds));
    let mut plan = ReconcilePlan {
        followed: followed.cloned().collect(),
        reallocations: cluster.reallocations(&workload)?,
        cluster,
        slots,
        now_ms,
        wall_ms,
        batch_max,
        workload,
        rollout,
        rows,
        changed,
        vacancies,
        places,
        has_loss: false,
        actions,
        charge,
        again,
        timer_ms,
    };

    plan.decide()?;
    Ok(plan)
}

impl ReconcilePlan<'_> {
    /// Runs the passes. Each sees the changes of those before it. A change does not by itself cause another plan, so a
    /// pass that unblocks another must come first or set `again`.
    ///
    /// - `tend_lost` is first. Until it gives up a lost instance, that instance holds its quota in `admit` and its
    ///   place in `roll`, so it would not be replaced.
    /// - `forget_unsent` precedes `admit`. Otherwise a successor would wait for an instance that no agent ever had, and
    ///   no report would end the wait.
    /// - `admit` precedes `resolve_spared`, which checks whether replacements have their places. Otherwise a spared
    ///   instance would stay in its node's spec after its replacement is placed (`WL-2`).
    /// - `resolve_spared` precedes `roll`, which does not count a spared instance and would replace one that has
    ///   returned. It also precedes removal, which skips spared instances because they are not live.
    /// - `end_delays` precedes removal too. An instance that was removed with a delay is not live either, and would
    ///   never get its stop signal.
    /// - Removal of the workload ends the plan, because the later passes would create instances and submit jobs.
    /// - `tend_volumes` precedes `roll`. With volumes, a scale-down must remove the highest numbers, and `roll` could
    ///   pick a lower one that is not ready.
    /// - `tend_slots` precedes `roll`, which sees only a surplus and could take it from a node that still matches.
    /// - `tend_jobs` releases the leases of jobs that have ended, which would block the next three passes. It also
    ///   halts the rollout after a failed job, which `roll` would otherwise continue.
    /// - `tend_reallocations` follows `tend_jobs`, since it waits for the end of a job and must see the halt after it.
    /// - `release_finished` precedes `tend_moves`, which would otherwise run finished work again elsewhere (`WL-4`).
    /// - `leave_crashing_nodes` precedes `tend_moves`, which carries out the moves that it asks for.
    /// - `tend_moves` precedes `roll`. A move's replacement counts only once it has taken over, so `roll` would fill
    ///   the place of an old instance that has left a second time.
    /// - `roll` follows all of these because it decides from the counts. If one of them has set `again`, the counts are
    ///   not final, and it takes no step.
    /// - `tend_vacancies` follows `roll`, because a replicated workload drops unused vacancies only once all its places
    ///   are filled. Any earlier, they would outlast the plan, and a later instance could inherit from one.
    /// - `tend_places` follows both, because it pairs the kept places with the instances that they have created.
    /// - `settled_charge` and the health deadline's timer are last, or they would miss what this plan has changed.
    fn decide(&mut self) -> Result<()> {
        self.tend_lost()?;
        self.forget_unsent()?;
        self.admit()?;
        self.resolve_spared()?;
        self.end_delays()?;

        if self.workload.removing {
            self.tend_reallocations();
            self.release_places();
            let live = self.rows.values().filter(|row| row.is_live()).take(self.batch_max);
            let live: Vec<InstanceId> = live.map(|row| row.id.clone()).collect();
            // Some may be on a node that will never report again.
            self.again |= !live.is_empty();
            for id in &live {
                self.remove(id)?;
            }
            return Ok(());
        }

        self.tend_volumes()?;
        self.tend_slots()?;
        self.tend_jobs()?;
        self.tend_reallocations();
        self.release_finished()?;
        self.leave_crashing_nodes()?;
        self.tend_moves()?;
        self.roll()?;
        self.tend_vacancies()?;
        self.tend_places()?;

        self.charge = self.settled_charge()?;
        let overdue = self.rows.values().map(|row| trial::overdue_at(&self.workload, row));
        let next = overdue.filter(|at_ms| *at_ms > self.now_ms && *at_ms < u64::MAX).min();
        if let Some(at_ms) = next
            && self.workload.is_up()
        {
            self.is_due(at_ms);
        }
        Ok(())
    }

    /// Releases the allocations of instances that their agents will not start again, and replaces those that a user
    /// wants to run again.
    fn release_finished(&mut self) -> Result<()> {
        self.retire(&self.select(|row| row.ops.rerun && row.is_live()))?;

        for row in self.select(|row| row.may_have_finished() && !self.keeps_container(row)) {
            let spec = self.cluster.spec_of(&row, &self.workload)?;
            if row.stays_down_under(&spec) {
                if planted::named("rerun-finished") {
                    self.remove(&row.id)?;
                } else {
                    self.apply(&row.id, Event::Finish);
                }
            }
        }
        Ok(())
    }

    /// The crashed container of an app keeps its allocation, so that `up` can start it again with its files.
    fn keeps_container(&self, row: &InstanceRow) -> bool {
        let spec = &self.workload.spec;
        spec.app.is_some()
            && spec.task.image.is_some()
            && !spec.task.container.fresh_on_restart
            && row.seen.phase == InstancePhase::Failed
            && self.workload.is_current(row)
            && row.trial.is_none()
            && row.moving.is_none()
    }

    /// Copies of the instances that match.
    fn select(&self, is_wanted: impl Fn(&InstanceRow) -> bool) -> Vec<InstanceRow> {
        self.rows.values().filter(|row| is_wanted(row)).cloned().collect()
    }

    fn counted(&self) -> impl Iterator<Item = &InstanceRow> + Clone {
        self.rows.values().filter(|row| row.is_counted())
    }

    /// Whether this plan takes another change. If not, the next one will.
    fn has_room(&mut self) -> bool {
        let has_room = self.changed.len() < self.batch_max;
        self.again |= !has_room;
        has_room
    }

    /// An instance to change, if this plan takes that change.
    fn edit(&mut self, id: &InstanceId) -> Option<&mut InstanceRow> {
        if !self.changed.contains(id) && !self.has_room() {
            return None;
        }
        self.edit_anyway(id)
    }

    /// An instance to change together with another that is changed.
    fn edit_anyway(&mut self, id: &InstanceId) -> Option<&mut InstanceRow> {
        self.changed.insert(id.clone());
        self.rows.get_mut(id)
    }

    fn apply(&mut self, id: &InstanceId, event: Event) {
        let now_ms = self.now_ms;
        if let Some(row) = self.edit(id) {
            row.instance.apply(event, now_ms);
        }
    }

    /// Says what an instance waits for.
    fn explain(&mut self, row: &InstanceRow, code: &str, message: &str) {
        if row.seen.message != message
            && let Some(row) = self.edit(&row.id)
        {
            row.instance.explain(code, message);
        }
    }

    /// Deletes the record of an instance that no agent can have (`WL-1`).
    fn forget(&mut self, id: &InstanceId) {
        if self.edit(id).is_some() {
            self.rows.remove(id);
        }
    }

    /// Whether a time has come. If not, the planner runs again when it does.
    fn is_due(&mut self, at_ms: u64) -> bool {
        if at_ms > self.now_ms {
            self.timer_within(at_ms - self.now_ms);
        }
        at_ms <= self.now_ms
    }

    fn timer_within(&mut self, ms: u64) {
        self.timer_ms = Some(self.timer_ms.map_or(ms, |earlier| earlier.min(ms)));
    }
}
