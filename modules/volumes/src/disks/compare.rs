//! Corrects the record of one volume by what its directory says.

use palisade_contract::{Context, Result, node::Node};
use palisade_instances::{
    disks::{DISKS, Disk, DiskRow, UNREPORTED},
    pairs::{self, Restored},
    upkeep::{Storage, UPKEEP_KIND},
    volumes::{self, Basis, Directory, Standing, VOLUMES, VolumeRow},
};
use palisade_inventory::NodeQuestions;
use palisade_node_config::volume_names::{Role, is_of_file};
use palisade_state::{Tx, planted};
use palisade_workloads::volume_users::{Users, announce_file, discard_volume, wake_deletion};
use serde_json::json;

use super::{conflict, older};
use crate::{claims, snapshots::aside};

/// Whether a directory says that instances get another copy of its data.
pub(super) fn has_successor(disk: &Disk) -> bool {
    disk.is_replaced() || disk.is_standby()
}

/// A node has a volume. `is_first` is true of its first list since a restore, when the disk is newer than the records.
pub(super) fn present(
    cx: &Context,
    tx: &mut Tx,
    (node, is_first): (&Node, bool),
    before: Option<&Disk>,
    row: &DiskRow,
) -> Result<()> {
    let Some(recorded) = tx.get(&VOLUMES, &row.id)? else {
        return found(cx, tx, (node, is_first), row);
    };
    if recorded.disk_key() != row.key() {
        return Ok(());
    }
    let is_first_use =
        before.is_none_or(|disk| disk.generations.is_empty()) && !row.disk.generations.is_empty();
    if is_first_use && recorded.storage().failover().is_some() {
        tx.enqueue(UPKEEP_KIND, &recorded.id)?;
    }

    let mut volume = recorded.clone();
    volume.report_present();
    if is_first || recorded.basis() == Basis::Backup {
        catch_up(tx, &mut volume, before, &row.disk)?;
    }
    if volume == recorded {
        return Ok(());
    }
    claims::save(tx, std::slice::from_ref(&volume))?;
    conflict::settle(cx, tx, &volume)
}

/// Gives a volume the node that reports it, if its record names none that can have its data. Otherwise the node has a
/// clone of the directory.
pub(super) fn relocate(cx: &Context, tx: &mut Tx, node: &Node, row: &DiskRow) -> Result<()> {
    let Some(mut volume) =
        tx.get(&VOLUMES, &row.id)?.filter(|volume| volume.disk_key() != row.key())
    else {
        return Ok(());
    };
    let home = volume.node.as_ref().map(|id| cx.ports.nodes.get()?.find_in(tx, id.as_str()));
    let is_removed = home.transpose()?.flatten().is_none_or(|home| !home.may_hold_data());
    let is_own = node.tenant.is_empty() || node.tenant == volume.tenant;
    if !is_own || !(is_removed || conflict::is_unused(tx, &volume)? || is_misplaced(tx, &volume)?) {
        return Ok(());
    }
    tx.delete(&DISKS, &volume.disk_key())?;
    if volume.node_name != node.name {
        Users::of(tx, std::slice::from_ref(&volume))?.displace(tx, &mut volume)?;
    }
    volume.node = Some(node.id.clone());
    volume.node_name = node.name.clone();
    volume.used |= !row.disk.generations.is_empty();
    claims::save(tx, std::slice::from_ref(&volume))?;
    conflict::settle(cx, tx, &volume)
}

/// Whether a restored record names a node that has never reported its directory, and that is not about to. Such a record
/// can count as used, because a removed node of that name might have written to it.
fn is_misplaced(tx: &mut Tx, volume: &VolumeRow) -> Result<bool> {
    let Some(home) = volume.node.as_ref().filter(|_| volume.basis() == Basis::Backup) else {
        return Ok(false);
    };
    Ok(tx.get(&UNREPORTED, &home.key())?.is_none() && tx.get(&DISKS, &volume.disk_key())?.is_none())
}

/// Learns what happened to a volume after the backup from which the cluster was restored.
fn catch_up(tx: &mut Tx, volume: &mut VolumeRow, before: Option<&Disk>, disk: &Disk) -> Result<()> {
    // Rounds change a standby, so only its label can show that it has taken over. If a user has chosen the other copy
    // meanwhile, its writes are kept as unsent.
    if volume.is_standby() {
        let pair = pairs::of_in(tx, volume)?;
        if pair.is_some_and(|pair| !disk.is_current() || pair.restored != Some(Restored::Awaited)) {
            return Ok(());
        }
    }

    let is_written = disk.generation() != before.map_or("", Disk::generation);
    let is_promoted = disk.is_current() && !before.is_some_and(Disk::is_current);
    volume.used |= is_written;
    if volume.deletion.is_none() && !volume.is_aside() {
        // The records already knew this standby when they promoted it, and its label has yet to follow.
        let awaits_label = disk.is_standby() && !is_written && before.is_some_and(Disk::is_standby);
        if has_successor(disk) && !awaits_label {
            volume.contest();
        }
    } else if (is_written || is_promoted) && !planted::named("restore-keeps-deleting") {
        volume.revive(disk);
    } else if let Some(deletion) = &mut volume.deletion {
        // The result of an earlier command no longer describes the disk.
        deletion.revision = tx.view().revision();
        wake_deletion(tx, &volume.id)?;
    }
    Ok(())
}

/// Creates the record of a volume that the cluster does not know.
fn found(cx: &Context, tx: &mut Tx, (node, is_first): (&Node, bool), row: &DiskRow) -> Result<()> {
    if planted::named("found-volume-ignored") {
        return Ok(());
    }

    let disk = &row.disk;
    let mut volume = VolumeRow::new(cx, tx.view(), &row.tenant, row.name.clone());
    volume.id = row.id.clone();
    volume.used = true;
    volume.node = Some(node.id.clone());
    volume.node_name = node.name.clone();
    if volume.role() == Role::Offered && volume.is_of_image() {
        volume.record_link();
        return claims::save(tx, &[volume]);
    }

    volume.upkeep.lineage = disk.label.lineage.clone();
    volume.set_storage(Storage::of_disk(disk));

    // The first node on which a file is written has its volume. What another has written becomes a found copy.
    let is_new_file = is_of_file(&row.name) && disk.is_current() && !row.is_orphan && !is_first;
    if is_new_file && volumes::find_in(tx, &volume.tenant, &volume.name)?.is_none() {
        tx.enqueue(UPKEEP_KIND, &volume.id)?;
        announce_file(tx, &volume)?;
        return claims::save(tx, &[volume]);
    }

    // A former primary without a common round has no generations, but is not empty.
    if volume.is_unsent() || (disk.has_unsent && disk.generations.is_empty()) {
        return record_unsent(cx, tx, volume);
    }
    volume.record_found();
    // An orphan keeps the name that says whose it was.
    if !row.is_orphan {
        volume.name = volume.name_as(Role::Found);
    }
    if disk.generations.is_empty() {
        tx.put(&VOLUMES, &volume.id, &volume)?;
        return discard_volume(tx, &volume.id);
    }

    let is_contested = match volumes::find_in(tx, &volume.tenant, volume.plain_name())? {
        // No tenant is known to want it.
        _ if row.is_orphan || disk.label.tenant.is_none() => false,
        // It keeps the name from going to an empty volume while the copy that replaced it is away.
        None if has_successor(disk) => {
            volume.name = volume.name_as(Role::Live);
            true
        }
        None => disk.is_current(),
        Some(current) => disk.is_current() && (is_first || challenges(tx, disk, &current)?),
    };
    if is_contested {
        volume.contest();
    }

    let data = json!({ "volume": volume.id, "name": volume.plain_name(), "node": node.id, "app": disk.app });
    tx.publish("volume.found", &volume.tenant, format!("volume/{}", volume.id), &data);
    tx.enqueue(UPKEEP_KIND, &volume.id)?;
    claims::save(tx, std::slice::from_ref(&volume))?;
    conflict::settle(cx, tx, &volume)
}

/// `PAIR-3`: a directory has the writes that a former primary never sent.
fn record_unsent(cx: &Context, tx: &mut Tx, mut volume: VolumeRow) -> Result<()> {
    volume.record_unsent(tx.view());
    aside::keep_unsent(cx, tx, &volume)?;
    let data = json!({ "volume": volume.id, "name": volume.name, "node": volume.node });
    tx.publish("volume.unsent", &volume.tenant, format!("volume/{}", volume.id), &data);
    claims::save(tx, &[volume])
}

/// Whether a directory on a machine that joins may be what the instances of `current` should get. It is not if the user
/// has given it up, and has started again with an empty or a restored volume.
fn challenges(tx: &mut Tx, disk: &Disk, current: &VolumeRow) -> Result<bool> {
    let own = tx.get(&DISKS, &current.disk_key())?.unwrap_or_default().disk;
    let is_in_doubt = current.standing() != Standing::Accepted
        || current.basis() == Basis::Backup
        || matches!(current.directory(), Directory::Missing(_));
    Ok(is_in_doubt
        || own.generations.iter().any(|generation| disk.generations.contains(generation))
        || conflict::is_unused(tx, current)?)
}

/// A directory is in the trash, or gone.
pub(super) fn absent(cx: &Context, tx: &mut Tx, row: &DiskRow) -> Result<()> {
    let found = tx.get(&VOLUMES, &row.id)?.filter(|volume| volume.disk_key() == row.key());
    let Some(mut volume) = found else { return Ok(()) };
    if volume.deletion.is_some() {
        return wake_deletion(tx, &volume.id);
    }
    let is_confirmed = volume.basis() == Basis::Reports;
    if is_confirmed && matches!(volume.directory(), Directory::Missing(_)) {
        return Ok(());
    }

    // A restored record may be of a volume that was rightly deleted since.
    let has_vanished = !row.is_deleted() && is_confirmed && !volume.is_aside();
    let must_return = has_vanished && older::is_binding(&row.disk);
    volume.report_missing(must_return.then_some(&row.disk));
    volume.used |= !row.disk.generations.is_empty();
    claims::save(tx, std::slice::from_ref(&volume))?;
    tx.enqueue(UPKEEP_KIND, &volume.id)?;
    conflict::settle(cx, tx, &volume)
}
