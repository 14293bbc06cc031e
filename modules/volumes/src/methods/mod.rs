//! This module's methods of the group `volumes`.

pub(crate) mod inputs;

use palisade_contract::{
    Code, Error, Method, MethodContext, Resource, Result, Verb, access::TUNNEL, time::rfc3339,
    uploads::TransferTarget,
};
use palisade_instances::volumes::{Lifespan, VOLUMES, VolumeRow};
use palisade_jobs::{JobRecord, Jobs};
use palisade_node_config::{volume_names::is_id, volumes::Transfer};
use palisade_state::{Tx, View};
use palisade_workloads::volume_users::{Group, authorize_purge, find, find_deleted};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::inputs::{
    BackUpVolume, ExportVolume, FindVolumeBackups, ImportVolume, ListVolumeBackups, MoveVolume,
    PromoteVolume, RestoreVolume, SendVolume, SwitchVolume, UndeleteVolume,
};
use crate::{
    api, backup,
    chooser::{BackupChoice, NewestBackups, Origin, add_companions},
    claims,
    errand::work_id,
    failover, fill, history, moving, refresh, switch, undelete,
};

// Areas of their own, so that no existing role gains them through `compute:volumes:*`.
const MOVE: &str = "compute:volume-data:move";
/// The action that replaces a volume's data.
pub const REPLACE: &str = "compute:volume-data:replace";
/// The action that reads a volume's data.
pub const EXPORT: &str = "compute:volume-data:export";
pub(crate) const BACKUPS_READ: &str = "compute:volume-backups:read";
/// The action that backs a volume up.
pub const BACKUPS_WRITE: &str = "compute:volume-backups:write";
pub(crate) const ACTIONS: [&str; 5] = [MOVE, REPLACE, EXPORT, BACKUPS_READ, BACKUPS_WRITE];

/// The backups that a volume's store had when it was last used.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VolumeBackups {
    /// The store's name.
    pub store: String,
    /// The store that a restore reads by default. It differs after the backups in another have been listed.
    pub default_store: String,
    /// Up to 100, the newest first.
    pub backups: Vec<VolumeBackup>,
    /// The cluster was restored, and has not read the store since. That may have newer backups.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub outdated: bool,
}

/// A backup of a volume.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VolumeBackup {
    /// Its id, which is also that of its restic snapshot.
    pub id: String,
    /// When it was made.
    pub created_at: String,
    /// The size of its files.
    pub bytes: u64,
    /// `pause`, `stop`, `commands`, `live` or `snapshot`.
    pub consistency: String,
    /// Another cluster made it.
    pub foreign: bool,
    /// Tells apart the volumes that have had this name. Moves and restores keep it, unless they go back to older
    /// data. Empty for a backup that was made before release 0.4.0.
    pub lineage: String,
    /// It lacks the consistency that the workload's spec asks for, as when `before` did not run.
    pub doubtful: bool,
    /// Present if it is in the trash, where it stays at least until then. It can still be restored by its id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trashed_until: Option<String>,
}

pub(crate) fn all() -> Vec<Method> {
    let methods = [
        Method::mutation("volumes", "move", MOVE, move_volume)
            .summary("Starts a job that moves a volume and its instances to another node.")
            .rest(Verb::Post, "/volumes/{volume}/move"),
        Method::mutation("volumes", "promote", REPLACE, promote)
            .summary("Starts a job that gives a volume's standby to its instances.")
            .rest(Verb::Post, "/volumes/{volume}/promote"),
        Method::mutation("volumes", "backup", BACKUPS_WRITE, back_up)
            .summary("Starts a job that backs a volume up.")
            .rest(Verb::Post, "/volumes/{volume}/backups"),
        api::LIST_BACKUPS.query(BACKUPS_READ, backups)
            .summary("Lists the backups of a volume that this cluster knows of."),
        Method::mutation("volumes", "findBackups", BACKUPS_WRITE, find_backups)
            .summary("Starts a job that reads the list of a volume's backups from a store.")
            .rest(Verb::Post, "/volumes/{volume}/backups/refresh"),
        Method::mutation("volumes", "restore", REPLACE, restore)
            .summary("Starts a job that restores a backup into a new volume.")
            .rest(Verb::Post, "/volumes/{volume}/restore"),
        Method::mutation("volumes", "switch", REPLACE, switch_to)
            .summary("Starts a job that gives a copy to the instances of its volume, and keeps that volume as a copy.")
            .rest(Verb::Post, "/volumes/{volume}/switch"),
        Method::mutation("volumes", "undelete", REPLACE, undelete_volume)
            .summary("Starts a job that takes a volume out of its node's trash.")
            .rest(Verb::Post, "/volumes/{volume}/undelete"),
        Method::mutation("volumes", "import", REPLACE, import)
            .summary("Starts a job that fills a new volume with the files that `volumes.send` brings.")
            .rest(Verb::Post, "/volumes/{volume}/import"),
        Method::query("volumes", "send", REPLACE, send)
            .summary("Opens a WebSocket on which a node receives the files of an import.")
            .rest(Verb::Get, "/volumes/{volume}/import")
            .media(TUNNEL)
            .audited(),
        Method::query("volumes", "export", EXPORT, export)
            .summary("Opens a WebSocket on which a node sends the files of a volume.")
            .rest(Verb::Get, "/volumes/{volume}/files")
            .media(TUNNEL)
            .audited(),
    ];
    let on = |input: &Value| {
        let text = |field: &str| input[field].as_str().unwrap_or_default();
        Resource::of_tenant("volume", text("volume"), text("tenant"))
    };
    methods.into_iter().map(|method| method.on(on)).collect()
}

/// A volume, and others of its tenant.
fn named(
    view: &View,
    (first, with): (&str, &[String]),
    tenant: Option<&String>,
) -> Result<Vec<VolumeRow>> {
    let first = find(view, first, tenant)?.value;
    let others = with.iter().map(|name| Ok(find(view, name, Some(&first.tenant))?.value));
    [Ok(first.clone())].into_iter().chain(others).collect()
}

/// Backups and imports go by name, so an id stands for the name of its volume, which may be in the trash.
fn name_of(cx: &MethodContext, view: &View, tenant: &String, given: String) -> Result<String> {
    if !is_id(&given) {
        return Ok(given);
    }
    let volume = match find_deleted(&cx.context, view, &given, Some(tenant)) {
        Err(error) if error.code == Code::NotFound => find(view, &given, Some(tenant))?.value,
        deleted => deleted?,
    };
    Ok(volume.plain_name().to_owned())
}

fn move_volume(cx: &MethodContext, tx: &mut Tx, input: MoveVolume) -> Result<JobRecord> {
    let volume = find(tx.view(), &input.volume, input.tenant.as_ref())?.value;
    if let Some(pair) =
        failover::planned::pair_for_move(&cx.context, tx, &volume, input.to.as_deref())?
    {
        let prepared = failover::planned::prepare(&cx.context, tx, &pair)?;
        return prepared.submit(&cx.context, tx, &cx.principal.name);
    }

    let keep_ms = input.keep_seconds.map_or(moving::KEEP_MS, |seconds| seconds * 1000);
    let prepared = moving::prepare(&cx.context, tx, &volume, input.to.as_deref(), keep_ms)?;
    if cx.dry_run {
        moving::require_space(&cx.context, tx.view(), &volume, &prepared)?;
    }
    prepared.submit(&cx.context, tx, &cx.principal.name)
}

fn promote(cx: &MethodContext, tx: &mut Tx, input: PromoteVolume) -> Result<JobRecord> {
    let volumes = named(tx.view(), (&input.volume, &input.with), input.tenant.as_ref())?;
    failover::by_hand::submit(&cx.context, tx, &volumes, input.force, &cx.principal.name)
}

fn back_up(cx: &MethodContext, tx: &mut Tx, input: BackUpVolume) -> Result<JobRecord> {
    let volumes = named(tx.view(), (&input.volume, &input.with), input.tenant.as_ref())?;
    let choices = (input.store.as_deref(), input.consistency);
    let mut prepared = backup::prepare(&cx.context, tx, &volumes, choices)?;
    if input.purge {
        authorize_purge(cx, tx.view())?;
        prepared = backup::purge_trash(prepared)?;
    }
    backup::record_effects(tx, &prepared)?;
    if input.new_repository {
        for volume in &prepared.volumes {
            history::allow_new(tx, &history::key((&volume.tenant, &volume.name)))?;
        }
    }
    prepared.submit(&cx.context, tx, &cx.principal.name)
}

fn backups(cx: &MethodContext, view: &View, input: ListVolumeBackups) -> Result<VolumeBackups> {
    let tenant = input.tenant.unwrap_or_default();
    let name = &name_of(cx, view, &tenant, input.volume)?;
    let known = history::of(view, (&tenant, name))?.ok_or_else(|| {
        Error::new(Code::NotFound, format!("no backup of volume {name} is known"))
            .hint("make one with `palisade volume backup`, or add --refresh to read the store")
    })?;

    let store = known.last_read().to_owned();
    let backups = known.restorable(&store).cloned().map(|backup| VolumeBackup {
        trashed_until: known.trashed_until_ms(&backup.id).map(rfc3339),
        id: backup.id,
        created_at: rfc3339(backup.at_ms),
        bytes: backup.bytes,
        consistency: backup.consistency,
        foreign: backup.is_foreign,
        lineage: backup.lineage,
        doubtful: backup.is_doubtful,
    });
    let (backups, outdated) = (backups.collect(), known.is_outdated(view));
    Ok(VolumeBackups { store, default_store: known.store, backups, outdated })
}

fn find_backups(cx: &MethodContext, tx: &mut Tx, input: FindVolumeBackups) -> Result<JobRecord> {
    let tenant = input.tenant.unwrap_or_default();
    let name = name_of(cx, tx.view(), &tenant, input.volume)?;
    let mut request =
        refresh::request(&cx.context, tx.view(), (&tenant, &name), input.store, input.keep_newer)?;
    request.created_by = cx.principal.name.clone();
    cx.context.service::<Jobs>()?.submit(&cx.context, tx, request)
}

fn restore(cx: &MethodContext, tx: &mut Tx, input: RestoreVolume) -> Result<JobRecord> {
    let tenant = &input.tenant.unwrap_or_default();
    let backup = input.backup.map(|id| id.to_lowercase());
    let needs_group = !input.only && input.into.is_none();

    let mut from = Vec::new();
    for given in [vec![input.volume], input.with].concat() {
        let name = name_of(cx, tx.view(), tenant, given)?;
        if !from.contains(&name) {
            from.push(name);
        }
    }
    if input.together {
        let choice = BackupChoice::new(input.store, input.node, input.only);
        return restore_together(cx, tx, (tenant, &from), choice);
    }
    if needs_group {
        add_companions(tx.view(), tenant, &mut from, backup.as_deref())?;
    }

    let into = input.into.map(|given| name_of(cx, tx.view(), tenant, given)).transpose()?;
    let names = into.map_or_else(|| from.clone(), |name| vec![name]);
    // With `into`, a switch would leave the instance's other volumes at another moment.
    let needs_group = needs_group
        || (input.switch
            && !input.only
            && Group::of(tx.view(), tenant, names.clone())?.volumes.len() > 1);

    let mut origin = Origin::new(&cx.context, tx.view(), (tenant, &from), input.store, backup)?;
    origin.needs_group = needs_group;
    let request = fill::Request {
        tenant,
        names,
        node: input.node.as_deref(),
        switches: input.switch,
        origin: Some(origin),
    };
    fill::prepare(&cx.context, tx, [request])?.submit(&cx.context, tx, &cx.principal.name)
}

/// Restores an app's volumes as its own restore would, but without a deploy, and so without stopping anything else.
fn restore_together(
    cx: &MethodContext,
    tx: &mut Tx,
    (tenant, names): (&str, &[String]),
    choice: BackupChoice,
) -> Result<JobRecord> {
    let is_named = |name: &str| names.iter().any(|other| other == name);
    let (backups, _) = NewestBackups::choose(&cx.context, tx.view(), tenant, choice, is_named)?;
    if let Some(name) = names.iter().find(|name| backups.names().all(|found| found != *name)) {
        let detail = format!("volume {name} does not exist, or is not known to have a backup");
        return Err(Error::new(Code::NotFound, detail)
            .hint(format!("`palisade volume backups {name} --refresh` reads the store")));
    }

    let prepared = fill::prepare(&cx.context, tx, backups.requests(tenant))?;
    prepared.submit(&cx.context, tx, &cx.principal.name)
}

fn switch_to(cx: &MethodContext, tx: &mut Tx, input: SwitchVolume) -> Result<JobRecord> {
    let copies = named(tx.view(), (&input.volume, &input.with), input.tenant.as_ref())?;
    if !input.only {
        switch::require_whole(tx.view(), &copies)?;
    }
    switch::prepare(&cx.context, tx, &copies)?.submit(&cx.context, tx, &cx.principal.name)
}

fn undelete_volume(cx: &MethodContext, tx: &mut Tx, input: UndeleteVolume) -> Result<JobRecord> {
    // `down --volumes` returns before the node has done its part. Clients retry this error.
    let found = find(tx.view(), &input.volume, input.tenant.as_ref());
    if found.is_ok_and(|row| row.value.deletion.is_some_and(|deletion| !deletion.purges)) {
        let detail = format!("volume {} is still on its way to the trash", input.volume);
        return Err(Error::new(Code::Unavailable, detail)
            .hint("try again once its instances have stopped and its node is connected"));
    }

    let former = find_deleted(&cx.context, tx.view(), &input.volume, input.tenant.as_ref())?;
    undelete::prepare(&cx.context, tx, &former)?.submit(&cx.context, tx, &cx.principal.name)
}

fn import(cx: &MethodContext, tx: &mut Tx, input: ImportVolume) -> Result<JobRecord> {
    let tenant = &input.tenant.unwrap_or_default();
    let names = vec![name_of(cx, tx.view(), tenant, input.volume)?];
    let node = input.node.as_deref();
    let request = fill::Request { tenant, names, node, switches: input.switch, origin: None };
    fill::prepare(&cx.context, tx, [request])?.submit(&cx.context, tx, &cx.principal.name)
}

fn send(cx: &MethodContext, view: &View, input: SendVolume) -> Result<TransferTarget> {
    let job = cx.context.service::<Jobs>()?.get(view, &input.job)?.filter(|job| {
        job.template == fill::IMPORT
            && !job.is_finished()
            && input.tenant.as_ref().is_none_or(|own| *own == job.tenant)
    });
    let unknown = || Error::not_found("import", &input.job);
    let name = name_of(cx, view, &job.ok_or_else(unknown)?.tenant, input.volume.clone())?;

    let is_awaited = |copy: &VolumeRow| {
        copy.lifespan() == Lifespan::Unfinished
            && copy.job() == Some(input.job.as_str())
            && copy.plain_name() == name
    };
    let copy = VOLUMES
        .all(view)?
        .into_iter()
        .map(|(_, row)| row.value)
        .find(is_awaited)
        .ok_or_else(unknown)?;

    let node = claims::home(&cx.context, view, &copy)?;
    let (volume, work) = (copy.id.clone(), work_id(&input.job, 0, 0));
    let is_trusted = copy.tenant.is_empty();
    let transfer = match copy.pool() {
        Some(pool) => Transfer::ReceiveIntoPool { volume, work, is_trusted, pool },
        None => Transfer::Receive { volume, work, is_trusted },
    };
    Ok(TransferTarget::new(node.id, transfer.to_string()))
}

fn export(cx: &MethodContext, view: &View, input: ExportVolume) -> Result<TransferTarget> {
    let volume = find(view, &input.volume, input.tenant.as_ref())?.value;
    if let Some(id) = &input.snapshot {
        return export_snapshot(cx, view, &volume, id, input.path);
    }
    failover::standby::refuse(&volume)?;
    if volume.lifespan() == Lifespan::Unfinished || volume.deletion.is_some() {
        return Err(Error::new(
            Code::InvalidState,
            format!("volume {} is being filled or deleted", volume.name),
        ));
    }

    let node = claims::home(&cx.context, view, &volume)?;
    let transfer =
        Transfer::Export { volume: volume.id, path: input.path, is_of_one_moment: !input.live };
    Ok(TransferTarget::new(node.id, transfer.to_string()))
}

fn export_snapshot(
    cx: &MethodContext,
    view: &View,
    volume: &VolumeRow,
    id: &str,
    path: String,
) -> Result<TransferTarget> {
    let apps = cx.context.service::<dyn crate::snapshots::AppSnapshots>()?;
    let part = apps.part(view, &volume.tenant, &volume.name, id)?.ok_or_else(|| {
        let detail =
            format!("volume {} has no snapshot {}", volume.name, palisade_contract::abridged(id));
        Error::new(Code::NotFound, detail).hint("`palisade app snapshots` lists them")
    })?;

    let stored = part.backup(view, &volume.tenant)?;
    let node = part.reader(&cx.context, view).map_err(|error| match stored {
        Some((_, backup)) => error.hint(format!(
            "`palisade volume restore {} --backup {} --only{}` makes a copy from the store, which `palisade volume cp` can read",
            volume.name,
            backup.id,
            claims::tenant_flag(&volume.tenant)
        )),
        None => error,
    })?;
    let volume = part.volume.clone();
    let transfer = match part.capture() {
        Some(snapshot) => Transfer::ExportSnapshot { volume, snapshot: snapshot.to_owned(), path },
        None => Transfer::Export { volume, path, is_of_one_moment: false },
    };
    Ok(TransferTarget::new(node.id, transfer.to_string()))
}
