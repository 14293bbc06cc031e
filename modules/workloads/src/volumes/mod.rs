//! The methods and the deletion of [named volumes](palisade_instances::volumes).

pub(crate) mod cli;
pub(crate) mod delete;
pub(crate) mod image_data;
pub(crate) mod methods;
mod policy;
mod standby;
pub(crate) mod status;
pub(crate) mod trash;
pub mod users;

use std::collections::BTreeSet;

use palisade_contract::{NodeId, Result};
use palisade_instances::{
    disks::{DISKS, UNREPORTED},
    volumes::{Deletion, VOLUMES, VolumeRow},
};
use palisade_node_config::volume_names::is_workspace;
use palisade_state::View;

use crate::{
    lookup::instances_of,
    records::{VACANCIES, WORKLOADS},
};

/// The nodes that hold a volume, attached or not. After a cluster restore, any node may until it has reported.
///
/// # Errors
/// A record cannot be read.
pub fn nodes_with_volumes(view: &View) -> Result<BTreeSet<NodeId>> {
    let unreported = UNREPORTED.all(view)?.into_iter().filter_map(|(id, _)| NodeId::parse(&id));
    Ok(VOLUMES
        .all(view)?
        .into_iter()
        .filter_map(|(_, row)| row.value.node)
        .chain(unreported)
        .collect())
}

/// The nodes whose trash has a volume that is neither just a copy nor the workspace of a run.
///
/// # Errors
/// A record cannot be read.
pub fn nodes_with_trash(view: &View) -> Result<BTreeSet<NodeId>> {
    let rows = DISKS.all(view)?.into_iter().map(|(_, row)| row.value);
    let deleted = rows.filter(|row| row.is_deleted_original() && !is_workspace(&row.name));
    Ok(deleted.filter_map(|row| NodeId::parse(&row.node)).collect())
}

/// The names of the nodes with a host path that an instance has written to, and that its successor will need.
///
/// # Errors
/// A record cannot be read.
pub fn nodes_with_host_data(view: &View) -> Result<BTreeSet<String>> {
    let vacancies = VACANCIES.all(view)?.into_iter().map(|(_, row)| row.value);
    let mut nodes: BTreeSet<String> =
        vacancies.filter(|vacancy| vacancy.writes).filter_map(|vacancy| vacancy.node).collect();

    // A successor that is not placed yet has taken its vacancy, but occupies no node.
    for (_, workload) in WORKLOADS.all(view)? {
        let (spec, id) = (&workload.value.spec, &workload.value.id);
        let writes = spec.task.written_host_path().is_some();
        if (writes || spec.task.container.keeps_image_volumes()) && !spec.is_per_node() {
            let pending = instances_of(view, id)?.into_iter().filter(|row| row.place.is_none());
            let pending = pending.filter(|row| writes || row.has_image_data());
            nodes.extend(pending.filter_map(|row| row.bound_to));
        }
    }
    Ok(nodes)
}
