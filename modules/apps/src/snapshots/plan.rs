//! Says what a return to a snapshot or to backups changes, and refuses what its job would refuse.

use palisade_contract::{Code, Context, Error, MethodContext, Resource, Result, node::Wanted};
use palisade_state::{Tx, View};
use palisade_volumes::snapshots::{BackupChoice, REPLACE, Replacement, Replacing};
use palisade_workloads::{
    apps::{Growth, take_over::gets_volume},
    shared,
    spec::WorkloadSpec,
};
use serde_json::json;

use super::{
    Snapshot,
    chooser::{self, taken_on_leaving},
    restore::{Restore, workloads},
};
use crate::{
    admit,
    contents::{self, AppPart, VolumeKind},
    project::{secrets_in, vault},
    records::{AppRow, Kind},
    resolve::Resolved,
    responses::{Change, MemberChange},
    steps::images::{service, serving_node},
};

/// The warning of a rollback without data, if later deploys may have changed that.
pub(crate) fn data_stays(
    cx: &Context,
    view: &View,
    app: &AppRow,
    target: u64,
) -> Result<Option<String>> {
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
pub(crate) fn volumes(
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
    authorize_workloads(cx, view, app)?;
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
pub(crate) fn restore(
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

/// The switch writes each workload that has to stop, even if the deploy leaves its spec as it is.
fn authorize_workloads(cx: &MethodContext, view: &View, app: &AppRow) -> Result<()> {
    let mut tx = Tx::new(view.clone());
    for member in app.members.iter().filter(|member| member.kind == Kind::Workload) {
        let workload = admit::own_workload(&mut tx, &app.tenant, &app.name, &member.name)?;
        if workload.is_some_and(|workload| workload.spec.wanted == Wanted::Up) {
            admit::authorize(cx, &tx, &app.tenant, &MemberChange::new(member, Change::Updated))?;
        }
    }
    Ok(())
}

/// As [`restore`], for the newest backups of an app's volumes.
pub(crate) fn restore_backups(
    cx: &MethodContext,
    view: &View,
    app: &AppRow,
    choice: BackupChoice,
) -> Result<(Restore, Vec<String>)> {
    let (backups, plan) = chooser::backups(&cx.context, view, app, choice)?;
    if backups.names().next().is_none() {
        let detail = format!("no volume of app {} is known to have a backup", app.name);
        let refresh = "`palisade volume backups VOLUME --refresh` reads the store";
        let hint = plan.backups.warnings.first().map_or(refresh, String::as_str);
        return Err(Error::new(Code::NotFound, detail).hint(hint.to_owned()));
    }
    for name in backups.names() {
        authorize(cx, view, app, name)?;
    }
    authorize_workloads(cx, view, app)?;
    let mut trial = Tx::new(view.clone());
    Replacing::begin_from_backups(&cx.context, &mut trial, "", &app.tenant, &backups)?;

    let mut warnings = plan.backups.warnings.to_vec();
    for part in contents::parts(&cx.context, view, app, &app.last_document(view)?)? {
        match part {
            AppPart::Volume(_, volume) if backups.names().any(|name| *name == volume.name) => {}
            AppPart::Volume(VolumeKind::External, volume) => {
                warnings.push(format!("volume {} is external, and stays as it is", volume.name));
            }
            AppPart::Volume(_, volume) => {
                warnings.push(format!("volume {} has no backup, and stays as it is", volume.name));
            }
            AppPart::Unmanaged(what) => {
                warnings.push(format!("{what} stays as it is, because no backup has it"));
            }
            // The present deploy stays, and its job brings back the uploads that no node has.
            AppPart::Uploads | AppPart::Record => {}
            // No instance runs with it.
            AppPart::Spare(_) => {}
        }
    }
    Ok((Restore::of_backups(backups), warnings))
}

/// Refuses volumes that no node can fill. The job waits for one that another job has.
pub(crate) fn rehearse(
    cx: &Context,
    view: &View,
    tenant: &str,
    volumes: &[Replacement],
) -> Result<()> {
    match Replacing::begin(cx, &mut Tx::new(view.clone()), "", tenant, volumes) {
        Err(error) if error.code == Code::Conflict => Ok(()),
        other => other.map(drop),
    }
}

/// Refuses a return to specs that would find their ports or their capacity taken once the app has stopped. As with images,
/// it does so only while the app serves, because data must be recoverable without them.
pub(crate) fn require_room(
    cx: &Context,
    view: &View,
    app: &AppRow,
    restore: &Restore,
    resolved: &Resolved,
) -> Result<()> {
    if restore.backups.is_some() || serving_node(cx, view, app, "")?.is_none() {
        return Ok(());
    }
    let present = workloads(&mut Tx::new(view.clone()), app)?;
    let present = Vec::from_iter(present.iter().map(|workload| workload.spec.clone()));
    let wanted = Vec::from_iter(resolved.workloads.iter().map(|item| item.spec.spec.clone()));
    let growth = Growth::new(&present, &wanted);

    let runs = |spec: &&WorkloadSpec| spec.wanted == Wanted::Up && spec.count > 0;
    for spec in wanted.iter().filter(runs) {
        let node = match restore.volumes.iter().find(|volume| gets_volume(spec, &volume.name)) {
            Some(volume) => volume.part.member_name(cx, view)?,
            None => None,
        };
        if let Some(why) = growth.misfit(cx, view, spec, node.as_ref())? {
            let (service, id) = (service(spec), &restore.snapshot);
            let detail = format!("service {service} of snapshot {id} would not fit on node {why}");
            return Err(Error::new(Code::InvalidState, detail).hint(format!(
                "free what it needs, or run `palisade stop --app {}` first to get the data back without it",
                app.argument()
            )));
        }
    }
    Ok(())
}
