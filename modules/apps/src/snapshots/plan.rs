//! Chooses the snapshot that an app goes back to, and says what that changes.

use palisade_contract::{Code, Context, Error, MethodContext, Resource, Result, abridged};
use palisade_state::{Tx, View};
use palisade_volumes::snapshots::{
    BackupChoice, NewestBackups, REPLACE, Replacement, Replacing, live_volumes,
};
use palisade_workloads::shared;
use serde_json::json;

use super::{Snapshot, restore::Restore};
use crate::{
    project::{secrets_in, vault},
    records::{AppRow, Cause, DeployRow, State},
};

/// How many snapshots an error lists.
const LISTED_MAX: usize = 5;

/// The snapshot with an id.
pub fn find(view: &View, app: &AppRow, id: &str) -> Result<Snapshot> {
    match Snapshot::usable(view, app)?.into_iter().find(|snapshot| snapshot.id == id) {
        Some(snapshot) => Ok(snapshot),
        None => Err(lacking(view, app, &abridged(id))?),
    }
}

/// The error for a snapshot that an app does not have. It lists the newest of the others.
pub fn lacking(view: &View, app: &AppRow, which: &str) -> Result<Error> {
    let all = Snapshot::usable(view, app)?;
    let listed = all
        .iter()
        .take(LISTED_MAX)
        .map(|other| format!("{} ({}, deploy {})", other.id, other.time(), other.deploy));
    let (listed, argument) = (Vec::from_iter(listed).join(", "), app.argument());
    let hint = if listed.is_empty() {
        format!(
            "it has none; `palisade app restore {argument}` brings back the data of its newest backup, if it has one"
        )
    } else {
        format!("`palisade app restore {argument} --to ID` returns to another: {listed}")
    };
    Ok(Error::new(Code::NotFound, format!("app {} has no snapshot {which}", app.name)).hint(hint))
}

/// Whether a deploy may have changed the app's data, or what runs with it.
fn has_had_effect(cx: &Context, view: &View, deploy: &DeployRow) -> Result<bool> {
    Ok(deploy.has_restored()
        || !deploy.steps.is_empty()
        || deploy.journal.as_ref().is_some_and(|journal| !journal.workloads.is_empty())
        || (deploy.cause != Cause::Down && deploy.progress(cx, view)?.state == State::Done))
}

/// The snapshot from when an app left a deploy. A later one could have what a failed migration has left behind.
pub fn taken_on_leaving(
    cx: &Context,
    view: &View,
    app: &AppRow,
    version: u64,
) -> Result<Option<Snapshot>> {
    let deploys = app.deploys(view)?;
    let mut snapshots = Snapshot::usable(view, app)?.into_iter();
    for number in version + 1..=app.version {
        // One that has left the history may have had an effect too.
        let deploy = deploys.iter().find(|deploy| deploy.version == number);
        if deploy.map_or(Ok(true), |deploy| has_had_effect(cx, view, deploy))? {
            return Ok(snapshots.find(|snapshot| snapshot.before == Some(number)));
        }
    }
    Ok(None)
}

/// The warning of a rollback without data, if later deploys may have changed that.
pub fn data_stays(cx: &Context, view: &View, app: &AppRow, target: u64) -> Result<Option<String>> {
    let later = app.deploys(view)?.into_iter().filter(|deploy| deploy.version > target);
    let steps =
        std::collections::BTreeSet::from_iter(later.flat_map(|deploy| deploy.steps.into_keys()));
    let snapshot = taken_on_leaving(cx, view, app, target)?;
    let what = match (steps.is_empty(), &snapshot) {
        (true, None) => return Ok(None),
        (true, Some(_)) => format!("any migration since deploy {target}"),
        (false, _) => format!(
            "what {} did since deploy {target}, such as a migration",
            Vec::from_iter(steps).join(", ")
        ),
    };

    let argument = app.argument();
    Ok(Some(match snapshot {
        Some(snapshot) => format!(
            "the data stays as it is, with {what}; `palisade app rollback {argument} --to {target} --with-data` also returns it to {}",
            snapshot.time()
        ),
        None => format!(
            "the data stays as it is, with {what}; no snapshot is from just before that, and `palisade app snapshots {argument}` lists others"
        ),
    }))
}

/// Decides which volumes of an app go back, and refuses what the job would refuse. Returns warnings too.
pub fn volumes(
    cx: &MethodContext,
    view: &View,
    app: &AppRow,
    snapshot: &Snapshot,
    with_shared: bool,
) -> Result<(Restore, Vec<String>)> {
    let mut warnings = Vec::new();
    let mut volumes = Vec::new();
    for part in &snapshot.parts {
        let name = &part.name;
        authorize(cx, view, app, name)?;

        let others = shared::other_users(view, &app.tenant, &app.name, name)?.join(", ");
        if others.is_empty() || with_shared {
            volumes.push(Replacement::new(name.clone(), part.clone()));
        } else {
            warnings.push(format!(
                "volume {name} stays as it is, because it is also used by {others}; --shared-volumes restores it too"
            ));
        }
    }
    if volumes.is_empty() {
        return Err(Error::new(
            Code::InvalidState,
            format!("no data would go back: {}", warnings.join("; ")),
        ));
    }
    rehearse(&cx.context, view, &app.tenant, &volumes)?;

    for volume in app.data_volumes(view)? {
        if let Some(wanted) = volumes.iter().find(|wanted| wanted.name == volume.name)
            && let Some(node) = wanted.part.member_name(&cx.context, view)?
            && node != volume.node_name
        {
            warnings.push(format!("the snapshot of {} is on node {node}, so its instances move back there if they can", volume.name));
        }
        if snapshot.parts.iter().all(|part| part.name != volume.name) {
            warnings.push(format!(
                "volume {} stays as it is, because the snapshot lacks it",
                volume.name
            ));
        }
    }
    Ok((Restore::new(snapshot, volumes), warnings))
}

/// As [`volumes`], with the further warnings of a return to one of the app's own snapshots.
pub fn restore(
    cx: &MethodContext,
    view: &View,
    app: &AppRow,
    snapshot: &Snapshot,
    with_shared: bool,
) -> Result<(Restore, Vec<String>)> {
    let (restore, mut warnings) = volumes(cx, view, app, snapshot, with_shared)?;
    warnings.extend(
        snapshot
            .left_out
            .iter()
            .map(|what| format!("{what} stays as it is, because no snapshot has it")),
    );

    let present = secrets_in(json!(app.last_document(view)?));
    let mut secrets = Vec::from_iter(&secrets_in(json!(snapshot.document)) - &present);
    secrets.retain(|name| !vault::is_value_of(&app.name, name));
    if !secrets.is_empty() {
        warnings.push(format!("the app uses these secrets again: {}", secrets.join(", ")));
    }
    Ok((restore, warnings))
}

fn authorize(cx: &MethodContext, view: &View, app: &AppRow, volume: &str) -> Result<()> {
    let volume = Resource::of_tenant("volume", volume, &app.tenant);
    cx.context.ports.access.get()?.authorize(view, &cx.principal, REPLACE, &volume)?;
    Ok(())
}

/// As [`restore`], for the newest backups of an app's volumes.
pub fn restore_backups(
    cx: &MethodContext,
    view: &View,
    app: &AppRow,
    choice: BackupChoice,
) -> Result<(Restore, Vec<String>)> {
    let backups = NewestBackups::find(view, &app.tenant, choice, |name| app.owns(name))?;
    if backups.names().next().is_none() {
        let detail = format!("no volume of app {} is known to have a backup", app.name);
        return Err(Error::new(Code::NotFound, detail)
            .hint("`palisade volume backups VOLUME --refresh` reads the store"));
    }
    for name in backups.names() {
        authorize(cx, view, app, name)?;
    }
    let mut trial = Tx::new(view.clone());
    Replacing::begin_from_backups(&cx.context, &mut trial, "", &app.tenant, &backups)?;

    let is_left = |name: &str| app.owns(name) && backups.names().all(|other| other != name);
    let mut warnings = Vec::new();
    for volume in live_volumes(view, &app.tenant, is_left)? {
        warnings.push(format!("volume {} has no backup, and stays as it is", volume.name));
    }
    Ok((Restore::of_backups(backups), warnings))
}

/// Refuses volumes that no node can fill. The job waits for one that another job has.
pub fn rehearse(cx: &Context, view: &View, tenant: &str, volumes: &[Replacement]) -> Result<()> {
    match Replacing::begin(cx, &mut Tx::new(view.clone()), "", tenant, volumes) {
        Err(error) if error.code == Code::Conflict => Ok(()),
        other => other.map(drop),
    }
}
