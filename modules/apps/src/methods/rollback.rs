//! `apps.rollback` and `apps.restorePlan`.

use palisade_contract::{Check, Code, Error, MethodContext, Problems, Result, Warnings};
use palisade_state::{Tx, View, json::from_value};
use palisade_volumes::snapshots::BackupChoice;
use palisade_workloads::spec::RouteEntry;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    AppSnapshot,
    up::{Request, check_idle, start},
};
use crate::{
    admit::own_workload,
    document::Document,
    project::record::{CURRENT, Record},
    records::{APPS, AppRow, Cause, scoped},
    responses::{Change, Changed},
    snapshots::{
        Snapshot,
        chooser::{self, RestorePlan, WithData, last_of_code},
        plan,
        restore::Restore,
    },
};

/// Input of `apps.rollback`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RollBackApp {
    /// The app's name.
    pub app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    pub tenant: String,
    /// The deploy to return to. Default: the last one before the newest that succeeded.
    #[serde(default)]
    pub version: Option<u64>,
    /// Also run its one-off steps. By default they are skipped, because an old migration rarely suits a newer schema.
    #[serde(default)]
    pub run_steps: bool,
    /// Also return to the data of the snapshot that was taken when the app left that deploy. Later writes are set aside.
    #[serde(default)]
    pub with_data: bool,
    /// In place of `version`, the id of a snapshot whose deploy and data to return to.
    #[serde(default)]
    pub snapshot: Option<String>,
    /// With data, also restore the volumes that workloads outside the app use.
    #[serde(default)]
    pub shared_volumes: bool,
    /// Keep the present deploy, and give each volume the data of its newest backup. It excludes the other choices.
    #[serde(default)]
    pub backups: Option<BackupChoice>,
}

impl Check for RollBackApp {
    fn check(&self, at: &str, problems: &mut Problems) {
        let has_target = self.snapshot.is_some() || self.version.is_some() || self.with_data;
        if self.backups.is_some() && (has_target || self.run_steps || self.shared_volumes) {
            problems.add(format!("{at}/backups"), "allows no other fields than `app` and `tenant`");
        }
        if self.snapshot.is_some() && self.version.is_some() {
            problems.add(
                format!("{at}/version"),
                "must be absent with `snapshot`, which has its own deploy",
            );
        }
    }
}

/// Input of `apps.restorePlan`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PlanAppRestore {
    /// The app's name.
    pub app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    pub tenant: String,
    /// The store's name. Default: for each volume, the one with its last backup.
    #[serde(default)]
    pub store: Option<String>,
}

impl Check for PlanAppRestore {}

pub(crate) fn restore_plan(
    cx: &MethodContext,
    view: &View,
    input: PlanAppRestore,
) -> Result<RestorePlan> {
    let row = super::found(APPS.get(view, &scoped(&input.tenant, &input.app))?, &input.app)?.value;

    // A role for one app must not learn of volumes outside it.
    let choice = BackupChoice::new(input.store, None, true);
    Ok(chooser::backups(&cx.context, view, &row, choice)?.1)
}

pub(crate) fn rollback(cx: &MethodContext, tx: &mut Tx, input: RollBackApp) -> Result<Changed> {
    let (app, version, view) = (&input.app, input.version, tx.view().clone());
    let row = super::found(tx.get_versioned(&APPS, &scoped(&input.tenant, app))?, app)?.value;
    if let Some(choice) = &input.backups {
        return to_backups(cx, tx, &row, choice.clone());
    }
    if let Some(id) = &input.snapshot {
        return to_snapshot(cx, tx, &row, chooser::find(&view, &row, id)?, &input);
    }
    if input.with_data {
        return match chooser::with_data(&cx.context, &view, &row, version)? {
            WithData::Return(snapshot) => to_snapshot(cx, tx, &row, *snapshot, &input),
            WithData::There(explanation) => unchanged(&view, row, explanation),
        };
    }

    let target = chooser::deploy(&cx.context, &view, &row, version, &last_of_code(&view, &row)?)?;
    let document = row.document(&view, target.version)?;
    let mut document = document.ok_or_else(|| chooser::no_target(app, version))?;
    let mut warnings = Vec::from_iter(plan::data_stays(&cx.context, &view, &row, target.version)?);
    if version.is_none() {
        let exactly = format!("palisade app rollback {app} --to {}", target.version);
        warnings.extend(keep_maintenance(tx, &row, &exactly, &mut document)?);
    }

    let request = Request {
        record: Some(Record::read(tx, &row, target.version)?),
        document,
        network: Some(target.network),
        run_steps: input.run_steps,
        digests: target.digests,
        exempt: Some(target.exempt),
        commit: target.commit,
        flags: target.flags,
        ..Request::default()
    };
    let mut changed = submit(cx, tx, &row, target.version, request)?;
    changed.warnings.extend_harmless(warnings);
    let changes_nothing = changed.members.iter().all(|member| member.change == Change::Unchanged);
    if version.is_none() && changes_nothing && changed.change != Change::Running {
        changed.warnings.push_harmless(format!(
            "no service changes, because all run as in deploy {}; to go further back, pass --to with a number from \
             `palisade app show {}`",
            target.version, row.name
        ));
    }
    Ok(changed)
}

fn unchanged(view: &View, row: AppRow, explanation: String) -> Result<Changed> {
    Ok(Changed {
        network: row.latest(view)?.network.into(),
        name: row.name,
        tenant: row.tenant,
        version: row.version,
        change: Change::Unchanged.into(),
        job: None,
        approvals: 0,
        members: Vec::new(),
        rollback_to: None,
        snapshot: None,
        warnings: Warnings::harmless([explanation]),
    })
}

fn to_snapshot(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &AppRow,
    mut snapshot: Snapshot,
    input: &RollBackApp,
) -> Result<Changed> {
    let (restore, mut warnings) =
        plan::restore(cx, tx.view(), row, &snapshot, input.shared_volumes)?;
    let described = AppSnapshot::of(&cx.context, tx.view(), &row.tenant, &snapshot)?;
    warnings.extend(keep_maintenance(tx, row, "palisade up", &mut snapshot.document)?);

    let (id, version) = (snapshot.id.clone(), snapshot.deploy);
    let request = Request { run_steps: input.run_steps, ..restoring(snapshot, restore, &id) };
    let mut changed = submit(cx, tx, row, version, request)?;
    changed.warnings.extend_harmless(warnings);
    changed.snapshot = Some(described);
    Ok(changed)
}

/// Deploys what runs again, with the data of the newest backups.
fn to_backups(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &AppRow,
    choice: BackupChoice,
) -> Result<Changed> {
    check_idle(cx, tx, row)?;
    let Some(good) = row.last_good(&cx.context, tx.view())? else {
        let detail = format!("app {} is down, or none of its deploys has succeeded", row.name);
        return Err(Error::new(Code::InvalidState, detail)
            .hint(format!("`palisade app restore {}` restores its volumes", row.argument())));
    };

    let (restore, mut warnings) = plan::restore_backups(cx, tx.view(), row, choice)?;
    let mut present = Snapshot::of_app(&cx.context, tx, row, None)?;
    warnings.extend(keep_maintenance(tx, row, "palisade up", &mut present.document)?);

    let version = last_of_code(tx.view(), row)?.version.min(good.version);
    let request = restoring(present, restore, "backups");
    let mut changed = submit(cx, tx, row, version, request)?;
    changed.warnings.extend_harmless(warnings);
    for member in &mut changed.members {
        // The job keeps these two as they are.
        member.differences.retain(|field| !["/count", "/wanted"].contains(&field.path.as_str()));
    }
    Ok(changed)
}

/// The deploy of a snapshot, with this data. `source` names that in the history.
fn restoring(snapshot: Snapshot, restore: Restore, source: &str) -> Request {
    Request {
        title: Some(format!("restore {source}")),
        restore: Some(restore),
        record: Some(snapshot.record),
        document: snapshot.document,
        network: Some(snapshot.network),
        digests: snapshot.digests,
        exempt: Some(snapshot.exempt),
        commit: snapshot.commit,
        ..Request::default()
    }
}

/// Starts the return to what the deploy with the number `target` had.
fn submit(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &AppRow,
    target: u64,
    request: Request,
) -> Result<Changed> {
    let current = Record::read(tx, row, CURRENT)?;
    let variables = request.record.as_ref().unwrap_or(&current).differences(&current).join(", ");

    let (tenant, app) = (row.tenant.clone(), row.name.clone());
    let mut changed =
        start(cx, tx, Request { tenant, app, cause: Cause::Rollback(target), ..request })?;
    if !variables.is_empty() {
        changed
            .warnings
            .push_harmless(format!("these variables of the app go back too: {variables}"));
    }
    changed.rollback_to = Some(target);
    Ok(changed)
}

/// Leaves maintenance pages on or off in an earlier document, as they are now. Returns warnings.
fn keep_maintenance(
    tx: &mut Tx,
    row: &AppRow,
    remedy: &str,
    old: &mut Document,
) -> Result<Vec<String>> {
    let lists = old
        .workloads
        .iter_mut()
        .filter_map(|workload| workload.value.get_mut("routes")?.as_array_mut());
    let (routes, mut written): (Vec<_>, Vec<_>) = lists
        .flatten()
        .filter_map(|route| Some((from_value::<RouteEntry>(&*route).ok()?, route)))
        .unzip();

    let app = &row.name;
    let mut warnings = Vec::new();
    for member in &row.members {
        let current = own_workload(tx, &row.tenant, app, &member.name)?;
        for now in current.iter().flat_map(|workload| &workload.spec.routes) {
            let address = now.address();
            for (route, value) in routes.iter().zip(&mut written) {
                if route.address() == address && route.maintenance != now.maintenance {
                    value["maintenance"] = now.maintenance.into();
                    value["maintenancePage"] = now.maintenance_page.as_str().into();
                    let state = if now.maintenance { "on" } else { "off" };
                    warnings.push(format!("the maintenance page of {address} stays {state}; to change that too, run `{remedy}`"));
                }
            }
        }
    }
    Ok(warnings)
}
