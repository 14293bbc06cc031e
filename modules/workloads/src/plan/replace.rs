//! Replaces instances. An update, a move, an eviction, a lost node and a scale-down all come here, and nothing else decides
//! whether a successor may overlap its predecessor, where it may go, and what it inherits.
//!
//! A successor that may overlap is created first, by [`ReconcilePlan::start_successor`]. Otherwise
//! [`ReconcilePlan::replace`] leaves a [`Vacancy`], which the next new instance fills. [`super::admit`] decides
//! when it starts, and charges it.
//!
//! # Invariants
//! - `SAFE-1` The successor of an instance that writes to a volume or a host path is created only after that instance is
//!   confirmed gone.
//! - `SAFE-2` An instance with a host path keeps its node through updates. If it writes there, it also keeps it through
//!   moves and scaling, until the node is removed or the spec rules it out.
//! - `SAFE-4` The successor of a stopped instance is stopped.

use std::collections::BTreeSet;

use palisade_contract::{InstanceId, Result, node::Node};
use palisade_instances::{Event, InstanceData, Loss, State, volumes::pin_to};
use palisade_inventory::NodeQuestions;
use palisade_state::planted;

use super::{
    Action, ReconcilePlan,
    adopt::allows,
    demand::{demand, mark},
};
use crate::records::{CrashedOn, InstanceRow, Ops, Trial, Vacancy, WorkloadRow};

/// The estimated bytes that the new instances of one plan may take, for each instance that it may change.
const BYTES_EACH: usize = 1966;
/// The bytes of an instance's or a volume's record.
const ROW_BYTES: usize = 1024;
/// How soon to check again whether the node that an instance waits for was removed.
const NODE_POLL_MS: u64 = 30_000;

/// Why an instance is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// Its version is old, or it has finished and is to run again.
    Update,
    /// A drain, a rebalance or a preemption wants it off its node.
    Move,
    /// Its node is lost or stuck, or the user has given up its volume. The event takes it out.
    Loss(Event),
    /// Fewer instances are wanted. A successor comes only if that changes.
    Surplus,
}

/// The instances that one pass creates.
pub(super) struct Batch {
    taken: BTreeSet<u64>,
    /// All lower numbers are taken.
    lowest_free: u64,
    bytes: usize,
    /// The workload has lost instances that are not replaced yet.
    has_loss: bool,
}

impl Batch {
    fn free_number(&mut self) -> u64 {
        while self.taken.contains(&self.lowest_free) {
            self.lowest_free += 1;
        }
        self.lowest_free
    }
}

/// What a new instance gets from the one whose place it takes.
#[derive(Default)]
struct Origin {
    old: Option<InstanceId>,
    vacancy: Vacancy,
    /// For a move: the node to leave.
    moves_from: Option<String>,
}

/// Whether an instance that keeps its node, but writes nothing there, waits for it. A restart of its agent does not move it.
fn is_worth_waiting_for(node: &Node) -> bool {
    node.schedulable && node.is_presumed_running()
}

impl ReconcilePlan<'_> {
    /// What an instance leaves to its successor.
    fn vacancy(&self, old: &InstanceRow, cause: Cause) -> Result<Vacancy> {
        let was = self.cluster.spec_of(old, &self.workload)?;
        let will = &self.workload.spec;
        let stopped =
            old.ops.stopped && cause != Cause::Surplus && !planted::named("stop-not-inherited");
        let stays = match cause {
            _ if will.is_per_node() => stopped,
            _ if planted::named("forget-node") => false,
            Cause::Update if self.goes_back_to()?.is_some_and(|(_, good)| good.keeps_node()) => {
                true
            }
            Cause::Update => was.keeps_node() || will.keeps_node(),
            Cause::Move | Cause::Surplus => was.task.written_host_path().is_some(),
            Cause::Loss(_) => false,
        };

        let node = old.place.as_ref().map(|place| &place.node_name).or(old.bound_to.as_ref());
        let writes = was.task.writes() && !will.is_per_node() && !matches!(cause, Cause::Loss(_));
        let node = if stays { node.cloned() } else { None };
        Ok(Vacancy { number: old.number, node, stopped, writes, image_data: None })
    }

    /// The node that an update binds the successor of an instance to. Its volumes can tie it to a node too.
    pub(super) fn node_of_successor(&self, old: &InstanceRow) -> Result<Option<String>> {
        if self.slots.is_some() {
            return Ok(old.place.as_ref().map(|place| place.node_name.clone()));
        }
        if let Some(successor) = self.successor(&old.id) {
            return Ok(successor.bound_to.clone());
        }

        let mut vacancy = self.vacancy(old, Cause::Update)?;
        self.leave_image_data(old, Cause::Update, &mut vacancy)?;
        let Some(node) = vacancy.node else { return Ok(None) };
        Ok(self.is_bound(&self.workload, &node, vacancy.writes)?.then_some(node))
    }

    /// Takes an instance out, and passes on what its successor inherits.
    pub(super) fn replace(&mut self, old: &InstanceRow, cause: Cause) -> Result<()> {
        if self.edit(&old.id).is_none() {
            return Ok(());
        }

        let (mut vacancy, now_ms) = (self.vacancy(old, cause)?, self.now_ms);
        self.leave_image_data(old, cause, &mut vacancy)?;
        self.keep_place(old, cause)?;
        self.has_loss |= matches!(cause, Cause::Loss(_));
        match cause {
            Cause::Loss(event) if !old.can_be_controlled() => self.apply(&old.id, event),
            _ => self.remove(&old.id)?,
        }

        // A move's replacement or an older instance keeps the place that the others were to take.
        let follows = |row: &InstanceRow| row.is_live() && row.succeeds.as_ref() == Some(&old.id);
        let heir = self.successor(&old.id).map(|new| new.id.clone());
        let keeper = heir.as_ref().and_then(|id| self.rows.get(id)).filter(|new| !follows(new));
        if let Some(keeper) = keeper.or(self.predecessor(old)).map(|row| row.id.clone())
            && heir.is_some()
        {
            self.followed.insert(keeper.clone());
            for new in self.select(follows) {
                if let Some(edited) = self.edit_anyway(&new.id) {
                    edited.succeeds = Some(keeper.clone());
                }
            }
        }

        let is_bare = vacancy == Vacancy { number: old.number, ..Vacancy::default() };
        if is_bare || self.predecessor(old).is_some() {
            return Ok(());
        }
        let Some(id) = heir else {
            self.vacancies.insert(old.id.clone(), vacancy);
            return Ok(());
        };
        if vacancy.stopped
            && let Some(new) = self.edit_anyway(&id)
        {
            new.ops.stopped = true;
            new.trial = None;
            new.instance.apply(Event::SwitchOff, now_ms);
        }
        Ok(())
    }

    /// The live instance that is to take this one's place.
    pub(super) fn successor(&self, old: &InstanceId) -> Option<&InstanceRow> {
        if !self.followed.contains(old) {
            return None;
        }

        let live = || self.rows.values().filter(|row| row.is_live());
        let moved = live().find(|row| row.replaces.as_ref() == Some(old));
        moved.or_else(|| live().find(|row| row.succeeds.as_ref() == Some(old)))
    }

    /// The live instance whose place this one is to take.
    pub(super) fn predecessor(&self, new: &InstanceRow) -> Option<&InstanceRow> {
        let old = new.replaces.as_ref().or(new.succeeds.as_ref())?;
        self.rows.get(old).filter(|old| old.is_live())
    }

    /// How many of the workload's `count` places are taken. An instance and its successor share one.
    pub(super) fn filled(&self) -> usize {
        self.counted().filter(|row| self.predecessor(row).is_none()).count()
    }

    pub(super) fn batch(&self) -> Batch {
        Batch {
            taken: self.rows.values().map(|row| row.number).collect(),
            lowest_free: 1,
            bytes: 0,
            has_loss: self.has_loss
                || self.rows.values().any(|row| row.state == State::Lost(Loss::Spared)),
        }
    }

    /// Creates an instance's successor while the instance is still there.
    pub(super) fn start_successor(
        &mut self,
        batch: &mut Batch,
        old: &InstanceRow,
        cause: Cause,
    ) -> Result<()> {
        let mut vacancy = Vacancy { number: 0, ..self.vacancy(old, cause)? };
        let mut source = self.workload.clone();
        let mut trial = Some(Trial::default());
        let mut moves_from = None;
        if cause == Cause::Move
            && let Some(request) = &old.moving
        {
            // It has the version of the old instance, so that a move does not advance or undo a rollout.
            if !source.is_current(old) {
                let spec = self.cluster.spec_of(old, &source)?;
                source.version = old.version;
                source.spec = (*spec).clone();
            }
            vacancy.node = request.to.clone();
            if old.trial.is_none() {
                trial = None;
            }
            moves_from = old.place.as_ref().map(|place| place.node_name.clone());
        } else if source.spec.has_fixed_port() {
            vacancy.node = None;
        }

        self.create(
            batch,
            &source,
            Origin { old: Some(old.id.clone()), vacancy, moves_from },
            trial,
        )
    }

    /// Creates instances for places that are empty, and fills vacancies first.
    pub(super) fn fill(
        &mut self,
        source: &WorkloadRow,
        count: usize,
        trial: Option<Trial>,
    ) -> Result<()> {
        self.fill_with(source, count, trial, Vec::new())
    }

    /// As [`Self::fill`], for a rollout on hold.
    ///
    /// `SAFE-2`: an instance leaves no vacancy if its successor exists already, so only that still knows the node.
    pub(super) fn refill(&mut self, source: &WorkloadRow, count: usize) -> Result<()> {
        let has_taken_place = |row: &&InstanceRow| {
            row.trial.is_some()
                && (row.version > source.version || !row.is_good())
                && self.predecessor(row).is_none()
                && source.spec.keeps_node()
        };
        let origin = |row: &InstanceRow| {
            let node = row.place.as_ref().map(|place| place.node_name.clone());
            Origin { vacancy: Vacancy { node, ..Vacancy::default() }, ..Origin::default() }
        };
        let taken = self.counted().filter(has_taken_place).map(origin).collect();
        self.fill_with(source, count, None, taken)
    }

    /// The places in `others` are filled after the vacancies.
    fn fill_with(
        &mut self,
        source: &WorkloadRow,
        count: usize,
        trial: Option<Trial>,
        others: Vec<Origin>,
    ) -> Result<()> {
        let origin = |(old, vacancy): (&InstanceId, &Vacancy)| Origin {
            old: Some(old.clone()),
            vacancy: vacancy.clone(),
            moves_from: None,
        };
        let mut vacant: Vec<Origin> = self.vacancies.iter().map(origin).collect();
        if let Some(slots) = &self.slots {
            let mut free = Vec::new();
            for node in slots.free(self.rows.values()) {
                let own =
                    vacant.iter().position(|origin| origin.vacancy.node.as_ref() == Some(&node));
                if let Some(index) = own {
                    free.push(vacant.swap_remove(index));
                } else {
                    let vacancy = Vacancy { node: Some(node), ..Vacancy::default() };
                    free.push(Origin { vacancy, ..Origin::default() });
                }
            }
            vacant = free;
        } else {
            // With volumes, a vacancy beyond the count belongs to another volume.
            let highest = source.spec.task.has_volumes().then_some(self.workload.spec.count);
            // `SAFE-1`: the writer of a file is awaited whatever its number.
            let has_file =
                |old: &InstanceId| self.rows.get(old).is_some_and(|old| old.holds_only_files());
            vacant.retain(|origin| {
                highest.is_none_or(|most| origin.vacancy.number <= most.into())
                    || origin.vacancy.node.is_some()
                    || origin.old.as_ref().is_some_and(has_file)
            });
            vacant.sort_by_key(|origin| (!origin.vacancy.stopped, origin.vacancy.number));
            vacant.extend(others);
            vacant.resize_with(count.min(self.batch_max + 1), Origin::default);
        }

        let mut batch = self.batch();
        for origin in vacant.into_iter().take(count) {
            let old = origin.old.as_ref().and_then(|id| self.rows.get(id));
            if old.is_some() && (origin.vacancy.writes || source.spec.task.has_volumes()) {
                // `SAFE-1`. Its number stays reserved, because its predecessor has it.
                continue;
            }
            self.create(&mut batch, source, origin, trial)?;
        }
        Ok(())
    }

    /// Whether a successor is to go to the node of its predecessor.
    fn is_bound(&self, source: &WorkloadRow, node: &str, writes: bool) -> Result<bool> {
        Ok(self.cluster.node(node)?.is_some_and(|node| {
            node.may_hold_data()
                && allows(&source.spec, &node)
                && (writes || is_worth_waiting_for(&node))
        }))
    }

    /// The node that a new instance must go to.
    fn binding(
        &self,
        source: &WorkloadRow,
        vacancy: &Vacancy,
        is_move: bool,
    ) -> Result<Option<String>> {
        let Some(node) = &vacancy.node else { return Ok(None) };
        let is_pinned = is_move || self.slots.is_some();
        Ok((is_pinned || self.is_bound(source, node, vacancy.writes)?).then(|| node.clone()))
    }

    /// The number of a new instance, if one is free. It is that of its vacancy where possible.
    fn number_for(
        &self,
        batch: &mut Batch,
        source: &WorkloadRow,
        vacancy: &Vacancy,
    ) -> Result<Option<u64>> {
        if let Some(number) = self.number_of_image_volume(&source.spec, vacancy)? {
            return Ok((!batch.taken.contains(&number)).then_some(number));
        }

        // `VOL-1`: another number would be another, empty volume.
        let highest = source.spec.task.has_volumes().then_some(u64::from(self.workload.spec.count));
        let is_usable = |number: u64| highest.is_none_or(|highest| number <= highest);

        let inherited = vacancy.number;
        if inherited > 0 && !batch.taken.contains(&inherited) && is_usable(inherited) {
            return Ok(Some(inherited));
        }
        let free = batch.free_number();
        Ok(is_usable(free).then_some(free))
    }

    /// The nodes that the replacement of an instance avoids, if that leaves its node because of a crash loop.
    fn nodes_left_by(&self, old: Option<&InstanceId>) -> Vec<CrashedOn> {
        let is_leaving = |row: &&InstanceRow| {
            let last = row.ops.crashed_on.last().map(|last| &last.node);
            last == row.place.as_ref().map(|place| &place.node_name)
                && row.moving.as_ref().is_some_and(|request| request.to.is_none())
        };
        let old = old.and_then(|id| self.rows.get(id)).filter(is_leaving);
        old.map(|row| row.ops.crashed_on.clone()).unwrap_or_default()
    }

    fn create(
        &mut self,
        batch: &mut Batch,
        source: &WorkloadRow,
        Origin { old, mut vacancy, moves_from }: Origin,
        trial: Option<Trial>,
    ) -> Result<()> {
        if batch.bytes > self.batch_max * BYTES_EACH || !self.has_room() {
            self.again = true;
            return Ok(());
        }
        let spec = &source.spec;
        if !self.may_share(spec)? {
            return Ok(());
        }

        let Some(number) = self.number_for(batch, source, &vacancy)? else { return Ok(()) };
        let mut data = InstanceData::new(self.cluster.new_id());
        let name = format!("{}-{number}", spec.name);
        if self.is_frozen(spec, &name)? {
            return Ok(());
        }

        let Some(mut volumes) = self.take_image_volumes(spec, (&data.id, &name), &mut vacancy)?
        else {
            return Ok(());
        };

        let placed_as = self.placement_for(source, &name, vacancy.node.is_some())?;
        let mut request =
            demand(placed_as.as_ref().unwrap_or(source), data.id.clone(), trial.is_some());
        let bound_to = self.binding(source, &vacancy, moves_from.is_some())?;
        let crashed_on = self.nodes_left_by(old.as_ref().filter(|_| moves_from.is_some()));
        request
            .excludes
            .extend(moves_from.iter().chain(crashed_on.iter().map(|one| &one.node)).cloned());
        mark(&mut request, spec, batch.has_loss || old.is_some())?;
        if let Some(node) = &bound_to {
            pin_to(&mut request, node);
        }

        // A new instance stays off until it is built.
        data.is_off = vacancy.stopped || spec.task.build.is_some();
        data.stops_within_ms = spec.stops_within_ms();
        volumes.extend(spec.volumes());
        batch.taken.insert(number);
        batch.bytes += ROW_BYTES * (1 + volumes.len());
        batch.bytes += serde_json::to_vec(&request).map_or(0, |bytes| bytes.len());

        if let Some(id) = &old {
            self.vacancies.remove(id);
        }
        let before = old.as_ref().and_then(|id| self.rows.get(id));
        let succeeds = match moves_from {
            // An instance that moves during a rollout passes its part in that on.
            Some(_) => before.and_then(|before| self.predecessor(before)),
            None => before,
        };
        let trial = trial.map(|trial| Trial { reset_at_ms: self.now_ms, ..trial });
        let Vacancy { stopped, image_data, .. } = vacancy;
        let row = InstanceRow {
            instance: data.into(),
            name,
            number,
            workload: self.workload.id.clone(),
            workload_name: self.workload.spec.name.clone(),
            tenant: self.workload.spec.tenant.clone(),
            version: source.version,
            restarts: self.workload.restarts,
            trial: trial.filter(|_| !stopped),
            lease: None,
            ops: Ops { stopped, image_data, crashed_on, ..Ops::default() },
            moving: None,
            replaces: if moves_from.is_some() { old.clone() } else { None },
            succeeds: succeeds.map(|row| row.id.clone()),
            bound_to,
            priority: spec.priority,
            created_at_ms: self.wall_ms,
        };

        self.actions.push(Action::Request(Box::new(request), volumes));
        self.followed.extend(row.replaces.iter().chain(&row.succeeds).cloned());
        self.changed.insert(row.id.clone());
        self.rows.insert(row);
        Ok(())
    }

    /// Releases instances that wait for a node in vain, and drops the vacancies that nothing will need.
    pub(super) fn tend_vacancies(&mut self) -> Result<()> {
        let is_removed = |cluster: &dyn super::Cluster, node: &str| -> Result<bool> {
            Ok(cluster.node(node)?.is_none_or(|node| !node.may_hold_data()))
        };
        let is_replicated = self.slots.is_none();
        let waits = |row: &InstanceRow| row.state == State::Pending && row.is_counted();
        for row in self.select(|row| is_replicated && waits(row) && row.bound_to.is_some()) {
            let node = row.bound_to.as_ref().map_or("", |name| name);
            let is_given_up = row.replaces.is_none()
                && !row.keeps_image_data(&self.workload.spec)
                && !self.cluster.spec_of(&row, &self.workload)?.task.writes()
                && self.cluster.node(node)?.is_some_and(|node| !is_worth_waiting_for(&node));
            if is_given_up || is_removed(self.cluster, node)? {
                self.replace(&row, Cause::Update)?;
                self.again = true;
            }
            self.timer_within(NODE_POLL_MS);
        }

        if self.vacancies.is_empty()
            || self.again
            || (is_replicated && self.filled() < self.workload.count() as usize)
        {
            return Ok(());
        }

        for (id, mut vacancy) in std::mem::take(&mut self.vacancies) {
            vacancy.stopped &= !is_replicated;
            let is_needed = match &vacancy.node {
                Some(node) => {
                    (vacancy.writes || vacancy.stopped || vacancy.image_data.is_some())
                        && !is_removed(self.cluster, node)?
                }
                None => false,
            };
            if is_needed || self.has_stranded_data(&vacancy)? {
                self.vacancies.insert(id, vacancy);
            }
        }
        Ok(())
    }
}
