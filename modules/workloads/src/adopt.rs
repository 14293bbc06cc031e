//! Finds the instances of older versions that can move to the newest version without a restart.

use std::collections::{BTreeMap, btree_map::Entry};

use palisade_contract::{
    Context, InstanceId, Result,
    node::{InstancePhase, Node},
};
use palisade_state::View;

use crate::{
    records::{InstanceRow, WorkloadRow},
    spec::Spec,
    versions,
};

/// How an older version differs from the newest, when both run the same process.
#[derive(Clone, Copy)]
struct Difference {
    placement: bool,
    restart_mode: bool,
}

/// The live instances of older versions whose processes would see no difference in the newest version.
///
/// # Errors
/// A record cannot be read.
pub fn adoptable<'a>(
    cx: &Context,
    view: &View,
    workload: &WorkloadRow,
    rows: impl IntoIterator<Item = &'a InstanceRow>,
) -> Result<Vec<InstanceId>> {
    let spec = &workload.spec;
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
                let old = versions::get(view, &workload.id, row.version)?.map(|old| old.spec);
                *unknown.insert(old.filter(|old| old.same_process(spec)).map(|old| Difference {
                    placement: !old.same_placement(spec),
                    restart_mode: old.restart.mode != spec.restart.mode,
                }))
            }
        };
        let Some(difference) = difference else { continue };
        // It has no reservation to run again with.
        if row.finished && difference.restart_mode {
            continue;
        }
        if difference.placement && !row.finished {
            let Some(node) = row.node() else { continue };
            let node = cx.ports.nodes.get()?.find(view, node.as_str())?;
            if !node.is_some_and(|node| allows(spec, &node)) {
                continue;
            }
        }
        found.push(row.id.clone());
    }
    Ok(found)
}

/// An instance that did not get through an earlier rollout is replaced, so that its failures do not halt the next one.
fn needs_another_try(row: &InstanceRow) -> bool {
    let is_fine = row.is_ready() || row.seen.phase == InstancePhase::Exited;
    row.trial.is_some_and(|trial| !trial.passed && (trial.crashes > 0 || !is_fine))
}

pub(crate) fn allows(spec: &Spec, node: &Node) -> bool {
    let rules = &spec.placement;
    node.pool == spec.pool
        && (rules.includes.is_empty() || rules.includes.contains(&node.name))
        && !rules.excludes.contains(&node.name)
        && rules.labels.iter().all(|(key, value)| node.labels.get(key) == Some(value))
}
