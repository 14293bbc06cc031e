//! `apps.snapshots`, `apps.snapshot`, `apps.deleteSnapshot`, `apps.setSnapshots` and `apps.setSnapshotMode`.

use std::collections::BTreeSet;

use palisade_contract::{
    Check, Code, Context, Error, MethodContext, Open, Problems, Resource, Result, abridged,
    effects::{Effect, REMOVES_VOLUMES},
    time::rfc3339,
};
use palisade_jobs::JobRecord;
use palisade_state::{Tx, View};
use palisade_volumes::snapshots::{BACKUPS_WRITE, Deleting};
use palisade_workloads::{spec::SnapshotMode, volume_users::authorize_purge};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    clone::as_it_runs,
    read::{AppSelector, display_name},
    up,
    variables::keep_edits,
};
use crate::{
    deploy,
    records::{APPS, AppRow, scoped},
    responses::Changed,
    snapshots::{
        BeforeDeploy, Occasion, SNAPSHOTS, Snapshot, chooser, jobs, key,
        take::{self, Taking},
        trash::{self, Extent},
    },
};

const MESSAGE_CHARS_MAX: usize = 200;
const REMOVE_VOLUME: &str = "compute:volumes:remove";

/// An app's snapshots, and when it takes them.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AppSnapshots {
    /// Whether a deploy that may change data begins with one.
    pub before_deploy: Open<BeforeDeploy>,
    /// Whether it takes one every hour.
    pub hourly: bool,
    /// Whether it has the setting `snapshots: instant`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub instant: bool,
    /// Whether its backups are known to work.
    pub tests: crate::verify::Tests,
    /// Those that it can return to, the newest first.
    pub snapshots: Vec<AppSnapshot>,
    /// Those that a user or a rule has deleted, the newest first. It can still return to one by its id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trash: Vec<AppSnapshot>,
    /// The deploys that it can roll back to with their data. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rollbacks: Vec<AppRollback>,
}

/// What a rollback with data returns to.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct AppRollback {
    /// The number of a deploy.
    pub deploy: u64,
    /// The id of the snapshot from when the app left that deploy.
    pub snapshot: String,
}

/// One deploy of an app and its volumes, at one moment.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AppSnapshot {
    /// Its id.
    pub id: String,
    /// Its moment.
    pub created_at: String,
    /// Who started its job. Empty for a schedule.
    pub created_by: String,
    /// Why it was taken.
    pub cause: Open<Occasion>,
    /// What its creator has noted.
    pub message: String,
    /// The number of the deploy that ran.
    pub deploy: u64,
    /// The number of the deploy that took it before its first change.
    pub before_deploy: Option<u64>,
    /// The size of its files. Snapshots share those that have not changed.
    pub bytes: u64,
    /// How long the app was paused for it.
    pub pause_ms: u64,
    /// Its volumes.
    pub volumes: Vec<AppSnapshotVolume>,
    /// The app's data that is in no volume, and so not in the snapshot.
    pub left_out: BTreeSet<String>,
    /// The last test of its backup.
    pub test: Option<crate::verify::Test>,
    /// It is no moment of the whole app: it has the volumes that a switch has replaced, or the writes that a fail-over has
    /// left behind. Choose it by its id, never by its time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
    /// In the list of the trash, until when it stays there. A node that lacks space deletes its part sooner.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trashed_until: Option<String>,
}

/// One volume in a snapshot.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AppSnapshotVolume {
    /// Its name.
    pub name: String,
    /// The size of its files.
    pub bytes: u64,
    /// The name of the node that has it.
    pub node: Option<String>,
    /// The name of the copy that holds it there, if that is not the volume which instances get.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy: Option<String>,
    /// The name of the store that has it.
    pub store: Option<String>,
    /// The id of its backup there.
    pub backup: Option<String>,
}

impl AppSnapshot {
    pub(crate) fn of(cx: &Context, view: &View, tenant: &str, snapshot: &Snapshot) -> Result<Self> {
        let mut volumes = Vec::new();
        for part in &snapshot.parts {
            let (store, backup) =
                part.backup(view, tenant)?.map(|(store, backup)| (store, backup.id)).unzip();
            let node = part.member_name(cx, view)?;
            volumes.push(AppSnapshotVolume {
                name: part.name.clone(),
                bytes: part.bytes,
                node,
                copy: part.copy_name(view)?,
                store,
                backup,
            });
        }
        Ok(Self {
            id: snapshot.id.clone(),
            created_at: rfc3339(snapshot.at_ms),
            created_by: display_name(cx, view, &snapshot.created_by, tenant)?,
            cause: snapshot.occasion.into(),
            message: snapshot.message.clone(),
            deploy: snapshot.deploy,
            before_deploy: snapshot.before,
            bytes: volumes.iter().map(|volume| volume.bytes).fold(0, u64::saturating_add),
            pause_ms: snapshot.pause_ms,
            volumes,
            left_out: snapshot.left_out.clone(),
            test: snapshot.test.clone(),
            partial: snapshot.is_partial,
            trashed_until: None,
        })
    }
}

/// Input of `apps.snapshot`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct TakeAppSnapshot {
    /// The app's name.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// A note for the list of snapshots, in one line of at most 200 characters.
    #[serde(default)]
    message: String,
    /// Also send it to the store. It then has the volumes that are backed up with `consistency: pause`.
    #[serde(default)]
    backup: bool,
}

impl Check for TakeAppSnapshot {
    fn check(&self, at: &str, problems: &mut Problems) {
        if self.message.chars().count() > MESSAGE_CHARS_MAX
            || self.message.contains(char::is_control)
        {
            problems.add(
                format!("{at}/message"),
                format!("must be one line of at most {MESSAGE_CHARS_MAX} characters"),
            );
        }
    }
}

/// Input of `apps.setSnapshots`. An omitted field is unchanged.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SetAppSnapshots {
    /// The app's name.
    pub app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    pub tenant: String,
    /// Whether a deploy that may change data begins with a snapshot.
    #[serde(default)]
    pub before_deploy: Option<BeforeDeploy>,
    /// Whether to take one every hour.
    #[serde(default)]
    pub hourly: Option<bool>,
}

impl Check for SetAppSnapshots {}

/// Input of `apps.setSnapshotMode`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SetAppSnapshotMode {
    /// The app's name.
    pub app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    pub tenant: String,
    /// How its volumes are kept. A later deploy changes that only if it has `snapshots`.
    pub mode: SnapshotMode,
}

impl Check for SetAppSnapshotMode {}

/// Input of `apps.deleteSnapshot`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct DeleteAppSnapshot {
    /// The app's name.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// The snapshot's id.
    snapshot: String,
    /// Also delete its backups from their stores. Otherwise it stays listed while those have all its volumes.
    #[serde(default)]
    backups: bool,
    /// Destroy it at once, also if it is in the trash already. It needs `compute:cluster:purge-data`.
    #[serde(default)]
    purge: bool,
}

impl Check for DeleteAppSnapshot {}

/// The snapshots that an app can return to now, the newest first.
pub(crate) fn listed_snapshots(cx: &Context, view: &View, app: &AppRow) -> Result<Vec<Snapshot>> {
    let mut listed = Vec::new();
    for snapshot in Snapshot::usable(view, app)? {
        // The only node with a part may have been removed.
        let mut is_reachable = true;
        for part in &snapshot.parts {
            is_reachable &=
                part.member_name(cx, view)?.is_some() || part.backup(view, &app.tenant)?.is_some();
        }
        if is_reachable {
            listed.push(snapshot);
        }
    }
    Ok(listed)
}

fn describe(cx: &Context, view: &View, app: &AppRow) -> Result<AppSnapshots> {
    let listed = listed_snapshots(cx, view, app)?;
    let mut snapshots = Vec::new();
    for snapshot in &listed {
        snapshots.push(AppSnapshot::of(cx, view, &app.tenant, snapshot)?);
    }
    let rollbacks = chooser::all_taken_on_leaving(cx, view, app, &listed)?.into_iter();

    let mut trash = Vec::new();
    for snapshot in Snapshot::restorable(view, app)? {
        if let Some(until_ms) = snapshot.trashed_until_ms(view, app)? {
            let described = AppSnapshot::of(cx, view, &app.tenant, &snapshot)?;
            trash.push(AppSnapshot { trashed_until: Some(rfc3339(until_ms)), ..described });
        }
    }

    Ok(AppSnapshots {
        trash,
        rollbacks: rollbacks.map(|(deploy, snapshot)| AppRollback { deploy, snapshot }).collect(),
        before_deploy: app.snapshots.before_deploy.into(),
        tests: app.verification.tests.clone(),
        hourly: app.snapshots.next_hourly_ms.is_some(),
        instant: app.has_instant_snapshots(),
        snapshots,
    })
}

pub(crate) fn list(cx: &MethodContext, view: &View, input: AppSelector) -> Result<AppSnapshots> {
    let app = super::found(APPS.get(view, &scoped(&input.tenant, &input.app))?, &input.app)?.value;
    describe(&cx.context, view, &app)
}

pub(crate) fn take(cx: &MethodContext, tx: &mut Tx, input: TakeAppSnapshot) -> Result<JobRecord> {
    let app =
        super::found(tx.get_versioned(&APPS, &scoped(&input.tenant, &input.app))?, &input.app)?
            .value;

    let mut taking = Taking::default();
    if input.backup {
        let volumes = Resource::of_tenant("volume", "", &app.tenant);
        cx.context.ports.access.get()?.authorize(
            tx.view(),
            &cx.principal,
            BACKUPS_WRITE,
            &volumes,
        )?;
        taking = jobs::backup(tx, &app, None)?;
    } else {
        take::plan(&cx.context, tx.view(), &app, &taking)?;
    }
    taking.message = input.message;
    jobs::submit(&cx.context, tx, &app, &taking, &cx.principal.name)
}

pub(crate) fn delete(
    cx: &MethodContext,
    tx: &mut Tx,
    input: DeleteAppSnapshot,
) -> Result<JobRecord> {
    let app =
        super::found(tx.get_versioned(&APPS, &scoped(&input.tenant, &input.app))?, &input.app)?
            .value;
    crate::lock::require_unlocked(&app)?;
    if input.purge {
        authorize_purge(cx, tx.view())?;
    }

    // It also finds one that is no longer whole, so that a deletion which has failed half way can be repeated.
    let Some(snapshot) = tx.get(&SNAPSHOTS, &key(&app, &input.snapshot))? else {
        let detail = format!("app {} has no snapshot {}", app.name, abridged(&input.snapshot));
        return Err(Error::new(Code::NotFound, detail)
            .hint(format!("`palisade app snapshots {}` lists them", app.argument())));
    };
    snapshot.require_unused(&cx.context, tx.view(), &app)?;

    for part in &snapshot.parts {
        let (view, volume) = (tx.view(), Resource::of_tenant("volume", &part.name, &app.tenant));
        crate::access::authorize_part(&cx.context, view, &cx.principal, REMOVE_VOLUME, &volume)?;
        if input.backups {
            cx.context.ports.access.get()?.authorize(
                view,
                &cx.principal,
                BACKUPS_WRITE,
                &volume,
            )?;
        }
    }

    let action = match (input.purge, input.backups) {
        (false, false) => "delete",
        (false, true) => "delete, with its backups,",
        (true, false) => "purge",
        (true, true) => "purge, with its backups,",
    };
    Effect::new(action, format!("snapshot/{}", snapshot.id))
        .counting_as(REMOVES_VOLUMES)
        .noting(format!("app {} as of {}", app.name, snapshot.time()))
        .record(tx);
    let event = json!({ "app": app.name, "snapshot": snapshot.id, "backups": input.backups, "purge": input.purge });
    tx.publish("app.snapshotDeleted", &app.tenant, format!("app/{}", app.name), &event);

    let extent = if input.backups { Extent::Backups } else { Extent::Nodes };
    let deleting = Deleting {
        tenant: &app.tenant,
        app: &app.name,
        by: &cx.principal.name,
        with_backups: input.backups,
        purges: input.purge,
    };
    if input.purge || !trash::is_needed(tx.view(), &app, &snapshot, extent)? {
        return trash::destroy(&cx.context, tx, (&app, snapshot), extent, deleting);
    }

    // Nobody can be asked when its time is over, so what that would refuse or break is found now.
    let mut trial = Tx::new(tx.view().clone());
    trash::destroy(&cx.context, &mut trial, (&app, snapshot.clone()), extent, deleting)?;
    palisade_contract::harms::check(&cx.context, &mut trial)?;

    trash::put(tx, &app, &snapshot, extent)?;
    deleting.start_in_trash(&cx.context, tx, &snapshot.parts)
}

pub(crate) fn set(cx: &MethodContext, tx: &mut Tx, input: SetAppSnapshots) -> Result<AppSnapshots> {
    let found =
        super::found(tx.get_versioned(&APPS, &scoped(&input.tenant, &input.app))?, &input.app)?;
    cx.check_if_match(found.stamp.modified_rev)?;

    let mut app = found.value;
    let settings = &mut app.snapshots;
    settings.before_deploy = input.before_deploy.unwrap_or(settings.before_deploy);
    if let Some(is_hourly) = input.hourly {
        settings.next_hourly_ms =
            is_hourly.then_some(settings.next_hourly_ms.unwrap_or(tx.view().clock().now_ms));
    }
    tx.put(&APPS, &app.key(), &app)?;
    deploy::wake(tx, &app)?;
    describe(&cx.context, tx.view(), &app)
}

pub(crate) fn set_mode(
    cx: &MethodContext,
    tx: &mut Tx,
    input: SetAppSnapshotMode,
) -> Result<Changed> {
    let app =
        super::found(tx.get_versioned(&APPS, &scoped(&input.tenant, &input.app))?, &input.app)?
            .value;
    if app.is_disposable() {
        let detail = format!("app {} is a preview or a clone, whose volumes stay plain", app.name);
        return Err(Error::new(Code::InvalidState, detail)
            .hint(format!("`palisade app snapshot {}` takes a plain snapshot", app.argument())));
    }

    let mut request = as_it_runs(cx, tx, &app)?;
    for spec in &mut request.document.workloads {
        keep_edits(tx, &app, &spec.value.clone(), &mut spec.value)?;
    }
    let state = if input.mode == SnapshotMode::Instant { "on" } else { "off" };
    request.title = Some(format!("instant snapshots {state}"));
    request.snapshots = Some(input.mode);
    up::start(cx, tx, request)
}
