//! What the specs of a node's instances tie to that node.

use std::collections::{BTreeMap, BTreeSet};

use palisade_capacity::moves::Mover;
use palisade_contract::{Context, InstanceId, NodeId, Result};
use palisade_state::View;
use palisade_workloads::{directory::WorkloadDirectory, has_only_image_data};

/// The fixed ports at which clients outside the cluster reach each instance. Those of `mode: perNode` are left out,
/// because they return to their node.
pub(crate) fn published_ports(
    cx: &Context,
    view: &View,
    node: &NodeId,
) -> Result<BTreeMap<InstanceId, BTreeSet<u16>>> {
    let mut found = BTreeMap::new();
    for group in cx.service::<dyn WorkloadDirectory>()?.on_node(view, node)? {
        let open = group.spec.ports.iter().filter(|entry| !entry.private);
        let ports: BTreeSet<u16> = open.filter_map(|entry| entry.port).collect();
        if !ports.is_empty() && !group.spec.is_per_node() {
            found.extend(group.instances.into_iter().map(|id| (id, ports.clone())));
        }
    }
    Ok(found)
}

/// Says what the move of an instance with published ports means for its clients.
pub(crate) fn port_warning(instance: &str, ports: &BTreeSet<u16>, node: &str) -> String {
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    format!(
        "{instance} publishes port {} on {node}; once it moves, clients must use another node's address, \
         and it does not move back",
        ports.join(", ")
    )
}

/// The names of the instances whose only data is in their image's `VOLUME`.
pub(crate) fn with_image_data(cx: &Context, view: &View, node: &NodeId) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for occupant in cx.service::<dyn Mover>()?.occupants(view, node)? {
        if occupant.has_volume && has_only_image_data(cx, view, &occupant.id)? {
            names.push(occupant.name);
        }
    }
    Ok(names)
}
