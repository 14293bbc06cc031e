//! Keeps the allocation of an instance that stops for a successor, and decides who inherits it and when it is released.
//!
//! # Invariants
//! - `HEIR-3` An instance that is replaced for an update, or because its volume is, keeps its allocation until its successor
//!   has passed its trial, or until no successor is wanted.

use std::collections::{BTreeMap, BTreeSet};

use palisade_capacity::service::Rules;
use palisade_contract::{InstanceId, Result, ports::Demand};
use palisade_instances::{Event, volumes::pin_to};
use palisade_inventory::NodeQuestions;
use palisade_state::planted;

use super::{
    Action, ReconcilePlan, WAITS, adopt::allows, demand::demand, replace::Cause, stop_first,
    successors::has_node,
};
use crate::records::{InstanceRow, KeptPlace, Places, WorkloadRow};

/// How soon to check again whether the node of a place is being drained or was removed.
const NODE_POLL_MS: u64 = 5000;

/// Whether a per-node instance waits for a node on which no other has stopped for it. It holds up no rollout.
pub(crate) fn lacks_room(workload: &WorkloadRow, places: &Places, row: &InstanceRow) -> bool {
    workload.spec.is_per_node()
        && row.place.is_none()
        && places.values().all(|place| place.heir.as_ref() != Some(&row.id))
}

impl ReconcilePlan<'_> {
    /// Keeps what an instance holds, or was to inherit, for the next one. Call it before the instance is taken out.
    pub(super) fn keep_place(&mut self, old: &InstanceRow, cause: Cause) -> Result<()> {
        for place in self.places.values_mut().filter(|place| place.heir.as_ref() == Some(&old.id)) {
            place.left_by = old.id.clone();
            place.pass_to(None);
        }

        // A move, a loss and a scale-down give the place up.
        let is_kept = matches!(cause, Cause::Update | Cause::Loss(Event::Lose))
            && old.can_be_controlled()
            && old.moving.is_none()
            && !old.has_finished()
            && !planted::named("place-released");
        let held = match &old.place {
            None if old.seen.code == WAITS => self.cluster.place(&self.rows, &old.id)?,
            place => place.clone(),
        };
        let Some(held) = held.filter(|_| is_kept) else { return Ok(()) };

        let (was, will) = (self.cluster.spec_of(old, &self.workload)?, &self.workload.spec);
        let is_numbered = was.task.has_volumes() && will.task.has_volumes() && !will.is_per_node();
        let mut place = KeptPlace::new(old.id.clone(), held.node_name.clone());
        place.number = is_numbered.then_some(old.number);

        let grows = !self.workload.is_current(old)
            && self.rollout.as_ref().is_none_or(|rollout| rollout.halt.is_none())
            && !self.successor(&old.id).is_some_and(has_node)
            && self.cluster.node_of(old)?.is_some_and(|node| allows(will, &node));
        if grows {
            let asked = demand(&self.workload, old.id.clone(), true);
            if let Some(extra) = stop_first::extra(&asked, &held) {
                self.reserve(extra, &place)?;
            }
        }
        self.places.insert(old.id.clone(), place);
        Ok(())
    }

    /// Reserves what a successor needs on top of a place, which others could otherwise take while its predecessor stops.
    fn reserve(&mut self, mut extra: Demand, place: &KeptPlace) -> Result<()> {
        extra.id = self.cluster.new_id();
        // It is no copy of the workload for the rules that count those.
        extra.group = extra.id.key();
        extra.strategy.clear();
        pin_to(&mut extra, &place.node);
        let mut rules = Rules::default();
        rules.priority = self.workload.spec.priority;
        rules.is_reserved = true;
        rules.attach(&mut extra);

        // If it does not fit, the successor goes to another node, preempts, or waits.
        if self.cluster.try_place(&extra)?.0.is_some() {
            self.places.insert(extra.id.clone(), KeptPlace { is_extra: true, ..place.clone() });
            self.actions.push(Action::Reserve(Box::new(extra)));
        }
        Ok(())
    }

    /// Gives each place an heir, lets the heirs use those that are vacant, and releases those that nothing needs.
    pub(super) fn tend_places(&mut self) -> Result<()> {
        if self.places.is_empty() {
            return Ok(());
        }

        let before = std::mem::take(&mut self.places);
        for (id, mut place) in before.clone() {
            if self.heir_of(&place).is_none() {
                place.pass_to(None);
            }
            if self.is_needed(&place)? {
                self.places.insert(id, place);
            }
        }
        self.choose_heirs();
        self.offer_places()?;
        self.release_others(before);

        if !self.places.is_empty() {
            self.timer_within(NODE_POLL_MS);
        }
        Ok(())
    }

    /// Releases the places of a workload that is being removed.
    pub(super) fn release_places(&mut self) {
        let before = std::mem::take(&mut self.places);
        self.release_others(before);
    }

    /// Of the places that are no longer kept, leaves those to the next plan that this one cannot release.
    fn release_others(&mut self, mut before: Places) {
        before.retain(|id, _| !self.places.contains_key(id));
        self.again |= before.len() > self.batch_max;
        self.places.extend(before.into_iter().skip(self.batch_max));
    }

    pub(super) fn heir_of(&self, place: &KeptPlace) -> Option<&InstanceRow> {
        self.rows.get(place.heir.as_ref()?).filter(|heir| heir.is_counted())
    }

    fn is_needed(&self, place: &KeptPlace) -> Result<bool> {
        // A drain waits for every allocation of its node.
        let node = self.cluster.node(&place.node)?;
        if !node.is_some_and(|node| node.is_member() && node.schedulable) {
            return Ok(false);
        }

        if let Some(heir) = self.heir_of(place) {
            // A successor that is smaller or on another node may fail, and then the last good version needs the rest.
            let may_fail = heir.trial.is_some() && !heir.is_done() && self.workload.is_up();
            return Ok(!has_node(heir) || (may_fail && !place.is_extra));
        }
        Ok(match &self.slots {
            Some(slots) => slots.kept.contains(&place.node),
            None => place.number.is_none_or(|number| number <= self.workload.count().into()),
        })
    }

    /// Pairs the places that have no heir with instances that wait for a node. Of the others, as many stay as instances are
    /// still to be created.
    fn choose_heirs(&mut self) {
        let heirs: BTreeSet<_> =
            self.places.values().filter_map(|place| place.heir.as_ref()).collect();
        let (served, mut waiting): (Vec<_>, Vec<_>) =
            self.counted().partition(|row| has_node(row) || heirs.contains(&row.id));
        let served_nodes: BTreeSet<_> =
            served.iter().filter_map(|row| row.bound_to.as_ref()).collect();
        let mut missing = (self.workload.count() as usize).saturating_sub(served.len());

        // By the instance that left them: their heir, or nothing if they wait for one.
        let mut kept = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for place in self.places.values().filter(|place| place.heir.is_none()) {
            let is_wanted = match self.slots {
                Some(_) => !served_nodes.contains(&place.node),
                None => missing > 0,
            };
            if !seen.insert(&place.left_by) || !is_wanted {
                continue;
            }
            missing = missing.saturating_sub(1);
            let heir = self.best_heir(place, &waiting).map(|at| waiting.remove(at).id.clone());
            kept.insert(place.left_by.clone(), heir);
        }

        self.places.retain(|_, place| place.heir.is_some() || kept.contains_key(&place.left_by));
        for place in self.places.values_mut().filter(|place| place.heir.is_none()) {
            place.pass_to(kept.get(&place.left_by).cloned().flatten());
        }
    }

    /// The position of the waiting instance that is to inherit a place.
    fn best_heir(&self, place: &KeptPlace, waiting: &[&InstanceRow]) -> Option<usize> {
        // The instance that fills this vacancy does not exist yet.
        if self.vacancies.contains_key(&place.left_by) {
            return None;
        }

        let candidates = waiting.iter().enumerate().filter(|(_, row)| {
            row.bound_to.as_ref().is_none_or(|node| *node == place.node)
                && place.number.is_none_or(|number| number == row.number)
        });
        let rank = |row: &InstanceRow| {
            (row.bound_to.is_none(), row.succeeds.as_ref() != Some(&place.left_by))
        };
        candidates.min_by_key(|(_, row)| rank(row)).map(|(at, _)| at)
    }

    /// Names the vacant places in the requests of their heirs.
    fn offer_places(&mut self) -> Result<()> {
        let mut vacant = BTreeMap::<InstanceId, Vec<InstanceId>>::new();
        for (id, place) in &self.places {
            let Some(heir) = self.heir_of(place).filter(|heir| !has_node(heir)) else { continue };
            let is_vacant = match place.is_extra {
                true => self.cluster.is_allocated(id)?,
                false => self.rows.get(id).is_none_or(InstanceRow::has_finished),
            };
            if is_vacant {
                vacant.entry(heir.id.clone()).or_default().push(id.clone());
            }
        }

        let is_new = |id: &InstanceId| self.places.get(id).is_some_and(|place| !place.is_offered);
        vacant.retain(|_, ids| ids.iter().any(is_new));
        self.again |= vacant.len() > self.batch_max;
        for (heir, ids) in vacant.into_iter().take(self.batch_max) {
            for id in &ids {
                self.places.entry(id.clone()).and_modify(|place| place.is_offered = true);
            }
            self.actions.push(Action::Inherit(heir, ids));
        }
        Ok(())
    }

    /// See [`lacks_room`].
    pub(super) fn lacks_room(&self, row: &InstanceRow) -> bool {
        lacks_room(&self.workload, &self.places, row)
    }
}
