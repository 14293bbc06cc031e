//! The volumes in the nodes' trash. They have no records of their own: the nodes' reports say what there is.

use std::cmp::Reverse;

use palisade_contract::{
    Code, Context, Error, MethodContext, NodeId, Resource, Result, time::rfc3339,
};
use palisade_instances::{
    disks::{BY_ID, DISKS, DiskRow},
    volumes::{BY_NAME, Deletion, VOLUMES, VolumeRow},
};
use palisade_inventory::NodeQuestions;
use palisade_node_config::volume_names::{Role, plain_name};
use palisade_state::{Tx, View};

use super::status::{VolumePhase, VolumeStatus, record};

/// The action that destroys a volume, a snapshot or a backup without the trash. Its area is that of cluster admins.
pub(crate) const PURGE: &str = "compute:cluster:purge-data";

/// `UNDO-12`: each call that skips or empties a trash passes here.
///
/// # Errors
/// `ACCESS_DENIED` unless the caller is a cluster admin.
pub fn authorize_purge(cx: &MethodContext, view: &View) -> Result<()> {
    let access = cx.context.ports.access.get()?;
    match access.authorize(view, &cx.principal, PURGE, &Resource::cluster("volume", "")) {
        Err(denied) if denied.code == Code::AccessDenied => Err(denied
            .hint("only a cluster admin may purge; without --purge, the data goes to the trash")),
        authorized => authorized,
    }
}

/// The record that a directory had, if it is in the trash of a node that was not removed.
fn former(
    cx: &Context,
    view: &View,
    row: &DiskRow,
    tenant: Option<&String>,
) -> Result<Option<VolumeRow>> {
    if !row.is_deleted() || tenant.is_some_and(|tenant| *tenant != row.tenant) {
        return Ok(None);
    }
    let node = cx.ports.nodes.get()?.find(view, &row.node)?;
    Ok(node.filter(NodeQuestions::may_hold_data).map(|node| {
        let mut volume = VolumeRow {
            id: row.id.clone(),
            name: row.name.clone(),
            tenant: row.tenant.clone(),
            node: NodeId::parse(&row.node),
            node_name: node.name,
            used: true,
            created_at_ms: row.created_at_ms,
            ..Default::default()
        };
        volume.upkeep.bytes = row.bytes;
        volume.upkeep.lineage = row.disk.label.lineage.clone();
        // The source of a move labels itself so. If it was deleted before its first report, that is all the row knows.
        if volume.role() == Role::HandedOver {
            volume.name = volume.name_as(Role::Replaced);
        }
        volume
    }))
}

/// The deleted volumes with this id or name, the last deleted first.
pub(crate) fn named(
    cx: &Context,
    view: &View,
    id_or_name: &str,
    tenant: Option<&String>,
) -> Result<Vec<VolumeRow>> {
    let mut rows = DISKS.by_index(view, BY_NAME, plain_name(id_or_name))?;
    rows.extend(DISKS.by_index(view, BY_ID, id_or_name)?);
    rows.sort_by_key(|(_, row)| Reverse(row.value.disk.trash_ms));

    let mut found = Vec::new();
    for (_, row) in &rows {
        if let Some(volume) = former(cx, view, &row.value, tenant)?
            && (volume.name == id_or_name || volume.id == id_or_name)
        {
            found.push(volume);
        }
    }
    Ok(found)
}

/// The deleted standbys that have the data of a deleted volume.
pub(super) fn standbys_of(cx: &Context, view: &View, volume: &VolumeRow) -> Result<Vec<VolumeRow>> {
    let mut copies = Vec::new();
    // The index has plain names, so a copy finds none.
    for (_, row) in DISKS.by_index(view, BY_NAME, &volume.name)? {
        copies.extend(former(cx, view, &row.value, Some(&volume.tenant))?);
    }
    copies.retain(|copy| copy.is_standby() && copy.upkeep.lineage == volume.upkeep.lineage);
    Ok(copies)
}

/// The one deleted volume with this id or name.
///
/// # Errors
/// `NOT_FOUND`; `CONFLICT` if several have the name.
pub fn find_deleted(
    cx: &Context,
    view: &View,
    id_or_name: &str,
    tenant: Option<&String>,
) -> Result<VolumeRow> {
    match named(cx, view, id_or_name, tenant)? {
        found if found.is_empty() => Err(Error::not_found("deleted volume", id_or_name)
            .hint("`palisade volume ls --deleted` lists the trash, and `palisade volume backups NAME` the backups")),
        found if found.len() > 1 => Err(ambiguous(id_or_name)),
        mut found => Ok(found.remove(0)),
    }
}

/// Starts to purge the volume with this id, if it is in the trash.
///
/// # Errors
/// A record cannot be read.
pub fn purge_deleted(cx: &Context, tx: &mut Tx, id: &String) -> Result<()> {
    if tx.get(&VOLUMES, id)?.is_some() {
        return Ok(());
    }
    let Some(mut volume) = named(cx, tx.view(), id, None)?.pop() else { return Ok(()) };
    let mut how = Deletion::default();
    (how.is_automatic, how.purges) = (true, true);
    super::delete::begin(tx, &mut volume, how)
}

pub(super) fn ambiguous(name: &str) -> Error {
    Error::new(Code::Conflict, format!("more than one volume has had the name {name}")).hint(
        "use the id, which `palisade volume ls --deleted` or `palisade volume ls -o wide` shows",
    )
}

/// The deleted volumes whose ids come after `after`, in order.
pub(super) fn list(
    cx: &Context,
    view: &View,
    tenant: Option<&String>,
    after: &str,
) -> Result<Vec<VolumeStatus>> {
    let mut all = Vec::new();
    for (_, row) in DISKS.all(view)?.into_iter().filter(|(_, row)| *row.value.id > *after) {
        let Some(volume) = former(cx, view, &row.value, tenant)? else { continue };
        let (at_ms, until_ms) = row.value.disk.trash_ms.unwrap_or_default();
        let [at, until] = [at_ms, until_ms].map(|ms| rfc3339(ms / 1000 * 1000).replace(".000", ""));
        all.push(VolumeStatus {
            phase: VolumePhase::Deleted.into(),
            message: format!("{}, deleted {at}, kept until {until}", volume.id),
            deleted_at: Some(rfc3339(at_ms)),
            expires_at: Some(rfc3339(until_ms)),
            ..record(cx, view, volume, row.stamp.modified_rev)?
        });
    }
    all.sort_by(|a, b| a.id.cmp(&b.id));
    Ok(all)
}
