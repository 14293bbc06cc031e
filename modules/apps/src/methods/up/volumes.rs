//! What the response of a deploy says about the app's volumes.

use std::collections::BTreeMap;

use palisade_contract::{MethodContext, Result};
use palisade_node_config::volume_names::{image_path, is_aside};
use palisade_state::View;
use palisade_workloads::{apps, spec::WorkloadSpec};

use super::Request;
use crate::{
    records::AppRow,
    resolve::Resolved,
    responses::{Change, Changed, MemberChange},
    snapshots::trash,
};

/// `APP-3`: lists the volumes that nothing will mount, and warns of data that the app did not write or will not back up.
pub(crate) fn note_volumes(
    cx: &MethodContext,
    view: &View,
    row: &AppRow,
    (request, resolved): (&Request, &Resolved),
    changed: &mut Changed,
) -> Result<()> {
    let workloads = Vec::from_iter(resolved.workloads.iter().map(|item| &item.spec.spec));
    let risk = palisade_workloads::volume_users::new_volume_warning(view, &row.tenant, &workloads)?;
    changed.warnings.extend_harmless(risk);

    let is_steady = |member: &MemberChange| {
        !matches!(member.change.known(), Some(Change::Created | Change::Removed))
    };
    let keeps_mounts = |member: &MemberChange| {
        member.differences.iter().all(|difference| !difference.path.contains("/mounts"))
    };
    if changed.members.iter().all(|member| is_steady(member) && keeps_mounts(member)) {
        return Ok(());
    }

    let own = if row.version == 0 { Vec::new() } else { row.volumes(&cx.context, view)? };
    let (members, specs) = (resolved.members(), resolved.specs());
    let is_mounted = |name: &str| {
        let mut all = specs.iter().flat_map(|spec| &spec.task.mounts);
        if all.any(|mount| mount.volume.as_deref() == Some(name)) {
            return true;
        }
        let (owner, is_shared) = apps::volume_owner(name);
        let short = name.rsplit(['.', '_']).next();
        let mounts = |spec: &&WorkloadSpec| {
            spec.task
                .mounts
                .iter()
                .any(|mount| mount.shared == is_shared && mount.volume.as_deref() == short)
        };
        let mut users = specs.iter().filter(mounts).filter_map(|spec| spec.app.as_ref());
        match members.iter().find(|member| member.owns(name)) {
            Some(member) => users.any(|user| user.service == member.service),
            None => is_shared && owner == row.name && users.next().is_some(),
        }
    };

    // No spec mounts the volume for an image's `VOLUME`. Leaving that data behind is a harm of its workload.
    let is_left = |name: &str| !is_mounted(name) && !is_aside(name) && image_path(name).is_none();
    let kept = own.iter().filter(|volume| is_left(&volume.name));
    let position =
        changed.members.iter().take_while(|member| member.change == Change::Removed).count();
    let kept = kept.map(|volume| MemberChange::of_volume(volume, Change::Kept));
    changed.members.splice(position..position, kept);

    let is_external =
        |name: &str| row.named.iter().any(|entry| entry.external && entry.volume == name);
    let is_foreign = |name: &str| {
        is_mounted(name) && !is_external(name) && own.iter().all(|volume| volume.name != name)
    };
    for volume in apps::volumes(&cx.context, view, &row.tenant, is_foreign)? {
        changed.warnings.push_harmless(format!(
            "volume {} exists already, and becomes the app's with its data",
            volume.name
        ));
    }
    changed.warnings.extend_harmless(trash_warning(view, row, (request, resolved), is_mounted)?);
    Ok(())
}

/// Warns of new volumes whose names are in the trash. It is no refusal, because that is also how users reset an app.
fn trash_warning(
    view: &View,
    row: &AppRow,
    (request, resolved): (&Request, &Resolved),
    is_mounted: impl Fn(&str) -> bool,
) -> Result<Option<String>> {
    // These fill their new volumes.
    if request.restore.is_some() || request.take_over.is_some() || request.cloned.is_some() {
        return Ok(None);
    }
    let is_of_image = |name: &str| {
        let mut workloads = resolved.workloads.iter();
        image_path(name).is_some()
            && workloads.any(|item| apps::take_over::gets_volume(&item.spec.spec, name))
    };

    let mut newest = BTreeMap::new();
    for (id, name) in trash::volumes(view, &row.tenant)? {
        let is_wanted = !is_aside(&name) && (is_mounted(&name) || is_of_image(&name));
        if is_wanted && palisade_instances::volumes::find(view, &row.tenant, &name)?.is_none() {
            newest.insert(name, id);
        }
    }
    if newest.is_empty() {
        return Ok(None);
    }

    let names = Vec::from_iter(newest.keys().map(String::as_str)).join(", ");
    let ids = Vec::from_iter(newest.values().map(String::as_str));
    Ok(Some(format!(
        "the app starts without the earlier data of {names}, which is in the trash; to get it back, run `{}` and then \
         the commands that it prints",
        trash::undelete_command(row, &ids)
    )))
}
