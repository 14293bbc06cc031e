//! Updates an instance in place although its requests to resource plugins change, if the plugins allow that on its node.

use std::collections::BTreeMap;

use palisade_capacity::realloc::State;
use palisade_contract::{InstanceId, Result};
use palisade_scheduler::{placement::cpumem, resources::difference};
use serde_json::Value;

use super::{
    Action, Cluster, ReconcilePlan, can_run, hold,
    quota::{Usage, size_of},
};
use crate::{
    records::{InstanceRow, WorkloadRow},
    spec::WorkloadSpec,
};

/// How soon to check again whether the quota allows an instance to grow.
const GROWTH_POLL_MS: u64 = 5000;

/// The changes that a workload's instances hold. One for another than the newest spec has no state.
pub(crate) type Reallocations = BTreeMap<InstanceId, Option<State>>;

/// Whether an instance could switch to a spec once the plugins have changed its allocation.
pub(crate) fn needs_plugins(
    cluster: &dyn Cluster,
    (workload, row): (&WorkloadRow, &InstanceRow),
    spec: &WorkloadSpec,
) -> Result<bool> {
    let Some(old) = cluster.version(workload, row.version)? else { return Ok(false) };
    Ok(old.reallocates_to(spec)
        && !row.has_finished()
        && cluster.node_of(row)?.is_some_and(|node| can_run(&node, spec)))
}

/// Whether a rollout asks the plugins before it replaces an instance. Unless it is in place anyway, only the resources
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
                .is_some_and(|old| old.same_but_for_resources(spec))))
}

/// Whether a [`difference`] lowers any amount.
fn lowers(change: &Value) -> bool {
    match change {
        Value::Object(fields) => fields.values().any(lowers),
        Value::String(size) => size.starts_with('-'),
        _ => change.as_f64().is_some_and(|amount| amount < 0.0),
    }
}

/// Whether going from one spec to the other gives back some of any resource.
fn shrinks(old: &WorkloadSpec, new: &WorkloadSpec) -> bool {
    for (name, request) in &old.resources {
        let wanted = new.resources.get(name).unwrap_or(&Value::Null);
        if name != cpumem::NAME && difference(request, wanted).as_ref().is_some_and(lowers) {
            return true;
        }
    }
    old.size().into_iter().zip(new.size()).any(|(before, after)| after < before)
}

impl ReconcilePlan<'_> {
    /// `SAFE-6`: whether the quota allows an update in place, beside those that are under way.
    pub(super) fn quota_allows_update(&mut self, row: &InstanceRow) -> Result<bool> {
        if self.workload.spec.tenant.is_empty() || !self.reallocations.contains_key(&row.id) {
            return Ok(true);
        }

        let wanted = self.workload.spec.size();
        let mut usage = Usage::of(&self.workload, self.rows.values());
        let under_way = self
            .rows
            .values()
            .filter(|other| other.ops.job.is_some() && self.reallocations.contains_key(&other.id));
        let mut is_allowed = true;
        for place in under_way.chain([row]).filter_map(|updated| updated.place.as_ref()) {
            let before = Some(size_of(&place.limits));
            is_allowed &= usage.refusal((self.cluster, &self.workload), before, wanted)?.is_none();
        }

        if !is_allowed {
            self.timer_within(GROWTH_POLL_MS);
        }
        Ok(is_allowed)
    }

    /// How many instances fit on no node while one of these updates in place has yet to give resources back.
    pub(super) fn waiting_for(&self, in_place: &[InstanceRow]) -> Result<usize> {
        let (mut frees, mut waiting) = (false, 0);
        for row in in_place.iter().filter(|row| self.reallocations.contains_key(&row.id)) {
            let old = self.cluster.spec_of(row, &self.workload)?;
            frees = frees || shrinks(&old, &self.workload.spec);
        }
        for row in self.counted().filter(|row| frees && !row.ops.stopped) {
            waiting += usize::from(!self.cluster.misfits(row)?.is_empty());
        }
        Ok(waiting)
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
