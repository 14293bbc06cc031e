//! Chooses the past that an app goes back to: a deploy, a snapshot, or its newest backups.
//!
//! Commands, the console and REST all get their answer here. The volumes module has the rules for single backups, because
//! those also hold for volumes outside apps.
//!
//! # Invariants
//! - `UNDO-8` Repeating a rollback with data brings back nothing that the first one has replaced.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Code, Context, Error, Result, abridged};
use palisade_state::{Tx, View, planted};
use palisade_volumes::snapshots::{BackupChoice, BackupPlan, NewestBackups, PlannedBackup};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Occasion, Snapshot, trash};
use crate::records::{AppRow, Cause, DeployRow, State};

/// How many snapshots an error lists.
const LISTED_MAX: usize = 5;

/// The snapshot with an id, which may be in the trash.
pub(crate) fn find(view: &View, app: &AppRow, id: &str) -> Result<Snapshot> {
    let all = Snapshot::all(&mut Tx::new(view.clone()), app)?;
    let Some(snapshot) = all.into_iter().find(|snapshot| snapshot.id == id) else {
        return Err(lacking(view, app, &abridged(id))?);
    };
    if snapshot.is_whole(view, &app.tenant)? {
        return Ok(snapshot);
    }

    let trashed = trash::volumes(view, &app.tenant)?;
    let holders = snapshot.parts.iter().map(|part| part.volume.as_str());
    let holders = Vec::from_iter(holders.filter(|volume| trashed.contains_key(*volume)));
    if holders.is_empty() {
        return Err(lacking(view, app, id)?);
    }
    let detail = format!("snapshot {id} of app {} is in volumes that were deleted", app.name);
    Err(Error::new(Code::NotFound, detail).hint(format!(
        "they are in the trash; run `{}`, and then try again",
        trash::undelete_command(app, &holders)
    )))
}

/// How to get at the snapshots in the trash.
fn trash_advice(app: &AppRow) -> String {
    let argument = app.argument();
    format!(
        "`palisade app snapshots {argument} --deleted` lists the trash, and `palisade app restore {argument} --to ID` \
         restores from it"
    )
}

/// The error for a snapshot that an app does not have. It lists the newest of the others.
fn lacking(view: &View, app: &AppRow, which: &str) -> Result<Error> {
    let all = Snapshot::usable(view, app)?;
    let listed = all
        .iter()
        .take(LISTED_MAX)
        .map(|other| format!("{} ({}, deploy {})", other.id, other.time(), other.deploy));
    let (listed, argument) = (Vec::from_iter(listed).join(", "), app.argument());
    let hint = if listed.is_empty() && !Snapshot::restorable(view, app)?.is_empty() {
        trash_advice(app)
    } else if listed.is_empty() {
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
pub(crate) fn taken_on_leaving(
    cx: &Context,
    view: &View,
    app: &AppRow,
    version: u64,
) -> Result<Option<Snapshot>> {
    let Some(number) = left_by(cx, view, app, &app.deploys(view)?, version)? else {
        return Ok(None);
    };
    Ok(Snapshot::usable(view, app)?.into_iter().find(|snapshot| snapshot.before == Some(number)))
}

/// For each deploy that has one among `snapshots`, the id of its [`taken_on_leaving`].
pub(crate) fn all_taken_on_leaving(
    cx: &Context,
    view: &View,
    app: &AppRow,
    snapshots: &[Snapshot],
) -> Result<BTreeMap<u64, String>> {
    let deploys = app.deploys(view)?;
    let mut found = BTreeMap::new();
    for deploy in deploys.iter().filter(|deploy| deploy.cause != Cause::Down) {
        let Some(number) = left_by(cx, view, app, &deploys, deploy.version)? else { continue };
        if let Some(snapshot) = snapshots.iter().find(|snapshot| snapshot.before == Some(number)) {
            found.insert(deploy.version, snapshot.id.clone());
        }
    }
    Ok(found)
}

/// The number of the first deploy after `version` that has had an effect.
fn left_by(
    cx: &Context,
    view: &View,
    app: &AppRow,
    deploys: &[DeployRow],
    version: u64,
) -> Result<Option<u64>> {
    for number in version + 1..=app.version {
        // One that has left the history may have had an effect too.
        let deploy = deploys.iter().find(|deploy| deploy.version == number);
        if deploy.map_or(Ok(true), |deploy| has_had_effect(cx, view, deploy))? {
            return Ok(Some(number));
        }
    }
    Ok(None)
}

/// The newest snapshot of the whole app.
pub(crate) fn newest(view: &View, app: &AppRow) -> Result<Snapshot> {
    Snapshot::usable(view, app)?.into_iter().find(|snapshot| !snapshot.is_partial).ok_or_else(
        || {
            Error::new(Code::NotFound, format!("app {} has no snapshot", app.name))
                .hint(format!("`palisade app snapshot {}` takes one", app.argument()))
        },
    )
}

/// The newest deploy that was more than a restore of backups. It is the one that a rollback leaves.
pub(crate) fn last_of_code(view: &View, app: &AppRow) -> Result<DeployRow> {
    match app.deploys(view)?.into_iter().rfind(|deploy| !deploy.restores_backups()) {
        Some(deploy) => Ok(deploy),
        None => app.latest(view),
    }
}

/// The deploy that a rollback returns to: the one with this number, or else the last good one before `newest`.
pub(crate) fn deploy(
    cx: &Context,
    view: &View,
    app: &AppRow,
    version: Option<u64>,
    newest: &DeployRow,
) -> Result<DeployRow> {
    for deploy in app.deploys(view)?.into_iter().rev() {
        let is_wanted = match version {
            Some(version) => deploy.version == version,
            None => {
                deploy.version < newest.version
                    && deploy.progress(cx, view)?.state == State::Done
                    && app.document(view, deploy.version)?.is_some_and(|old| !old.is_empty())
            }
        };
        if is_wanted && deploy.cause != Cause::Down {
            return Ok(deploy);
        }
    }
    Err(no_target(&app.name, version))
}

pub(crate) fn no_target(app: &str, version: Option<u64>) -> Error {
    let error = match version {
        Some(version) => {
            Error::new(Code::NotFound, format!("app {app} has no version {version} to return to"))
        }
        None => {
            Error::new(Code::InvalidState, format!("no earlier deploy of app {app} has succeeded"))
        }
    };
    error.hint(format!("`palisade app show {app}` lists the deploys that are kept"))
}

/// What a rollback with data does.
pub(crate) enum WithData {
    /// It returns to this snapshot.
    Return(Box<Snapshot>),
    /// Nothing, because the app has just returned to a snapshot. The text says so, and how to go forward.
    There(String),
}

/// The snapshot from when an app left the deploy with this number, or else its previous deploy.
pub(crate) fn with_data(
    cx: &Context,
    view: &View,
    app: &AppRow,
    version: Option<u64>,
) -> Result<WithData> {
    let newest = last_to_undo(cx, view, app)?;
    if let Some(restore) = newest.restore.as_ref().filter(|_| newest.cause != Cause::Up)
        && version.is_none()
        && !planted::named("rollback-repeats")
    {
        // `UNDO-8`: the deploy before a restore is the one that the user has just fled from.
        return Ok(match newest.progress(cx, view)?.state {
            State::Done => WithData::There(is_there(view, app, &newest, &restore.snapshot)?),
            _ => WithData::Return(Box::new(find(view, app, &restore.snapshot)?)),
        });
    }

    let previous = deploy(cx, view, app, version, &newest)?;
    let left = match newest.cause {
        // After a rollback without data, the data follows that.
        Cause::Rollback(to) if version.is_none() && !newest.has_restored() => to,
        _ => previous.version,
    };
    match taken_on_leaving(cx, view, app, left)? {
        Some(snapshot) => Ok(WithData::Return(Box::new(snapshot))),
        None => Err(lacking(view, app, &format!("from when it left deploy {left}"))?),
    }
}

/// As [`last_of_code`], but without restores that ended before their switch. Those have changed nothing.
fn last_to_undo(cx: &Context, view: &View, app: &AppRow) -> Result<DeployRow> {
    for deploy in app.deploys(view)?.into_iter().rev() {
        let is_void = deploy.restore.is_some()
            && !deploy.has_restored()
            && deploy.progress(cx, view)?.state != State::Running;
        if !is_void && !deploy.restores_backups() {
            return Ok(deploy);
        }
    }
    app.latest(view)
}

fn is_there(view: &View, app: &AppRow, restore: &DeployRow, snapshot: &str) -> Result<String> {
    let was_replaced = |other: &Snapshot| {
        other.occasion == Occasion::Restore && other.before == Some(restore.version)
    };
    let forward = Snapshot::usable(view, app)?.into_iter().find(was_replaced).map(|replaced| {
        format!("; `{}` goes forward to what that replaced", replaced.restore_command(app))
    });
    Ok(format!(
        "nothing changes, because deploy {} has already returned the app to snapshot {snapshot}{}; \
         `palisade app snapshots {}` lists earlier moments",
        restore.version,
        forward.unwrap_or_default(),
        app.argument()
    ))
}

/// What a restore of an app's newest backups brings back. The app keeps its present deploy.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppRestorePlan")]
pub struct RestorePlan {
    /// The id of the snapshot that all the backups are part of. Absent if there is no record of one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// The backup of each volume.
    #[serde(flatten)]
    pub backups: BackupPlan,
}

/// The backups that a restore takes if the user names no snapshot.
pub(crate) fn backups(
    cx: &Context,
    view: &View,
    app: &AppRow,
    choice: BackupChoice,
) -> Result<(NewestBackups, RestorePlan)> {
    let (chosen, mut plan) =
        NewestBackups::choose(cx, view, &app.tenant, choice, |name| app.owns(name))?;
    let left = left_in_trash(view, app, &plan.volumes)?;
    plan.warnings.extend_harmless(left);

    let has = |snapshot: &Snapshot, one: &PlannedBackup| {
        let mut parts = snapshot.parts.iter();
        parts.any(|part| part.name == one.name && part.backup_id() == Some(one.backup.as_str()))
    };
    let snapshot = Snapshot::usable(view, app)?
        .into_iter()
        .find(|snapshot| plan.volumes.iter().any(|one| has(snapshot, one)));
    if let Some(snapshot) = &snapshot {
        let present = Snapshot::of_app(cx, &mut Tx::new(view.clone()), app, None)?;
        let kept = last_of_code(view, app)?.version.min(present.deploy);
        plan.warnings.extend_harmless(misfit(app, snapshot, &present, kept));
    }
    let whole = snapshot.filter(|snapshot| plan.volumes.iter().all(|one| has(snapshot, one)));
    Ok((chosen, RestorePlan { snapshot: whole.map(|snapshot| snapshot.id), backups: plan }))
}

/// Warns of the volumes that get no backup, although the trash has some. Only an id selects from there.
fn left_in_trash(view: &View, app: &AppRow, planned: &[PlannedBackup]) -> Result<Option<String>> {
    let mut names = BTreeSet::new();
    for part in Snapshot::restorable(view, app)?.into_iter().flat_map(|snapshot| snapshot.parts) {
        if app.owns(&part.name)
            && planned.iter().all(|one| one.name != part.name)
            && part.backup(view, &app.tenant)?.is_some()
            && !part.is_kept_in_store(view, &app.tenant)?
        {
            names.insert(part.name);
        }
    }
    let names = Vec::from_iter(names).join(", ");
    Ok((!names.is_empty())
        .then(|| format!("the backups of {names} are in the trash; {}", trash_advice(app))))
}

/// Warns that a snapshot's data goes to a later deploy. A newer image may expect another schema, and a newer password does
/// not open the old data.
fn misfit(app: &AppRow, snapshot: &Snapshot, present: &Snapshot, kept: u64) -> Option<String> {
    let image = |of: &Snapshot, service: &String| {
        (of.document.image_of(service).map(str::to_owned), of.digests.get(service).cloned())
    };
    let services = present.document.services();
    let changed =
        services.iter().filter(|service| image(snapshot, service) != image(present, service));
    let images = Vec::from_iter(changed.map(String::as_str));
    let variables = snapshot.record.differences(&present.record);

    let mut differences = String::new();
    for (kind, names) in [("the images of", images), ("the variables", variables)] {
        if !names.is_empty() {
            differences += &format!("; {kind} {} have changed since", names.join(", "));
        }
    }
    (snapshot.deploy < kept || !differences.is_empty()).then(|| {
        format!(
            "snapshot {} has the data of deploy {}, which deploy {kept} may be unable to use{differences}; `{}` takes the \
             deploy back too",
            snapshot.id,
            snapshot.deploy,
            snapshot.restore_command(app)
        )
    })
}
