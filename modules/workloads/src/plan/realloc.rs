//! Updates an instance in place although its requests to resource plugins change, if the plugins allow that on its node.

use std::collections::BTreeMap;

use palisade_capacity::realloc::State;
use palisade_contract::{InstanceId, Result};
use palisade_instances::volumes::pin_to;
use palisade_scheduler::resources::difference;
use serde_json::Value;

use super::{Action, Cluster, ReconcilePlan, can_run, demand::demand, hold, stop_first};
use crate::{
    records::{Halt, InstanceRow, WorkloadRow},
    rollout::Step,
    spec::WorkloadSpec,
};

/// The changes that a workload's instances hold. One for another than the newest spec has no state.
pub(crate) type Reallocations = BTreeMap<InstanceId, Option<State>>;

/// Whether an instance could switch to a spec once the plugins have changed its allocation.
pub(crate) fn needs_plugins(
    cluster: &dyn Cluster,
    (workload, row): (&WorkloadRow, &InstanceRow),
    spec: &WorkloadSpec,
) -> Result<bool> {
    Ok(cluster.version(workload, row.version)?.is_some_and(|old| old.reallocates_to(spec))
        && !row.has_finished()
        && cluster.node_of(row)?.is_some_and(|node| can_run(&node, spec)))
}

/// Whether a rollout asks the plugins before it replaces an instance. Unless it is in place anyway, only their requests
/// may differ, and the spec must not choose another way.
pub(crate) fn is_tried(
    cluster: &dyn Cluster,
    (workload, row): (&WorkloadRow, &InstanceRow),
    is_in_place: bool,
) -> Result<bool> {
    let spec = &workload.spec;
    let is_free = spec.update.strategy.is_none() && spec.canaries() == 0;
    Ok((is_in_place || is_free)
        && !row.ops.stopped
        && cluster.can_reallocate()
        && needs_plugins(cluster, (workload, row), spec)?
        && (is_in_place
            || cluster
                .version(workload, row.version)?
                .is_some_and(|old| old.same_but_for_plugins(spec))))
}

/// Whether a [`difference`] lowers any amount.
fn lowers(change: &Value) -> bool {
    match change {
        Value::Object(fields) => fields.values().any(lowers),
        Value::String(size) => size.starts_with('-'),
        _ => change.as_f64().is_some_and(|amount| amount < 0.0),
    }
}

impl ReconcilePlan<'_> {
    /// How many instances fit on no node while one of these updates in place has yet to give plugin resources back.
    pub(super) fn waiting_for(&self, in_place: &[InstanceRow]) -> Result<usize> {
        let wanted = &self.workload.spec.resources;
        let shrinks = |(name, old): (&String, &Value)| {
            difference(old, wanted.get(name).unwrap_or(&Value::Null)).as_ref().is_some_and(lowers)
        };
        let (mut frees, mut waiting) = (false, 0);
        for row in in_place.iter().filter(|row| self.reallocations.contains_key(&row.id)) {
            frees =
                frees || self.cluster.spec_of(row, &self.workload)?.resources.iter().any(shrinks);
        }
        for row in self.counted().filter(|row| frees && !row.ops.stopped) {
            waiting += usize::from(!self.cluster.misfits(row)?.is_empty());
        }
        Ok(waiting)
    }

    /// Keeps an instance until the plugins have confirmed that its node can take a successor with other requests. Returns
    /// a halt if it cannot.
    pub(super) fn spare_for_plugins(
        &mut self,
        row: &InstanceRow,
        node: &str,
        step: &mut Step,
    ) -> Result<Option<Halt>> {
        let old = self.cluster.spec_of(row, &self.workload)?;
        if !self.cluster.can_reallocate() || !old.differs_for_plugins(&self.workload.spec) {
            return Ok(None);
        }
        if self.reallocate(&row.id) == State::Asked {
            step.remove.retain(|id| *id != row.id.key());
            return Ok(None);
        }
        let Some(why) = self.cluster.plugin_misfit(row)? else { return Ok(None) };
        // The next plan releases the refusal, so that a resume asks again.
        self.again = true;
        let tie = if self.slots.is_some() { "" } else { "holds its data, but " };
        let reason = format!(
            "{} was not replaced: node {node} {tie}cannot take the instance: {why}",
            row.name
        );
        Ok(Some(Halt { instance: row.id.clone(), reason }))
    }

    /// With `mode: perNode`, each instance stops before its successor is placed on its node.
    pub(super) fn spare_per_node(&mut self, step: &mut Step) -> Result<Option<Halt>> {
        let leaving = step.remove.iter().filter_map(|id| self.rows.get(&InstanceId::parse(id)?));
        for row in Vec::from_iter(leaving.filter(|row| row.is_ready()).cloned()) {
            if let Some(node) = &row.bound_to
                && self.slots.as_ref().is_some_and(|slots| slots.open.contains(node))
            {
                if let Some(halt) = self.outgrows(&row, node)? {
                    return Ok(Some(halt));
                }
                if let Some(halt) = self.spare_for_plugins(&row, node, step)? {
                    return Ok(Some(halt));
                }
            }
        }
        Ok(None)
    }

    /// A halt if a node lacks the CPU or memory for the successor of its instance. A trial does not preempt, so it says
    /// nothing about a workload with a raised priority.
    fn outgrows(&self, row: &InstanceRow, node: &String) -> Result<Option<Halt>> {
        let (spec, old) = (&self.workload.spec, self.cluster.spec_of(row, &self.workload)?);
        let grows = spec.size().into_iter().zip(old.size()).any(|(new, old)| new > old);
        let Some(place) = row.place.as_ref().filter(|_| grows && spec.priority <= 0) else {
            return Ok(None);
        };
        // A rule can keep it away from the instance that it replaces.
        let mut workload = self.workload.clone();
        workload.spec.placement.affinity.clear();
        let mut asked = stop_first::beyond(&demand(&workload, row.id.clone(), true), place);
        pin_to(&mut asked, node);
        let (found, misfits) = self.cluster.try_place(&asked)?;
        let own = misfits.iter().find(|one| one.node == *node);
        let why = own.map_or("see `palisade node ls`", |one| &one.reason);
        let reason =
            format!("{} was not replaced: node {node} cannot take the increase: {why}", row.name);
        Ok(found.is_none().then(|| Halt { instance: row.id.clone(), reason }))
    }

    /// Releases the changes that are over: made, undone, overtaken or on hold. A job may still switch between the sides.
    pub(super) fn tend_reallocations(&mut self) {
        let workload = &self.workload;
        let is_held =
            self.rollout.as_ref().is_some_and(|one| !one.complete && hold::is_held(workload, one));
        let is_over = |(id, state): &(&InstanceId, &Option<State>)| {
            let row = self.rows.get(id).filter(|row| row.is_live() && !workload.removing);
            row.is_none_or(|row| {
                let is_moot =
                    state.is_none() || is_held || row.ops.stopped || workload.is_current(row);
                is_moot && row.ops.job.is_none() && row.lease.is_none()
            })
        };
        let over = self.reallocations.iter().filter(is_over);
        let over: Vec<InstanceId> = over.map(|(id, _)| id.clone()).take(self.batch_max).collect();
        for id in over {
            self.actions.push(Action::ReleaseReallocation(id));
            // The next plan may request another.
            self.again = true;
        }
    }

    /// How far the plugins are with the change of an instance. It asks them if nobody has.
    pub(super) fn reallocate(&mut self, id: &InstanceId) -> State {
        let is_request = |action: &&Action| matches!(action, Action::Reallocate(_));
        match self.reallocations.get(id) {
            Some(state) => return state.unwrap_or(State::Asked),
            None if self.actions.iter().filter(is_request).count() < self.batch_max => {
                self.actions.push(Action::Reallocate(id.clone()));
            }
            None => self.again = true,
        }
        State::Asked
    }
}
