//! Keeps the snapshots that a user or a rule has deleted, for long enough that an admin can undo that.
//!
//! # Invariants
//! - `UNDO-12` Only a cluster admin destroys a snapshot or a backup before it has been in the trash for 48 hours.

use std::collections::BTreeMap;

use palisade_contract::{Code, Context, Error, NodeId, Result};
use palisade_instances::{
    disks::DISKS,
    volumes::{Expiry, VOLUMES},
};
use palisade_jobs::JobRecord;
use palisade_state::{Table, Tx, View, planted};
use palisade_volumes::snapshots::{Deleting, Part, TRASH_MS};
use serde::{Deserialize, Serialize};

use super::{SNAPSHOTS, Snapshot, key};
use crate::{deploy, project::vault, records::AppRow};

/// By the keys of [`SNAPSHOTS`]. An entry can outlast its app.
pub(crate) const TRASH: Table<String, Trashed> = Table::new("app_snapshot_trash", &[]);

/// Each snapshot has a row with a whole deploy. Nothing may push one out of the trash, so new ones are refused instead.
const COUNT_MAX: usize = 500;
/// How often the nodes with data that was set aside are checked for space.
const SPACE_POLL_MS: u64 = 60_000;
/// How long a deletion waits if a job needs the snapshot or its volumes.
const RETRY_MS: u64 = 10 * 60_000;

/// What goes when a snapshot leaves the trash. Each includes the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Extent {
    /// Its files on the nodes.
    Nodes,
    /// Its row too, because its app was removed.
    Row,
    /// Its backups too.
    Backups,
}

/// A snapshot in the trash.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Trashed {
    until: Expiry,
    extent: Extent,
    /// The nodes on which it is a volume that was set aside. An agent never deletes one of those by itself.
    #[serde(default)]
    aside_on: Vec<NodeId>,
}

impl Trashed {
    fn is_due(&self, cx: &Context, view: &View) -> Result<bool> {
        for node in &self.aside_on {
            if cx.ports.nodes.get()?.file_systems(view, node)?.iter().any(|disk| disk.low) {
                return Ok(true);
            }
        }
        Ok(self.until.has_passed(view))
    }
}

/// Whether a deletion must wait in the trash. It need not if it loses nothing.
pub(crate) fn is_needed(
    view: &View,
    app: &AppRow,
    snapshot: &Snapshot,
    extent: Extent,
) -> Result<bool> {
    if app.trial().is_some() || planted::named("trash-skipped") {
        return Ok(false);
    }
    let mut is_needed =
        extent != Extent::Nodes || TRASH.get(view, &key(app, &snapshot.id))?.is_some();
    for part in &snapshot.parts {
        is_needed |= !part.is_kept_in_store(view, &app.tenant)?;
    }
    Ok(is_needed)
}

/// Fails while an app's trash is full.
pub(crate) fn require_room(view: &View, app: &AppRow) -> Result<()> {
    if TRASH.with_prefix(view, key(app, "").as_bytes())?.len() < COUNT_MAX {
        return Ok(());
    }
    let detail = format!("app {} has {COUNT_MAX} snapshots in the trash", app.name);
    Err(Error::new(Code::InvalidState, detail).hint(
        "wait until some expire, or ask a cluster admin to run `palisade app rm-snapshot ID --purge`",
    ))
}

/// Moves a snapshot to the trash, or restarts its time there.
pub(crate) fn put(tx: &mut Tx, app: &AppRow, snapshot: &Snapshot, extent: Extent) -> Result<()> {
    let trashed = Trashed {
        until: Expiry::after(tx.view(), TRASH_MS),
        extent: widened(tx, app, snapshot, extent)?,
        aside_on: snapshot.parts.iter().filter_map(Part::aside_on).cloned().collect(),
    };
    tx.put(&TRASH, &key(app, &snapshot.id), &trashed)?;
    deploy::wake(tx, app)
}

/// A second deletion takes nothing back that the first has asked for.
fn widened(tx: &mut Tx, app: &AppRow, snapshot: &Snapshot, extent: Extent) -> Result<Extent> {
    let earlier = tx.get(&TRASH, &key(app, &snapshot.id))?;
    Ok(earlier.map_or(extent, |earlier| earlier.extent.max(extent)))
}

/// Takes the snapshots of an app that is being removed. Their files follow their volumes into the nodes' trash.
pub(crate) fn put_all(tx: &mut Tx, app: &AppRow) -> Result<()> {
    for snapshot in Snapshot::all(tx, app)? {
        // A copy's snapshots would keep the variables of its source.
        if !app.is_disposable() && is_needed(tx.view(), app, &snapshot, Extent::Row)? {
            put(tx, app, &snapshot, Extent::Row)?;
        } else {
            snapshot.delete(tx, app)?;
        }
    }
    Ok(())
}

/// Until when a snapshot is in the trash, in wall-clock milliseconds. It also is if it needs a backup that is.
pub(crate) fn until_ms(
    view: &View,
    tenant: &str,
    key: &String,
    snapshot: &Snapshot,
) -> Result<Option<u64>> {
    let mut times = Vec::from_iter(TRASH.get(view, key)?.map(|row| row.value.until.wall_ms));
    for part in &snapshot.parts {
        times.extend(part.trashed_until_ms(view, tenant)?);
    }
    Ok(times.into_iter().min())
}

/// The names of a tenant's volumes that are in their nodes' trash or on their way there. By id, and so the oldest first.
pub(crate) fn volumes(view: &View, tenant: &str) -> Result<BTreeMap<String, String>> {
    let mut found = BTreeMap::new();
    for disk in DISKS.all(view)?.into_iter().map(|(_, row)| row.value) {
        if disk.tenant == tenant && disk.is_deleted() {
            found.insert(disk.id, disk.name);
        }
    }
    for volume in VOLUMES.all(view)?.into_iter().map(|(_, row)| row.value) {
        let is_leaving = volume.deletion.as_ref().is_some_and(|deletion| !deletion.purges);
        if volume.tenant == tenant && volume.used && is_leaving {
            found.insert(volume.id, volume.name);
        }
    }
    Ok(found)
}

/// The command that brings back the volumes of an app with these ids.
pub(crate) fn undelete_command(app: &AppRow, ids: &[&str]) -> String {
    let flag = match app.tenant.as_str() {
        "" => String::new(),
        tenant => format!(" --tenant {tenant}"),
    };
    format!("palisade volume undelete {}{flag}", ids.join(" "))
}

/// Starts the job that destroys a snapshot, whether it is in the trash or not.
pub(crate) fn destroy(
    cx: &Context,
    tx: &mut Tx,
    (app, mut snapshot): (&AppRow, Snapshot),
    extent: Extent,
    deleting: Deleting<'_>,
) -> Result<JobRecord> {
    let extent = widened(tx, app, &snapshot, extent)?;
    let mut has_backups = false;
    for part in &snapshot.parts {
        has_backups |= part.backup(tx.view(), &app.tenant)?.is_some();
    }
    let deleting = Deleting { with_backups: extent == Extent::Backups, ..deleting };
    let job = deleting.start(cx, tx, &mut snapshot.parts)?;

    if !has_backups || extent == Extent::Row {
        snapshot.delete(tx, app)?;
        return Ok(job);
    }
    // Only the row knows which backups belong to it.
    snapshot.save(tx, app)?;
    if extent == Extent::Backups {
        // If the job fails, the deletion is repeated. If not, that only deletes the row.
        put(tx, app, &snapshot, extent)?;
    } else {
        take_out(tx, &key(app, &snapshot.id))?;
    }
    Ok(job)
}

/// Deletes the row of a snapshot, and its entry in the trash if it has one.
pub(crate) fn forget(tx: &mut Tx, key: &String) -> Result<()> {
    take_out(tx, key)?;
    Ok(tx.delete(&SNAPSHOTS, key)?)
}

/// Deletes a snapshot's entry in the trash, if it has one.
fn take_out(tx: &mut Tx, key: &String) -> Result<()> {
    if tx.get(&TRASH, key)?.is_some() {
        tx.delete(&TRASH, key)?;
    }
    Ok(())
}

/// The time until [`empty`] has work for the app with this key, if it has a trash.
pub(crate) fn due_in_ms(view: &View, app: &str) -> Result<Option<u64>> {
    let mut times = Vec::new();
    for (_, row) in TRASH.with_prefix(view, format!("{app}/").as_bytes())? {
        times.push(row.value.until.logical_ms.saturating_sub(view.clock().now_ms));
        times.extend((!row.value.aside_on.is_empty()).then_some(SPACE_POLL_MS));
    }
    Ok(times.into_iter().min())
}

/// Destroys the next snapshot that is due, of the app with this key.
pub(crate) fn empty(cx: &Context, tx: &mut Tx, app: &str) -> Result<()> {
    let (tenant, name) = app.split_once('/').unwrap_or_default();
    for (key, mut trashed) in tx.scan(&TRASH, format!("{app}/").as_bytes())? {
        if !trashed.is_due(cx, tx.view())? {
            continue;
        }
        let app = AppRow::read_or_new(tx, tenant, name)?;
        match tx.attempt(|tx| expire(cx, tx, &app, &key, trashed.extent)) {
            Ok(()) if app.version == 0 => return vault::collect(cx, tx, &app, vault::UNUSED_MS),
            Ok(()) => return Ok(()),
            Err(error) if error.code == Code::Internal => return Err(error),
            Err(error) => {
                tracing::info!(snapshot = key, %error, "postponing a snapshot's deletion")
            }
        }

        if trashed.until.has_passed(tx.view()) {
            trashed.until = Expiry::after(tx.view(), RETRY_MS);
            tx.put(&TRASH, &key, &trashed)?;
        }
    }
    Ok(())
}

fn expire(cx: &Context, tx: &mut Tx, app: &AppRow, key: &String, extent: Extent) -> Result<()> {
    let Some(snapshot) = tx.get(&SNAPSHOTS, key)? else { return take_out(tx, key) };
    snapshot.require_unused(cx, tx.view(), app)?;

    let mut has_data = false;
    for part in &snapshot.parts {
        has_data |= part.node_name(tx.view())?.is_some();
        has_data |= extent != Extent::Row && part.backup(tx.view(), &app.tenant)?.is_some();
    }
    if !has_data {
        return snapshot.delete(tx, app);
    }
    let deleting = Deleting { tenant: &app.tenant, app: &app.name, ..Deleting::default() };
    destroy(cx, tx, (app, snapshot), extent, deleting).map(drop)
}
