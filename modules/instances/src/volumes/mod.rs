//! Named volumes. A volume is a directory on one node. It belongs to an instance name such as `db-1`, and each instance of
//! that name in the tenant gets it in turn. A shared volume belongs to an app or a workload, and has any number of users.
//!
//! `state.rs` has the states of a volume, `transitions.rs` every change to them, and `stored.rs` their stored form.
//!
//! # Invariants
//! - `VOL-1` At most one instance holds a volume that is not shared, or that has no node yet. An instance that holds a
//!   placed volume is placed on that node or not at all.
//! - `VOL-13` Each volume on a node's disk or in its trash is listed.
//!
//! Each function that reads or writes records fails if it cannot.

pub mod reached;
mod state;
mod stored;
mod transitions;
pub mod upkeep;

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Code, Context, Error, InstanceId, NodeId, Result, id,
    instance_options::{Mount, Task},
    node::{Capability, InstanceSpec},
    ports::{Demand, Misfit},
};
use palisade_node_config::{
    volume_names,
    wire::{self, Level},
};
use palisade_state::{Index, Table, Tx, View};
use serde::{Deserialize, Serialize};

use self::upkeep::{Storage, UPKEEP_KIND, Upkeep, VolumeJobs};
pub use self::{
    state::{Backing, Basis, Conversion, Directory, Expiry, Lifespan, Progress, Standing, Start},
    transitions::{Grounds, WritersChecked},
};
use crate::Instance;

/// A volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeRow {
    /// Also the name of its directory, so a new volume never sees the data of a deleted one.
    pub id: String,
    /// Its tenant.
    pub tenant: String,
    /// `<instance>.<volume>`, such as `db-1.data`. If it is shared, `<app>_<volume>`, such as `shop_uploads`.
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
    /// It is shared, and a user has left that may have run without a report. So it keeps its node, although its directory
    /// may not exist.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub maybe_used: bool,
    /// Present once it is being deleted.
    #[serde(default)]
    pub deletion: Option<Deletion>,
    /// The instance that holds it, if that cannot be found by its name. See [`claim`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimed_by: Option<InstanceId>,
    /// The instances that hold it, if it is shared.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub users: BTreeSet<InstanceId>,
    /// Its state and its backups.
    #[serde(default, skip_serializing_if = "Upkeep::is_empty")]
    pub upkeep: Upkeep,
    /// Wall-clock milliseconds.
    pub created_at_ms: u64,
}

/// The progress of a volume's deletion.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Deletion {
    /// How many attempts have failed.
    pub failures: u32,
    /// Why the last attempt failed.
    pub error: String,
    /// Logical milliseconds before which no attempt is made.
    pub retry_at_ms: u64,
    /// The state's revision at the request, which tells its commands from those of an earlier deletion.
    #[serde(skip_serializing_if = "is_zero")]
    pub revision: u64,
    /// No user named the volume.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_automatic: bool,
    /// It skips the trash.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub purges: bool,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// How long a volume is in use before its first backup, so that the instance can finish starting.
const FIRST_BACKUP_AFTER_MS: u64 = 5000;

/// The index of volumes by name.
pub const BY_NAME: &str = "name";
/// The index of [contested](Standing::Contested) volumes by their plain names.
pub const CONTESTED: &str = "contested";
/// The index of the volumes [of images](VolumeRow::is_of_image) by the names of their workloads. It has no copies.
pub const OF_IMAGE: &str = "image";

/// Volumes by id.
pub const VOLUMES: Table<String, VolumeRow> = Table::new(
    "workload_volumes",
    &[
        Index { name: BY_NAME, keys: |row: &VolumeRow| vec![row.name.clone()] },
        Index {
            name: CONTESTED,
            keys: |row: &VolumeRow| match row.standing() {
                Standing::Contested { .. } => vec![row.plain_name().to_owned()],
                Standing::Accepted | Standing::Found => Vec::new(),
            },
        },
        Index {
            name: OF_IMAGE,
            keys: |row: &VolumeRow| {
                let owner =
                    volume_names::owner(&row.name).filter(|_| row.is_of_image() && !row.is_aside());
                Vec::from_iter(owner.map(|(workload, _)| workload.to_owned()))
            },
        },
    ],
);

/// The name of an instance's volume. `volume` is its name in the spec, or a [`shared_name`].
#[must_use]
pub fn name(instance: &str, volume: &str) -> String {
    match shared_scope(volume) {
        Some(_) => volume.to_owned(),
        None => volume_names::own(instance, volume),
    }
}

/// The name of a volume that is shared within `scope`, which is an app or a workload.
#[must_use]
pub fn shared_name(scope: &str, volume: &str) -> String {
    volume_names::shared(scope, volume)
}

/// The app or workload that shares the volume of this name, if it is shared.
#[must_use]
pub fn shared_scope(name: &str) -> Option<&str> {
    volume_names::shared_scope(name)
}

impl VolumeRow {
    /// A volume that has no node yet.
    #[must_use]
    pub fn new(cx: &Context, view: &View, tenant: &str, name: String) -> Self {
        let id = id::mint(&*cx.rt, "vol");
        let created_at_ms = view.clock().wall_ms;
        Self { id, tenant: tenant.to_owned(), name, created_at_ms, ..Self::default() }
    }

    /// Whether several instances can hold it.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        shared_scope(&self.name).is_some()
    }

    /// Whether its first user still waits for a node. Others must wait too, or they could be placed elsewhere.
    #[must_use]
    pub fn awaits_first_user(&self) -> bool {
        self.node.is_none() && !self.users.is_empty()
    }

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

/// As [`find`], and part of what the transaction has read.
pub fn find_in(tx: &mut Tx, tenant: &str, name: &str) -> Result<Option<VolumeRow>> {
    let mut named = tx.by_index(&VOLUMES, BY_NAME, name)?.into_iter().map(|(_, row)| row);
    Ok(named.find(|row| row.tenant == tenant && row.deletion.is_none()))
}

/// Fails with `CONFLICT` if a new instance cannot have the volume of this name yet.
pub fn require_free(tx: &mut Tx, tenant: &str, name: &str) -> Result<()> {
    let named = tx.by_index(&VOLUMES, BY_NAME, name)?;
    let mut own = named.iter().map(|(_, row)| row).filter(|row| row.tenant == tenant);
    let detail = own.find_map(|row| match row {
        _ if row.claimed_by.is_some() => Some(format!("another task uses volume {name}")),
        _ if !row.accepts_new_users() => Some(format!("volume {name} is being backed up or moved")),
        _ if row.deletion.is_none() && row.awaits_first_user() => {
            Some(format!("the first user of volume {name} waits for a node"))
        }
        _ => None,
    });
    detail.map_or(Ok(()), |detail| Err(Error::new(Code::Conflict, detail)))
}

/// Finds or creates the volumes of a new instance of this name, and ties its request to their node. Returns their ids.
pub fn attach<'a>(
    cx: &Context,
    tx: &mut Tx,
    instance: &str,
    wanted: impl Iterator<Item = &'a String>,
    demand: &mut Demand,
) -> Result<BTreeMap<String, String>> {
    let mut ids = BTreeMap::new();
    let mut all = Vec::new();
    let mut created = Vec::new();
    for volume in wanted {
        let name = name(instance, volume);
        let found = find_in(tx, &demand.tenant, &name)?;
        let is_new = found.is_none();
        let mut row = found.unwrap_or_else(|| VolumeRow::new(cx, tx.view(), &demand.tenant, name));
        let was_found = row.awaits_owner();
        if was_found {
            row.adopt();
        }
        if (row.is_shared() && row.users.insert(demand.id.clone())) || is_new || was_found {
            tx.put(&VOLUMES, &row.id, &row)?;
        }
        ids.insert(volume.clone(), row.id.clone());
        if is_new {
            created.push(row.clone());
        }
        all.push(row);
    }

    if let Some(jobs) = cx.optional_service::<dyn VolumeJobs>() {
        for new in &created {
            jobs.check_new(cx, tx, new, &all)?;
        }
    }
    pin(demand, &all);
    for volume in &all {
        require_storage(demand, volume.storage());
    }
    Ok(ids)
}

/// Gives a pool to those of a new instance's volumes that have no directory yet, and narrows its request to match.
pub fn choose_storage<'a>(
    tx: &mut Tx,
    ids: impl Iterator<Item = &'a String>,
    storage: Storage,
    demand: &mut Demand,
) -> Result<()> {
    if storage == Storage::Plain {
        return Ok(());
    }
    let mut all = Vec::new();
    for id in ids {
        all.extend(tx.get(&VOLUMES, id)?);
    }
    // Another kind of volume may tie the instance to a node that does not suit. They are converted together later.
    if all.iter().any(|volume| volume.node.is_some() && !volume.is_kept_as(storage)) {
        return Ok(());
    }

    for mut volume in all.into_iter().filter(|volume| volume.node.is_none()) {
        volume.set_storage(storage);
        tx.put(&VOLUMES, &volume.id, &volume)?;
        require_storage(demand, storage);
    }
    Ok(())
}

/// Narrows a request to the nodes that can keep a volume this way.
pub fn require_storage(demand: &mut Demand, storage: Storage) {
    let Some(name) = storage.capability().map(Capability::name) else { return };
    if demand.driver.split('+').all(|needed| needed != name) {
        demand.driver = format!("{}+{name}", demand.driver);
    }
}

/// Tells the agent which of a task's volumes have pools. Whichever task of the instance starts first creates them.
pub fn mark_pools(view: &View, instance: &mut InstanceSpec, task: &mut Task) -> Result<()> {
    for mount in &task.mounts {
        let volume = VOLUMES.get(view, &mount.volume)?;
        let Some(pool) = volume.and_then(|volume| volume.value.pool()) else { continue };

        instance.driver = Level::Settings.name(wire::driver(&instance.driver));
        let own = task.settings.mounts.entry(mount.path.clone()).or_default();
        own.pool = Some(pool);
        for companion in &mut task.companions {
            for (path, source) in &companion.volumes {
                if *source == mount.path {
                    let theirs = companion.options.settings.mounts.entry(path.clone()).or_default();
                    theirs.pool = Some(pool);
                    theirs.size_bytes_min = own.size_bytes_min;
                }
            }
        }
    }
    Ok(())
}

/// Records that an instance holds its volumes, or no longer does. An owner whose instances have unique names needs no claim.
pub fn claim(tx: &mut Tx, instance: &Instance, holds: bool) -> Result<()> {
    for id in instance.volumes.values() {
        let Some(volume) = tx.get(&VOLUMES, id)?.filter(|volume| !volume.is_shared()) else {
            continue;
        };
        let claimed_by = holds.then(|| instance.id.clone());
        tx.put(&VOLUMES, id, &VolumeRow { claimed_by, ..volume })?;
    }
    if holds { Ok(()) } else { leave_shared(tx, instance) }
}

/// Takes an instance off the users of its shared volumes.
pub(crate) fn leave_shared(tx: &mut Tx, instance: &Instance) -> Result<()> {
    for (_, id) in instance.volumes.iter().filter(|(name, _)| shared_scope(name).is_some()) {
        let Some(mut volume) = tx.get(&VOLUMES, id)? else { continue };
        if volume.users.remove(&instance.id) {
            volume.maybe_used |= !volume.used && may_have_run(instance);
            tx.put(&VOLUMES, id, &volume)?;
        }
    }
    Ok(())
}

/// Whether an instance may have run. It has not if it has no node, or if its connected agent says why it cannot start.
fn may_have_run(instance: &Instance) -> bool {
    instance.place.is_some() && (!instance.has_current_report() || instance.seen.code.is_empty())
}

/// Records the node of an instance's volumes when it is placed, and their use when it has run. Returns whether they changed.
pub(crate) fn record_use(tx: &mut Tx, before: &Instance, after: &Instance) -> Result<bool> {
    let is_news = before.place.is_none() || after.seen.has_run();
    let Some(place) = after.place.as_ref().filter(|_| is_news) else { return Ok(false) };
    let mut is_changed = false;
    for stored in of(tx.view(), after)? {
        // `VOL-13` Its machine may have joined again as another node since this instance got the volume.
        let was_held = before.place.as_ref().is_some_and(|old| old.node == place.node)
            && before.volumes.values().any(|id| *id == stored.id);
        let keeps_node = stored.node.as_ref().is_some_and(|node| was_held || *node == place.node);
        let is_known = keeps_node && (stored.used || !after.seen.has_run());
        if is_known || stored.upkeep.displaced.contains(&after.id) {
            continue;
        }
        let Some(mut volume) = tx.get(&VOLUMES, &stored.id)? else { continue };
        // A removed node of the same name may have written data without ever reporting it.
        volume.used |= after.seen.has_run() || volume.node.is_some();
        if !keeps_node {
            (volume.node, volume.node_name) = (Some(place.node.clone()), place.node_name.clone());
        }
        tx.put(&VOLUMES, &stored.id, &volume)?;
        if volume.used && !stored.used && volume.upkeep.next_backup_ms.is_some() {
            tx.enqueue_after(UPKEEP_KIND, &volume.id, FIRST_BACKUP_AFTER_MS)?;
        }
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
    // A pool that refuses the request gives one reason for all its nodes.
    let own = own.or(misfits.first().filter(|only| misfits.len() == 1 && only.node == "*"));
    let why = match (placed.iter().find(|volume| volume.node_name != last.node_name), own) {
        (Some(other), _) => format!("volume {} is on {}", other.name, other.node_name),
        (_, Some(own)) if own.kind() == palisade_contract::released_text::MisfitKind::Placement => {
            "placement rules it out".to_owned()
        }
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
