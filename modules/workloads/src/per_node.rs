//! `mode: perNode`: which nodes get an instance.

use std::collections::BTreeSet;

use palisade_contract::{
    Context, Result,
    node::{Node, NodePhase},
};
use palisade_state::{Tx, View};

use crate::{
    RECONCILE_KIND,
    adopt::allows,
    cache::Cache,
    records::{InstanceRow, PER_NODE, WORKLOADS, WorkloadRow},
    spec::Spec,
};

/// The nodes of a workload, by name.
#[derive(Default)]
pub(crate) struct Slots {
    /// Those that take a new instance.
    pub open: BTreeSet<String>,
    /// Those that keep an instance, such as cordoned ones.
    pub kept: BTreeSet<String>,
}

fn keeps(spec: &Spec, node: &Node) -> bool {
    !matches!(node.phase, NodePhase::Lost | NodePhase::Retired)
        && (node.tenant.is_empty() || node.tenant == spec.tenant)
        && allows(spec, node)
}

fn is_open(spec: &Spec, node: &Node) -> bool {
    node.phase == NodePhase::Ready && node.schedulable && node.facts.drivers.contains(&spec.driver)
}

impl Slots {
    /// Absent unless the workload has this mode.
    pub fn of(cx: &Context, view: &View, spec: &Spec) -> Result<Option<Self>> {
        if !spec.is_per_node() {
            return Ok(None);
        }
        let mut slots = Self::default();
        for node in Cache::of(cx).nodes(cx, view)?.iter().filter(|node| keeps(spec, node)) {
            slots.kept.insert(node.name.clone());
            slots.open.extend(is_open(spec, node).then(|| node.name.clone()));
        }
        Ok(Some(slots))
    }

    /// Whether an instance that is bound to a node stays.
    pub fn holds(&self, row: &InstanceRow) -> bool {
        let nodes = if row.place.is_some() { &self.kept } else { &self.open };
        row.bound_to.as_ref().is_some_and(|node| nodes.contains(node))
    }

    /// The desired number of instances.
    pub fn count<'a>(&self, rows: impl IntoIterator<Item = &'a InstanceRow>) -> u32 {
        let held = rows.into_iter().filter(|row| row.is_live() && self.holds(row));
        let closed =
            held.filter_map(|row| row.bound_to.as_ref()).filter(|n| !self.open.contains(*n));
        u32::try_from(self.open.len() + closed.count()).unwrap_or(u32::MAX)
    }

    /// The open nodes that none of these instances is on or waits for.
    pub fn free<'a>(&self, rows: impl IntoIterator<Item = &'a InstanceRow>) -> Vec<String> {
        let node = |row: &'a InstanceRow| {
            row.bound_to.as_ref().or(row.place.as_ref().map(|place| &place.node_name))
        };
        let taken: BTreeSet<&String> = rows.into_iter().filter_map(node).collect();
        self.open.iter().filter(|node| !taken.contains(node)).cloned().collect()
    }
}

/// The workload with its number of nodes filled in, if it has this mode.
pub(crate) fn sized<'a>(
    cx: &Context,
    view: &View,
    workload: &WorkloadRow,
    rows: impl IntoIterator<Item = &'a InstanceRow>,
) -> Result<WorkloadRow> {
    let nodes = Slots::of(cx, view, &workload.spec)?.map(|slots| slots.count(rows));
    Ok(WorkloadRow { nodes, ..workload.clone() })
}

/// Wakes the workloads that a change of this node may concern.
pub(crate) fn node_changed(cx: &Context, tx: &mut Tx, node: &Node) -> Result<()> {
    let view = tx.view().clone();
    let workloads = WORKLOADS.by_index(&view, PER_NODE, &node.pool)?;
    if workloads.is_empty() {
        return Ok(());
    }
    let rows = Cache::of(cx).on_node(&view, &node.id)?;
    for (id, workload) in workloads {
        let (spec, of) = (&workload.value.spec, &workload.value.id);
        let has_one = rows.values().any(|row| row.workload == *of && row.is_live());
        // Without an instance here, one may be missing or may wait for this node in vain.
        if !has_one || !keeps(spec, node) {
            tx.enqueue(RECONCILE_KIND, &id)?;
        }
    }
    Ok(())
}
