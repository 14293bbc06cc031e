//! Takes in the volumes that agents make of the `VOLUME` paths of images.

use palisade_contract::{Context, Result};
use palisade_instances::volumes::{self, VolumeRow};
use palisade_node_config::{snapshots::AGE_MAX, volume_names::Role};
use palisade_state::Tx;
use palisade_workloads::volume_users::Offer;

use crate::claims;

/// Gives an offered volume to its instance, if that can take it now.
pub(crate) fn settle(cx: &Context, tx: &mut Tx, mut volume: VolumeRow) -> Result<()> {
    match Offer::decide(cx, tx, &mut volume)? {
        Offer::Taken => {
            if let Some(mut earlier) = volumes::find_in(tx, &volume.tenant, &volume.name)? {
                // Its node may be lost. The notice says how to get its backup.
                volume.upkeep.has_predecessor = earlier.node != volume.node;
                set_aside(tx, &mut earlier);
                claims::save(tx, &[earlier])?;
            }
        }
        Offer::Void => set_aside(tx, &mut volume),
        _ => {}
    }
    claims::save(tx, &[volume])
}

/// A link expires with its last snapshot. That deletes no data, because the engine's volume stays if it has any.
fn set_aside(tx: &Tx, volume: &mut VolumeRow) {
    let clock = tx.view().clock();
    volume.set_role(Role::Replaced);
    volume.upkeep.end_conflict();
    volume.upkeep.replaced_ms = Some(clock.wall_ms);

    if volume.upkeep.is_linked {
        let keep_ms = AGE_MAX.as_secs() * 1000;
        volume.upkeep.expires_ms = Some((clock.now_ms + keep_ms, clock.wall_ms + keep_ms));
    }
}
