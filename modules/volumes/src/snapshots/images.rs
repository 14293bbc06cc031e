//! Keeps the data at an image's `VOLUME` of the services that a restore removes.

use palisade_contract::{Context, Result};
use palisade_instances::volumes::{OF_IMAGE, VOLUMES};
use palisade_node_config::volume_names::Role;
use palisade_state::Tx;
use palisade_workloads::volume_users::is_left_over;

use super::{Local, Part};
use crate::claims;

/// Sets aside the volumes for the `VOLUME` paths of a workload that has stopped and is about to be removed. Returns them
/// as parts of a snapshot. Fails with `CONFLICT` while another job has one.
///
/// A named volume needs none of this, because it returns with its workload. No later instance would get these.
pub fn set_aside_image_volumes(
    cx: &Context,
    tx: &mut Tx,
    tenant: &str,
    workload: &str,
) -> Result<Vec<Part>> {
    let mut parts = Vec::new();
    for (_, volume) in tx.by_index(&VOLUMES, OF_IMAGE, workload)? {
        let has_data = volume.used && volume.deletion.is_none() && !volume.upkeep.is_missing;
        if volume.tenant != tenant || !has_data || is_left_over(tx.view(), &volume)? {
            continue;
        }

        let mut volume = claims::take(cx, tx, &volume)?;
        volume.set_role(Role::Replaced);
        volume.upkeep.end_conflict();
        volume.upkeep.replaced_ms = Some(tx.view().clock().wall_ms);
        parts.push(Part::new(&volume, Local::Replaced));
        claims::save(tx, &[volume])?;
    }
    Ok(parts)
}
