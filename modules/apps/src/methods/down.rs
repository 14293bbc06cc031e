//! `apps.down`.

use palisade_contract::{Check, MethodContext, Resource, Result, Warnings};
use palisade_jobs::Jobs;
use palisade_state::{Tx, View};
use palisade_workloads::{VolumeStatus, apps};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    admit::{authorize, removals, without_if_match},
    data::{reason_to_keep, volumes_of_down},
    deploy, effects,
    order::Steps,
    records::{APPS, AppRow, Cause, DeployRow, State, scoped},
    responses::{Change, Changed, MemberChange},
};

/// Input of `apps.down`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RemoveApp {
    /// The app's name.
    pub app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    pub tenant: String,
    /// Also delete its volumes, except directories, external volumes and those that others use.
    #[serde(default)]
    pub volumes: bool,
}

impl Check for RemoveApp {}

pub(crate) fn down(cx: &MethodContext, tx: &mut Tx, input: RemoveApp) -> Result<Changed> {
    let RemoveApp { app, tenant, volumes: with_volumes } = input;
    let found = super::found(tx.get_versioned(&APPS, &scoped(&tenant, &app))?, &app)?;
    cx.check_if_match(found.stamp.modified_rev)?;
    let mut warnings = Vec::from_iter(crate::lock::check(cx, &found.value)?);
    let view = tx.view().clone();
    let mut row = found.value;

    let mut members = Vec::new();
    let mut trial = Tx::new(view.clone());
    let removed = removals(tx, &row, &[])?;
    let lost = effects::lost_by_removal(&cx.context, &view, &removed)?;
    for (mut member, workload) in removed {
        if let Some(workload) = workload {
            member.plan = Some(apps::start_removal(&without_if_match(cx), &mut trial, &workload)?);
        }
        members.push(member);
    }

    let volumes = volumes_of_down(&cx.context, &view, &row)?;
    let latest = row.latest(&view)?;
    warnings.extend(add_volumes(&view, &row, &volumes, with_volumes, &mut members)?);
    for member in &members {
        authorize(cx, tx, &tenant, member)?;
    }
    for id in removed_ids(&volumes, &members) {
        apps::delete_volume(&mut trial, &id)?;
    }
    palisade_contract::harms::check(&cx.context, &mut trial)?;

    let progress = latest.progress(&cx.context, &view)?;
    let is_open = progress.state == State::Running && !progress.is_cancelling;
    let mut changed = Changed {
        name: app,
        tenant,
        version: row.version,
        network: latest.network.into(),
        change: Change::Unchanged.into(),
        job: None,
        approvals: 0,
        members,
        warnings: Warnings::harmless(warnings),
        rollback_to: None,
        snapshot: None,
    };
    if latest.cause == Cause::Down && is_open && latest.removes_volumes == with_volumes {
        return Ok(Changed { change: Change::Running.into(), job: Some(latest.job), ..changed });
    }
    if latest.cause == Cause::Down
        && progress.state == State::Done
        && !with_volumes
        && !volumes.is_empty()
    {
        return Ok(changed);
    }

    if is_open {
        changed.warnings.push_harmless(cancel(cx, tx, &row.tenant, &latest)?);
    }
    let (approvals, approval) =
        deploy::approval(&cx.context, tx, &row, Cause::Down, &changed.members, &lost)?;
    changed.warnings.extend_harmless(crate::steps::command::cancel_all(cx, tx, &row)?);

    let document = row.last_document(&view)?;
    let mut steps = Steps::new(approval).down(&document, &changed.members, with_volumes);
    steps.volumes = (approvals > 0).then(|| removed_ids(&volumes, &changed.members));
    let deploy = DeployRow {
        cause: Cause::Down,
        network: latest.network,
        removes_volumes: with_volumes,
        ..DeployRow::default()
    };
    let job = deploy::submit(cx, tx, &mut row, deploy, steps)?;
    let job = (!cx.dry_run).then_some(job);
    Ok(Changed { version: row.version, change: Change::Removed.into(), job, approvals, ..changed })
}

/// Cancels a deploy that is running, and returns a warning.
fn cancel(cx: &MethodContext, tx: &mut Tx, tenant: &str, deploy: &DeployRow) -> Result<String> {
    let job = Resource::of_tenant("job", &deploy.job, tenant);
    crate::access::authorize_part(
        &cx.context,
        tx.view(),
        &cx.principal,
        "compute:jobs:cancel",
        &job,
    )?;
    cx.context.service::<Jobs>()?.cancel(tx, &deploy.job, &cx.principal.name)?;
    Ok(format!("version {} ({}) is cancelled", deploy.version, deploy.cause))
}

fn removed_ids(volumes: &[VolumeStatus], members: &[MemberChange]) -> Vec<String> {
    let is_removed = |name: &str| {
        members.iter().any(|member| member.change == Change::Removed && member.name == name)
    };
    volumes
        .iter()
        .filter(|volume| is_removed(&volume.name))
        .map(|volume| volume.id.clone())
        .collect()
}

/// Lists each volume as removed or kept. Returns why some are kept although `with_volumes` is set.
fn add_volumes(
    view: &View,
    row: &AppRow,
    volumes: &[VolumeStatus],
    with_volumes: bool,
    members: &mut Vec<MemberChange>,
) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for volume in volumes {
        let name = &volume.name;
        let reason = if with_volumes { reason_to_keep(view, row, name)? } else { None };
        let fate = if with_volumes && reason.is_none() { Change::Removed } else { Change::Kept };
        if fate == Change::Kept && volume.is_standby {
            continue;
        }
        members.push(MemberChange::of_volume(volume, fate));
        if let Some(why) = reason {
            warnings.push(format!("volume {name} is kept, because {why}"));
        }
    }
    Ok(warnings)
}
