//! `mode: perNode`: which nodes get an instance.

use std::collections::BTreeSet;

use palisade_contract::{Result, node::Node};
use palisade_inventory::NodeQuestions;

use super::{Cluster, ReconcilePlan, adopt::allows, replace::Cause};
use crate::{records::InstanceRow, spec::WorkloadSpec};

/// The nodes of a workload, by name.
#[derive(Default)]
pub(crate) struct Slots {
    /// Those that take a new instance.
    pub open: BTreeSet<String>,
    /// Those that keep an instance, such as cordoned ones.
    pub kept: BTreeSet<String>,
}

pub(crate) fn keeps(spec: &WorkloadSpec, node: &Node) -> bool {
    node.is_presumed_running()
        && (node.tenant.is_empty() || node.tenant == spec.tenant)
        && allows(spec, node)
}

fn is_open(spec: &WorkloadSpec, node: &Node) -> bool {
    node.can_take_work() && node.capabilities().has_driver(&spec.driver)
}

impl Slots {
    /// Absent unless the workload has this mode.
    pub fn of(cluster: &dyn Cluster, spec: &WorkloadSpec) -> Result<Option<Self>> {
        if !spec.is_per_node() {
            return Ok(None);
        }

        let mut slots = Self::default();
        for node in cluster.nodes()?.iter().filter(|node| keeps(spec, node)) {
            slots.kept.insert(node.name.clone());
            if is_open(spec, node) {
                slots.open.insert(node.name.clone());
            }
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
            held.filter_map(|row| row.bound_to.as_ref()).filter(|node| !self.open.contains(*node));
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

impl ReconcilePlan<'_> {
    /// Removes the instances of nodes that no longer match.
    pub(super) fn tend_slots(&mut self) -> Result<()> {
        let Some(slots) = &self.slots else { return Ok(()) };
        let (mut taken, mut leaving) = (BTreeSet::new(), Vec::new());
        for row in self.rows.values().filter(|row| row.is_live() && row.bound_to.is_some()) {
            let stays = slots.holds(row) && taken.insert(&row.bound_to);
            // What happens to the instance of a lost node is decided with that node.
            if !stays
                && row.lease.is_none()
                && !self.cluster.node_of(row)?.is_some_and(|node| node.may_write_unobserved())
            {
                leaving.push(row.clone());
            }
        }

        self.workload.nodes = Some(slots.count(self.rows.values()));
        self.again |= !leaving.is_empty();
        for row in &leaving {
            self.replace(row, Cause::Update)?;
        }
        Ok(())
    }
}
