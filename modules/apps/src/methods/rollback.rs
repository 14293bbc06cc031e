//! `apps.rollback`.

use palisade_contract::{Check, Code, Context, Error, MethodContext, Result};
use palisade_state::{Tx, View, json::from_value};
use palisade_workloads::spec::RouteEntry;
use schemars::JsonSchema;
use serde::Deserialize;

use super::up::{Request, start};
use crate::{
    admit::own_workload,
    document::Document,
    project::record::{CURRENT, Record},
    records::{APPS, AppRow, Cause, DeployRow, State, scoped},
    responses::{Change, Changed},
};

/// Input of `apps.rollback`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RollBackApp {
    /// The app's name.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// The deploy to return to. Default: the last one before the newest that succeeded.
    #[serde(default)]
    version: Option<u64>,
    /// Also run its one-off steps. By default they are skipped, because an old migration rarely suits a newer schema.
    #[serde(default)]
    run_steps: bool,
}

impl Check for RollBackApp {}

pub fn rollback(cx: &MethodContext, tx: &mut Tx, input: RollBackApp) -> Result<Changed> {
    let RollBackApp { app, tenant, version, run_steps } = input;
    let row = super::found(tx.get_versioned(&APPS, &scoped(&tenant, &app))?, &app)?.value;

    let missing = || no_target(&app, version);
    let target = find_target(&cx.context, tx.view(), &row, version)?.ok_or_else(missing)?;
    let mut document = row.document(tx.view(), target.version)?.ok_or_else(missing)?;
    let mut warnings = match version {
        Some(_) => Vec::new(),
        None => keep_maintenance(tx, &row, target.version, &mut document)?,
    };

    let (record, current) =
        (Record::read(tx, &row, target.version)?, Record::read(tx, &row, CURRENT)?);
    let variables = record.differences(&current).join(", ");
    if !variables.is_empty() {
        warnings.push(format!("these variables of the app go back too: {variables}"));
    }

    let request = Request {
        record: Some(record),
        tenant,
        app,
        cause: Cause::Rollback(target.version),
        document,
        network: Some(target.network),
        run_steps,
        digests: target.digests,
        commit: target.commit,
        ..Request::default()
    };
    let mut changed = start(cx, tx, request)?;
    changed.warnings.extend(warnings);
    let changes_nothing = changed.members.iter().all(|member| member.change == Change::Unchanged);
    if version.is_none() && changes_nothing && changed.change != Change::Running {
        changed.warnings.push(format!(
            "no service changes, because all run as in deploy {}; to go further back, pass --to with a number from \
             `palisade app show {}`",
            target.version, row.name
        ));
    }
    changed.rollback_to = Some(target.version);
    Ok(changed)
}

/// The deploy with this number, or else the last before the newest that succeeded and had members.
fn find_target(
    cx: &Context,
    view: &View,
    row: &AppRow,
    version: Option<u64>,
) -> Result<Option<DeployRow>> {
    for deploy in row.deploys(view)?.into_iter().rev() {
        let is_wanted = match version {
            Some(version) => deploy.version == version,
            None => {
                deploy.version < row.version
                    && deploy.progress(cx, view)?.state == State::Done
                    && row.document(view, deploy.version)?.is_some_and(|old| !old.is_empty())
            }
        };
        if is_wanted && deploy.cause != Cause::Down {
            return Ok(Some(deploy));
        }
    }
    Ok(None)
}

fn no_target(app: &str, version: Option<u64>) -> Error {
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

/// Leaves maintenance pages on or off in an earlier document, as they are now. Returns warnings.
fn keep_maintenance(
    tx: &mut Tx,
    row: &AppRow,
    version: u64,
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
    let exactly = format!("run `palisade app rollback {app} --to {version}`");
    for member in &row.members {
        let current = own_workload(tx, &row.tenant, app, &member.name)?;
        for now in current.iter().flat_map(|workload| &workload.spec.routes) {
            let address = now.address();
            for (route, value) in routes.iter().zip(&mut written) {
                if route.address() == address && route.maintenance != now.maintenance {
                    value["maintenance"] = now.maintenance.into();
                    value["maintenancePage"] = now.maintenance_page.as_str().into();
                    let state = if now.maintenance { "on" } else { "off" };
                    warnings.push(format!("the maintenance page of {address} stays {state}; to change that too, {exactly}"));
                }
            }
        }
    }
    Ok(warnings)
}
