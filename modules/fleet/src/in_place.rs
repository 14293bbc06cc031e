//! A reboot in place: the instances that cannot leave a node are down until it is back.

use std::collections::{BTreeMap, BTreeSet};

use palisade_capacity::moves::Mover;
use palisade_contract::{Context, InstanceId, NodeId, Result, node::Node};
use palisade_drain::Drains;
use palisade_inventory::NodeQuestions;
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// When the process of each instance started, by its node's clock.
pub(crate) type Runs = BTreeMap<InstanceId, u64>;

/// A node that can be rebooted only in place.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "FleetDowntime")]
pub struct Downtime {
    /// The node's name.
    pub node: String,
    /// The names of the instances that are down until it is back.
    pub instances: Vec<String>,
}

/// Such a node, as its reboot needs it.
pub(crate) struct InPlace {
    pub id: NodeId,
    /// Those of its listed instances that hold no data.
    pub stateless: BTreeSet<InstanceId>,
    pub downtime: Downtime,
}

/// Finds the nodes that cannot be emptied, because they hold data, publish a fixed port or are alone in their pool.
pub(crate) fn downtime(cx: &Context, view: &View, nodes: &[Node]) -> Result<Vec<InPlace>> {
    let mover = cx.service::<dyn Mover>()?;
    let drains = cx.service::<Drains>()?;
    let mut pool_sizes = BTreeMap::<_, usize>::new();
    for node in cx.ports.nodes.get()?.list(view)? {
        if node.is_member() {
            *pool_sizes.entry(node.pool).or_default() += 1;
        }
    }

    let mut found = Vec::new();
    for node in nodes {
        let is_alone = pool_sizes.get(&node.pool) == Some(&1);
        let published = drains.tied_to_address(cx, view, node)?;
        let mut tied = mover.occupants(view, &node.id)?;
        tied.retain(|occupant| is_alone || occupant.has_volume || published.contains(&occupant.id));
        if tied.is_empty() {
            continue;
        }

        let immovable = drains.immovable(cx, view, node)?;
        if tied.iter().any(|occupant| immovable.contains_key(&occupant.id)) {
            let mut stateless: BTreeSet<InstanceId> = immovable.keys().cloned().collect();
            for occupant in tied.iter().filter(|occupant| occupant.has_volume) {
                stateless.remove(&occupant.id);
            }

            let mut instances: Vec<String> = immovable.into_values().collect();
            instances.sort();
            found.push(InPlace {
                id: node.id.clone(),
                stateless,
                downtime: Downtime { node: node.name.clone(), instances },
            });
        }
    }
    Ok(found)
}

/// The instances that stay when a node's turn comes. One without data or a published port must be in `announced`: it
/// may lack a place only for a moment, because the previous node has just come back.
pub(crate) fn staying(
    cx: &Context,
    view: &View,
    node: &Node,
    announced: &BTreeSet<InstanceId>,
) -> Result<BTreeSet<InstanceId>> {
    let drains = cx.service::<Drains>()?;
    let immovable = drains.immovable(cx, view, node)?;
    let published = drains.tied_to_address(cx, view, node)?;

    let mut staying = BTreeSet::new();
    for occupant in cx.service::<dyn Mover>()?.occupants(view, &node.id)? {
        let is_tied = occupant.has_volume || published.contains(&occupant.id);
        let may_stay = is_tied || announced.contains(&occupant.id);
        if may_stay && immovable.contains_key(&occupant.id) {
            staying.insert(occupant.id);
        }
    }
    Ok(staying)
}

/// The runs of a node's healthy instances.
pub(crate) fn healthy_runs(cx: &Context, view: &View, node: &NodeId) -> Result<Runs> {
    let mover = cx.service::<dyn Mover>()?;
    let mut runs = Runs::new();
    for occupant in mover.occupants(view, node)? {
        if let Some(started_ms) = mover.healthy_run(view, &occupant.id)? {
            runs.insert(occupant.id, started_ms);
        }
    }
    Ok(runs)
}

/// The names of the instances in `before` that have no new, healthy run. A record can still show the old one.
pub(crate) fn still_down(
    cx: &Context,
    view: &View,
    node: &NodeId,
    before: &Runs,
) -> Result<Vec<String>> {
    let mover = cx.service::<dyn Mover>()?;
    let mut names = Vec::new();
    for occupant in mover.occupants(view, node)? {
        let Some(old_run) = before.get(&occupant.id) else { continue };
        if mover.healthy_run(view, &occupant.id)?.is_none_or(|run| run == *old_run) {
            names.push(occupant.name);
        }
    }
    names.sort();
    Ok(names)
}
