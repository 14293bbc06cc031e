//! Relates instances to the volumes that have the data at a `VOLUME` of their image.

use std::collections::BTreeSet;

use palisade_contract::Result;
use palisade_instances::volumes::{self, OF_IMAGE, VOLUMES, VolumeRow};
use palisade_plan::volume_names::{image_path, of_image_path, owner, within_instance};
use palisade_state::{Tx, View};

use crate::records::InstanceRow;

/// Those of a workload's instances, also if they are being deleted.
pub(crate) fn of_workload(view: &View, tenant: &str, workload: &str) -> Result<Vec<VolumeRow>> {
    let rows = VOLUMES.by_index(view, OF_IMAGE, workload)?.into_iter().map(|(_, row)| row.value);
    Ok(rows.filter(|volume| volume.tenant == tenant).collect())
}

/// The names of those that an instance has together with the one of this name, which is among them if it exists.
pub(crate) fn kept_with(view: &View, tenant: &str, name: &str) -> Result<BTreeSet<String>> {
    let Some((workload, _)) = image_path(name).and(owner(name)) else { return Ok(BTreeSet::new()) };
    let Some(own) = volumes::find(view, tenant, name)? else { return Ok(BTreeSet::new()) };

    let mut all = of_workload(view, tenant, workload)?;
    all.retain(|other| {
        other.deletion.is_none()
            && other.instance() == own.instance()
            && other.node == own.node
            && other.upkeep.first_holder == own.upkeep.first_holder
    });
    Ok(all.into_iter().map(|volume| volume.name).collect())
}

/// Whether the volumes of these names stand for all `VOLUME` data of an instance.
pub(crate) fn is_all_in(row: &InstanceRow, names: &BTreeSet<String>) -> bool {
    let is_named = |own: &str| names.contains(&volumes::name(&row.name, own));
    let mut of_images = names.iter().filter(|name| image_path(name).is_some());
    let remarks = row.seen.remarks();

    of_images.any(|name| is_named(within_instance(name)))
        && remarks.sidecar_image_paths.is_empty()
        && remarks
            .image_paths
            .into_iter()
            .all(|path| of_image_path(path).is_some_and(|own| is_named(&own)))
}

/// Reserves those that a new instance holds for its successors.
pub(crate) fn note_holder(tx: &mut Tx, row: &InstanceRow) -> Result<()> {
    for (_, id) in row.volumes.iter().filter(|(name, _)| image_path(name).is_some()) {
        if let Some(mut volume) = tx.get(&VOLUMES, id)? {
            volume.upkeep.first_holder = Some(row.first_with_image_data().clone());
            tx.put(&VOLUMES, id, &volume)?;
        }
    }
    Ok(())
}
