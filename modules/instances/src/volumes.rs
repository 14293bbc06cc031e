//! Named volumes. A volume is a directory on one node. It belongs to an instance name such as `db-1`, and each instance of
//! that name in the tenant gets it in turn.
//!
//! # Invariants
//! - `VOL-1` At most one instance holds a volume. An instance that holds a placed volume is placed on that node or not at
//!   all.
//!
//! Each function that reads or writes records fails if it cannot.

use std::collections::BTreeMap;

use palisade_contract::{
    Context, InstanceId, NodeId, Result, id,
    instance_options::Mount,
    ports::{Demand, Misfit},
};
use palisade_state::{Index, Table, Tx, View};
use serde::{Deserialize, Serialize};

use crate::Instance;

/// A volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct VolumeRow {
    /// Also the name of its directory, so a new volume never sees the data of a deleted one.
    pub id: String,
    /// Its tenant.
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
    /// Present once it is being deleted.
    #[serde(default)]
    pub deletion: Option<Deletion>,
    /// The instance that holds it, if that cannot be found by its name. See [`claim`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimed_by: Option<InstanceId>,
    /// Wall-clock milliseconds.
    pub created_at_ms: u64,
}

/// The progress of a volume's deletion.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct Deletion {
    /// How many attempts have failed.
    pub failures: u32,
    /// Why the last attempt failed.
    pub error: String,
    /// Logical milliseconds before which no attempt is made.
    pub retry_at_ms: u64,
}

/// The index of volumes by name.
pub const BY_NAME: &str = "name";

/// Volumes by id.
pub const VOLUMES: Table<String, VolumeRow> = Table::new(
    "workload_volumes",
    &[Index { name: BY_NAME, keys: |row: &VolumeRow| vec![row.name.clone()] }],
);

/// The name of an instance's volume.
#[must_use]
pub fn name(instance: &str, volume: &str) -> String {
    format!("{instance}.{volume}")
}

impl VolumeRow {
    /// The name of the instances that it belongs to.
    #[must_use]
    pub fn instance(&self) -> &str {
        self.name.rsplit_once('.').map_or("", |(instance, _)| instance)
    }

    /// Whether this instance holds it.
    #[must_use]
    pub fn is_held_by(&self, instance: &Instance) -> bool {
        instance.volumes.values().any(|id| *id == self.id)
    }
}

/// The volumes that an instance holds.
pub fn of(view: &View, instance: &Instance) -> Result<Vec<VolumeRow>> {
    let mut found = Vec::new();
    for id in instance.volumes.values() {
        found.extend(VOLUMES.get(view, id)?.map(|volume| volume.value));
    }
    Ok(found)
}

/// The volume of this name, unless it is being deleted.
pub fn find(view: &View, tenant: &str, name: &str) -> Result<Option<VolumeRow>> {
    let mut named = VOLUMES.by_index(view, BY_NAME, name)?.into_iter().map(|(_, row)| row.value);
    Ok(named.find(|row| row.tenant == tenant && row.deletion.is_none()))
}

/// Finds or creates the volumes of a new instance of this name, and ties its request to their node. Returns their ids.
pub fn attach<'a>(
    cx: &Context,
    tx: &mut Tx,
    instance: &str,
    wanted: impl Iterator<Item = &'a String>,
    demand: &mut Demand,
) -> Result<BTreeMap<String, String>> {
    let (mut ids, mut all) = (BTreeMap::new(), Vec::new());
    for volume in wanted {
        let name = name(instance, volume);
        let mut named = tx.by_index(&VOLUMES, BY_NAME, &name)?.into_iter().map(|(_, row)| row);
        let row = match named.find(|row| row.tenant == demand.tenant && row.deletion.is_none()) {
            Some(row) => row,
            None => {
                let (id, tenant) = (id::mint(&*cx.rt, "vol"), demand.tenant.clone());
                let created_at_ms = tx.view().clock().wall_ms;
                let row = VolumeRow { id, tenant, name, created_at_ms, ..VolumeRow::default() };
                tx.put(&VOLUMES, &row.id, &row)?;
                row
            }
        };
        ids.insert(volume.clone(), row.id.clone());
        all.push(row);
    }
    pin(demand, &all);
    Ok(ids)
}

/// Records that an instance holds its volumes, or no longer does. An owner whose instances have unique names needs no claim.
pub fn claim(tx: &mut Tx, instance: &Instance, holds: bool) -> Result<()> {
    for id in instance.volumes.values() {
        let Some(volume) = tx.get(&VOLUMES, id)? else { continue };
        let claimed_by = holds.then(|| instance.id.clone());
        tx.put(&VOLUMES, id, &VolumeRow { claimed_by, ..volume })?;
    }
    Ok(())
}

/// Records the node of an instance's volumes when it is placed, and their use when it has run. Returns whether they changed.
pub(crate) fn record_use(tx: &mut Tx, before: &Instance, after: &Instance) -> Result<bool> {
    let is_news = before.place.is_none() || after.seen.has_run();
    let Some(place) = after.place.as_ref().filter(|_| is_news) else { return Ok(false) };
    let mut is_changed = false;
    for stored in of(tx.view(), after)? {
        if stored.node.as_ref() == Some(&place.node) && (stored.used || !after.seen.has_run()) {
            continue;
        }
        let Some(mut volume) = tx.get(&VOLUMES, &stored.id)? else { continue };
        // A removed node of the same name may have written data without ever reporting it.
        volume.used |= after.seen.has_run() || volume.node.is_some();
        (volume.node, volume.node_name) = (Some(place.node.clone()), place.node_name.clone());
        tx.put(&VOLUMES, &stored.id, &volume)?;
        is_changed = true;
    }
    Ok(is_changed)
}

/// `VOL-1`: narrows a request to the node of these volumes. It fits nowhere if they are on different nodes.
pub fn pin(demand: &mut Demand, volumes: &[VolumeRow]) {
    for volume in volumes.iter().filter(|volume| volume.node.is_some()) {
        pin_to(demand, &volume.node_name);
    }
}

/// Narrows a request to one node. It fits nowhere if it could not use that node before.
pub fn pin_to(demand: &mut Demand, node: &String) {
    if !demand.includes.is_empty() && !demand.includes.contains(node) {
        demand.excludes.push(node.clone());
    }
    demand.includes = vec![node.clone()];
}

/// For an instance that its volumes tie to a node, only that node's reason matters.
#[must_use]
pub fn explain(volumes: &[VolumeRow], misfits: Vec<Misfit>) -> Vec<Misfit> {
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

/// Tells the agent which of these mounts' volumes have been used, so that it does not create them again.
pub fn mark_used(view: &View, mounts: &mut [Mount]) -> Result<()> {
    for mount in mounts {
        if let Some(volume) = VOLUMES.get(view, &mount.volume)? {
            mount.must_exist = volume.value.used;
        }
    }
    Ok(())
}
