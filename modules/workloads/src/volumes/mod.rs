//! Named volumes. A volume is a directory on one node. It belongs to a numbered instance such as `db-1`, and each
//! instance of that name in the tenant gets it in turn.
//!
//! # Invariants
//! - `VOL-1` At most one instance record holds a volume, because a number is reused only after its record is gone. An
//!   instance that holds a placed volume is placed on that node or not at all.

pub(crate) mod cli;
pub(crate) mod delete;
pub(crate) mod methods;

use std::collections::BTreeMap;

use palisade_contract::{
    NodeId, Result,
    instance_options::Mount,
    ports::{Demand, Misfit},
};
use palisade_state::{Index, Table, View};
use serde::{Deserialize, Serialize};

use crate::{
    records::{BY_NAME, InstanceRow, WorkloadRow},
    spec::Spec,
};

/// A volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VolumeRow {
    /// Also the name of its directory, so a new volume never sees the data of a deleted one.
    pub id: String,
    pub tenant: String,
    /// `<instance>.<volume>`, such as `db-1.data`.
    pub name: String,
    /// Absent until its first instance is placed.
    #[serde(default)]
    pub node: Option<NodeId>,
    /// Placement goes by name, so that a machine which joins again can serve its volumes.
    #[serde(default)]
    pub node_name: String,
    /// An instance may have written to it.
    #[serde(default)]
    pub used: bool,
    #[serde(default)]
    pub deletion: Option<Deletion>,
    /// Wall-clock milliseconds.
    pub created_at_ms: u64,
}

/// The progress of a volume's deletion.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Deletion {
    pub failures: u32,
    /// Why the last attempt failed.
    pub error: String,
    /// Logical milliseconds before which no attempt is made.
    pub retry_at_ms: u64,
}

/// Volumes by id.
pub(crate) const VOLUMES: Table<String, VolumeRow> = Table::new(
    "workload_volumes",
    &[Index { name: BY_NAME, keys: |row: &VolumeRow| vec![row.name.clone()] }],
);

pub(crate) fn name(instance: &str, volume: &str) -> String {
    format!("{instance}.{volume}")
}

impl VolumeRow {
    /// The name of the instances that it belongs to.
    pub fn instance(&self) -> &str {
        self.name.split('.').next().unwrap_or_default()
    }

    pub fn is_held_by(&self, row: &InstanceRow) -> bool {
        row.volumes.values().any(|id| *id == self.id)
    }
}

/// The nodes that hold a volume, attached or not.
///
/// # Errors
/// A record cannot be read.
pub fn nodes_with_volumes(view: &View) -> Result<std::collections::BTreeSet<NodeId>> {
    Ok(VOLUMES.all(view)?.into_iter().filter_map(|(_, row)| row.value.node).collect())
}

/// The volumes that an instance holds.
pub(crate) fn of(view: &View, row: &InstanceRow) -> Result<Vec<VolumeRow>> {
    let mut found = Vec::new();
    for id in row.volumes.values() {
        found.extend(VOLUMES.get(view, id)?.map(|volume| volume.value));
    }
    Ok(found)
}

/// The existing volumes that an instance of this spec and name would get.
pub(crate) fn for_instance(view: &View, spec: &Spec, instance: &str) -> Result<Vec<VolumeRow>> {
    let mut found = Vec::new();
    for volume in spec.task.volumes() {
        let named = VOLUMES.by_index(view, BY_NAME, &name(instance, volume))?;
        let rows = named.into_iter().map(|(_, row)| row.value);
        found.extend(rows.filter(|row| row.tenant == spec.tenant && row.deletion.is_none()));
    }
    Ok(found)
}

/// `VOL-1`: narrows a request to the node of these volumes. It fits nowhere if they are on different nodes.
pub(crate) fn pin(demand: &mut Demand, volumes: &[VolumeRow]) {
    for node in
        volumes.iter().filter(|volume| volume.node.is_some()).map(|volume| &volume.node_name)
    {
        pin_to(demand, node);
    }
}

/// Narrows a request to one node. It fits nowhere if it could not use that node before.
pub(crate) fn pin_to(demand: &mut Demand, node: &String) {
    if !demand.includes.is_empty() && !demand.includes.contains(node) {
        demand.excludes.push(node.clone());
    }
    demand.includes = vec![node.clone()];
}

/// For an instance that is tied to a node, only that node's reason matters.
pub(crate) fn explain(volumes: &[VolumeRow], misfits: Vec<Misfit>) -> Vec<Misfit> {
    let placed: Vec<&VolumeRow> = volumes.iter().filter(|volume| volume.node.is_some()).collect();
    let Some(last) = placed.last().filter(|_| !misfits.is_empty()) else { return misfits };
    let own = misfits.iter().find(|misfit| misfit.node == last.node_name);
    let why = match (placed.iter().find(|volume| volume.node_name != last.node_name), own) {
        (Some(other), _) => format!("volume {} is on {}", other.name, other.node_name),
        (_, Some(own)) if own.reason.contains("placement.") => "placement rules it out".to_owned(),
        (_, Some(own)) => own.reason.clone(),
        (_, None) => "see `palisade node ls`".to_owned(),
    };
    let reason = format!("holds volume {}, but cannot take the instance: {why}", last.name);
    vec![Misfit { node: last.node_name.clone(), reason }]
}

/// The message of an instance that waits for its lost node.
pub(crate) fn lost_message(row: &InstanceRow) -> Option<String> {
    let volume = name(&row.name, row.volumes.keys().next()?);
    Some(format!(
        "waits for node {}, which holds volume {volume}; if the node is gone for good, `palisade volume rm \
         {volume} --force` starts it elsewhere with an empty volume",
        row.place.as_ref()?.node_name
    ))
}

/// An instance's mounts as its agent gets them.
pub(crate) fn mounts(view: &View, spec: &Spec, row: &InstanceRow) -> Result<Vec<Mount>> {
    let used: BTreeMap<String, bool> =
        of(view, row)?.into_iter().map(|volume| (volume.id, volume.used)).collect();
    let mounts = spec.task.mounts.iter().map(|wanted| {
        let mut mount = Mount::default();
        (mount.path, mount.read_only) = (wanted.path.clone(), wanted.read_only);
        mount.host_path = wanted.host_path.clone().unwrap_or_default();
        if let Some(volume) = &wanted.volume {
            mount.volume = row.volumes.get(volume).cloned().unwrap_or_default();
            mount.volume_name = name(&row.name, volume);
            mount.must_exist = used.get(&mount.volume).is_none_or(|used| *used);
        }
        mount
    });
    Ok(mounts.collect())
}

/// With volumes, the instances are those numbered 1 to `count`, so scaling down removes the highest numbers.
pub(crate) fn is_beyond_count(workload: &WorkloadRow, row: &InstanceRow) -> bool {
    row.is_live()
        && !row.volumes.is_empty()
        && workload.spec.task.has_volumes()
        && row.number > u64::from(workload.spec.count)
}

/// A spec's mounts of the node's own paths.
pub(crate) fn host_mounts(spec: &Spec) -> Vec<Mount> {
    let mounts = spec.task.mounts.iter().filter_map(|wanted| {
        let mut mount = Mount::default();
        mount.host_path = wanted.host_path.clone()?;
        (mount.path, mount.read_only) = (wanted.path.clone(), wanted.read_only);
        Some(mount)
    });
    mounts.collect()
}
