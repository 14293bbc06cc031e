//! Finds and deletes the volumes of an app.

use std::collections::BTreeSet;

use palisade_contract::{Context, Result};
use palisade_instances::volumes::{VOLUMES, shared_scope};
use palisade_state::{Tx, View};

use crate::volumes::{
    delete,
    status::{self, VolumeStatus},
};

/// The name that a volume is named after: its app's if it is shared, and otherwise its workload's or its pipeline's.
#[must_use]
pub fn volume_owner(volume: &str) -> (&str, bool) {
    if let Some(scope) = shared_scope(volume) {
        return (scope, true);
    }
    let (first, rest) = volume.split_once('.').unwrap_or_default();
    match first.rsplit_once('-') {
        Some((workload, _)) if !rest.contains('.') => (workload, false),
        _ => (first, false),
    }
}

/// A tenant's volumes whose names pass a test, by name. Those that are being deleted are left out.
pub fn volumes(
    cx: &Context,
    view: &View,
    tenant: &str,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Vec<VolumeStatus>> {
    let mut found = Vec::new();
    for row in VOLUMES.behind(view, "") {
        let (_, row) = row?;
        let volume = row.value;
        if volume.tenant == tenant && volume.deletion.is_none() && is_wanted(&volume.name) {
            found.push(status::record(cx, view, volume, row.stamp.modified_rev)?);
        }
    }
    found.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(found)
}

/// Adds to each copy the snapshots that it holds.
pub fn with_snapshots(
    cx: &Context,
    view: &View,
    volumes: Vec<VolumeStatus>,
) -> Result<Vec<VolumeStatus>> {
    let mut held = status::HeldSnapshots::default();
    volumes.into_iter().map(|volume| held.add_to(cx, view, volume)).collect()
}

/// The names of a tenant's shared volumes, without those that are being deleted.
pub fn shared_volume_names(view: &View, tenant: &str) -> Result<BTreeSet<String>> {
    let rows = VOLUMES.all(view)?.into_iter().map(|(_, row)| row.value);
    let own = rows.filter(|volume| {
        volume.tenant == tenant && volume.deletion.is_none() && volume.is_shared()
    });
    Ok(own.map(|volume| volume.name).collect())
}

/// Starts the deletion of a volume. Its data goes when no instance holds it any more.
pub fn delete_volume(tx: &mut Tx, id: &str) -> Result<()> {
    delete::by_id(tx, id, Default::default())
}
