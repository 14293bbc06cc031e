//! Finds the instances of older versions that can move to the newest version without a restart.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    rc::Rc,
};

use palisade_contract::{
    InstanceId, Result,
    node::{InstancePhase, Node},
};
use palisade_scheduler::placement::rules::{Affinity, Candidate, Constraint};

use super::{Cluster, demand::demand, hold};
use crate::{
    records::{InstanceRow, RolloutRow, WorkloadRow},
    spec::WorkloadSpec,
};

/// How an older version differs from the newest, when both run the same process.
#[derive(Clone, Copy)]
struct Difference {
    placement: bool,
    restart_mode: bool,
    restart_limit: bool,
    size: bool,
}

/// An instance that can move to the newest version.
pub(crate) struct Adoptable {
    pub id: InstanceId,
    /// Its allocation is resized where it is.
    pub resizes: bool,
}

/// The live instances of older versions whose processes would see no difference in the newest version, or only
/// other CPU and memory.
pub(crate) fn adoptable<'a>(
    cluster: &dyn Cluster,
    (workload, rollout): (&WorkloadRow, Option<&RolloutRow>),
    rows: impl IntoIterator<Item = &'a InstanceRow>,
) -> Result<Vec<Adoptable>> {
    let spec = &workload.spec;
    let is_held =
        rollout.is_some_and(|rollout| hold::is_held(workload, rollout) || rollout.deploy.is_some());

    let mut by_version: BTreeMap<u64, Option<Difference>> = BTreeMap::new();
    let mut found = Vec::new();
    for row in rows {
        if !row.is_live()
            || row.lease.is_some()
            || row.ops.job.is_some()
            || workload.is_current(row)
            || needs_another_try(row)
        {
            continue;
        }

        let difference = match by_version.entry(row.version) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => {
                let old = cluster.version(workload, row.version)?;
                let is_alike = |old: &Rc<WorkloadSpec>| {
                    old.same_but_for_size(spec) && demands(old) == demands(spec)
                };
                *unknown.insert(old.filter(is_alike).map(|old| Difference {
                    size: !old.same_process(spec),
                    placement: !old.same_placement(spec),
                    restart_mode: old.restart.mode != spec.restart.mode,
                    restart_limit: old.max_restarts != spec.max_restarts,
                }))
            }
        };
        let Some(difference) = difference else { continue };

        // A finished instance has no reservation to run again with.
        let may_run_again =
            difference.restart_mode || (difference.restart_limit && !row.stays_down_under(spec));
        if row.has_finished() && may_run_again {
            continue;
        }
        if difference.size && (is_held || row.has_finished() || row.place.is_none()) {
            continue;
        }
        if difference.placement
            && !row.has_finished()
            && !cluster.node_of(row)?.is_some_and(|node| allows(spec, &node))
        {
            continue;
        }
        found.push(Adoptable { id: row.id.clone(), resizes: difference.size });
    }

    let sized = found.iter().filter(|instance| instance.resizes);
    let asked: Vec<_> =
        sized.map(|instance| demand(workload, instance.id.clone(), false)).collect();
    if !asked.is_empty() {
        let resizable = cluster.resizable(&asked)?;
        found.retain(|instance| !instance.resizes || resizable.contains(&instance.id));
    }
    Ok(found)
}

/// The rules that depend on other instances. Only placing an instance again shows whether they hold.
fn demands(spec: &WorkloadSpec) -> (u32, Vec<&Affinity>) {
    let rules = spec.placement.affinity.iter();
    let required = rules.filter(|rule| rule.workload().is_some() && !rule.preferred);
    (spec.placement.limit.unwrap_or(0), required.collect())
}

/// An instance that did not get through an earlier rollout is replaced, so that its failures do not halt the next one.
fn needs_another_try(row: &InstanceRow) -> bool {
    let is_fine = row.is_ready() || row.seen.phase == InstancePhase::Exited;
    row.trial.is_some_and(|trial| !trial.passed && (trial.crashes > 0 || !is_fine))
}

pub(crate) fn allows(spec: &WorkloadSpec, node: &Node) -> bool {
    let rules = &spec.placement;
    let candidate = Candidate::new(&node.name, &node.labels, &node.facts);
    let holds = |text: &String| Constraint::parse(text).is_ok_and(|rule| rule.matches(candidate));
    node.pool == spec.pool
        && (rules.includes.is_empty() || rules.includes.contains(&node.name))
        && !rules.excludes.contains(&node.name)
        && rules.labels.iter().all(|(key, value)| node.labels.get(key) == Some(value))
        && rules.spread.iter().all(|key| node.labels.contains_key(key))
        && rules.constraints.iter().all(holds)
}
