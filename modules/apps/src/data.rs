//! Gives an app's data the meaning that it has under Compose: which volume a name means, which volumes `down --volumes`
//! keeps, and which members share a host.

use std::collections::BTreeSet;

use palisade_contract::{
    Code, Context, Error, Result,
    harms::{Harm, HarmKind},
};
use palisade_node_config::volume_names::{
    from_docker_name, is_docker_name, is_of_file, of_shared_mount,
};
use palisade_state::View;
use palisade_workloads::{VolumeStatus, apps, shared, spec::WorkloadSpec};
use serde_json::{Value, json};

use crate::{
    contents::{self, AppPart, VolumeKind},
    document::{Document, VolumeEntry},
    records::{APPS, AppRow, scoped},
};

/// Each member's short name, with each spec or scheduled step that it has.
pub(crate) fn specs(document: &mut Document) -> Vec<(String, &mut Value)> {
    let own =
        document.workloads.iter_mut().chain(document.steps.iter_mut().map(|step| &mut step.spec));
    let mut all = Vec::from_iter(own.map(|spec| (spec.name().to_owned(), &mut spec.value)));
    for schedule in &mut document.schedules {
        let name = schedule.name().to_owned();
        all.extend(items(&mut schedule.value, "/steps").map(|step| (name.clone(), step)));
    }
    all
}

/// The items of the list at a pointer, if there is one.
pub(crate) fn items<'a>(
    value: &'a mut Value,
    at: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    value.pointer_mut(at).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Visits the main task of a spec, its init tasks and its sidecars.
pub(crate) fn each_task(spec: &mut Value, mut visit: impl FnMut(&mut Value)) {
    if let Some(task) = spec.get_mut("task") {
        visit(task);
    }
    for companions in ["/init", "/sidecars"] {
        items(spec, companions).for_each(&mut visit);
    }
}

/// Visits each place that names a shared volume.
pub(crate) fn each_shared(document: &mut Document, mut visit: impl FnMut(&mut Value)) {
    for (_, spec) in specs(document) {
        let own = items(spec, "/task/mounts").filter(|mount| mount["shared"] == true);
        let shared = Vec::from_iter(own.map(|mount| mount["volume"].clone()));
        let mut visit = |name: &mut Value| {
            if shared.contains(name) {
                visit(name);
            }
        };

        items(spec, "/backup/volumes").for_each(&mut visit);
        let mut mounts = |task: &mut Value, at| {
            items(task, at).filter_map(|mount| mount.get_mut("volume")).for_each(&mut visit);
        };
        mounts(spec, "/task/mounts");
        for companions in ["/init", "/sidecars"] {
            for task in items(spec, companions) {
                mounts(task, "/mounts");
            }
        }
    }
}

/// Visits each mount of a shared volume, with the short name of its member and the volume's name.
pub(crate) fn each_shared_mount(
    document: &mut Document,
    mut visit: impl FnMut(&str, &str, &mut Value),
) {
    for (service, spec) in specs(document) {
        let mut mounts = |task: &mut Value, at: &str| {
            for mount in items(task, at).filter(|mount| mount["shared"] == true) {
                let volume = mount["volume"].as_str().unwrap_or_default().to_owned();
                visit(&service, &volume, mount);
            }
        };
        mounts(spec, "/task/mounts");
        for companions in ["/init", "/sidecars"] {
            for task in items(spec, companions) {
                mounts(task, "/mounts");
            }
        }
    }
}

/// What a request says about the data of its volumes.
#[derive(Default)]
pub(crate) struct Choices<'a> {
    /// The volumes that it gives data.
    pub filled: Vec<&'a String>,
    /// It creates the external volumes that are missing.
    pub starts_empty: bool,
    /// It may leave data behind.
    pub may_strand: bool,
}

/// Replaces the name of each shared volume that is not called after the app, and records it. Returns the harms.
pub(crate) fn identify(
    view: &View,
    row: &mut AppRow,
    document: &mut Document,
    choices: &Choices,
) -> Result<Vec<Harm>> {
    // `APP-8`: all volumes of a preview are called after it.
    if row.is_disposable() && !palisade_state::planted::named("preview-shares-volumes") {
        document.volumes.retain(|entry| entry.name.is_empty());
        return Ok(Vec::new());
    }

    let mut harms = Vec::new();
    let mut keys = BTreeSet::new();
    each_shared(document, |name| keys.extend(name.as_str().map(str::to_owned)));
    if keys.is_empty() {
        return Ok(harms);
    }

    let existing = apps::shared_volume_names(view, &row.tenant)?;
    row.named.retain(|entry| existing.contains(&entry.volume));

    let mut renamed = Vec::new();
    for key in keys {
        let own = of_shared_mount(&row.name, key.as_str());
        let entry =
            document.volumes.iter().find(|entry| entry.volume == key && !entry.name.is_empty());
        let entry = match entry {
            Some(entry) => {
                let volume = choose(view, row, entry, &own, (&existing, choices), &mut harms)?;
                VolumeEntry { volume, ..entry.clone() }
            }
            // `palisade volume cp` may have created it under Docker's name.
            None => match existing.iter().find(|name| is_docker_name(name, &own)) {
                Some(copy) if !existing.contains(&own) => {
                    VolumeEntry { volume: copy.clone(), ..VolumeEntry::default() }
                }
                _ => continue,
            },
        };
        if entry.volume != own {
            renamed.push((key, entry.volume.clone()));
        }
        row.named.retain(|recorded| {
            recorded.volume != entry.volume
                && (entry.name.is_empty() || recorded.name != entry.name)
        });
        row.named.push(entry);
    }

    for (key, full) in renamed {
        each_shared(document, |name| {
            if *name == key {
                *name = json!(full);
            }
        });
        for entry in &mut document.volumes {
            if entry.volume == key {
                entry.volume.clone_from(&full);
            }
        }
    }

    // An entry can have come under both names.
    for entry in std::mem::take(&mut document.volumes) {
        if !document.volumes.contains(&entry) {
            document.volumes.push(entry);
        }
    }
    Ok(harms)
}

/// The volume that an entry's `name` means. `own` is the one that it would mean without a name.
fn choose(
    view: &View,
    row: &AppRow,
    entry: &VolumeEntry,
    own: &str,
    (existing, choices): (&BTreeSet<String>, &Choices),
    harms: &mut Vec<Harm>,
) -> Result<String> {
    let (name, new) = (&entry.name, from_docker_name(&entry.name));
    let found =
        existing.get(&new).or_else(|| existing.iter().find(|volume| is_docker_name(name, volume)));
    let tenant = format!(" --tenant {}", palisade_contract::scope::label(&row.tenant));

    let recorded = row.named.iter().find(|named| named.name == *name).map(|named| &named.volume);
    // Before 0.4.0 a name had no effect, so the data is in the app's own volume. Such an app has no source.
    let is_unnamed = row.named.iter().all(|named| named.volume != own);
    let may_have_data = is_unnamed && (found.is_none() || row.source.is_none());
    let earlier = if may_have_data { existing.get(own) } else { None };
    if let Some(volume) = recorded.or(earlier) {
        let Some(other) = found.filter(|other| *other != volume) else { return Ok(volume.clone()) };
        let message = format!("the volume {name} is {other}, but the app's data is in {volume}");
        let harm = Harm::new(HarmKind::StrandData, format!("volume/{volume}"), message);
        harms.push(harm.hint("to keep that data, give the volume a `name` that no other has"));
        // Only consent switches the data, also where the harm is a mere warning.
        if !choices.may_strand {
            return Ok(volume.clone());
        }
    }

    let Some(found) = found else {
        if entry.external && !choices.starts_empty && !choices.filled.contains(&&new) {
            let message = format!("the external volume {name} does not exist");
            let harm = Harm::new(HarmKind::StrandData, format!("volume/{new}"), message);
            harms.push(harm.hint(format!(
                "`palisade volume cp DIR {new}: --switch{tenant}` brings its data, and `palisade up --start-empty` \
                 creates it without any"
            )));
        }
        return Ok(new);
    };

    match shared::other_users(view, &row.tenant, &row.name, found)?.first() {
        Some(user) if !entry.external => {
            Err(Error::new(Code::InvalidState, format!("the volume {name} is in use by {user}, outside this app"))
                .hint("to share its data, set `external: true` on the volume; for separate data, change or remove its `name`"))
        }
        _ => Ok(found.clone()),
    }
}

/// The volumes that `down` either keeps or deletes.
pub(crate) fn volumes_of_down(
    cx: &Context,
    view: &View,
    row: &AppRow,
) -> Result<Vec<VolumeStatus>> {
    let mut names = BTreeSet::new();
    for part in contents::parts(cx, view, row, &row.last_document(view)?)? {
        match part {
            AppPart::Volume(_, volume) if row.owns(&volume.name) => _ = names.insert(volume.name),
            AppPart::Spare(name) => _ = names.insert(name),
            // The app only uses these, so they are not its to delete.
            AppPart::Volume(..) | AppPart::Unmanaged(_) => {}
            // They are collected once no spec names them.
            AppPart::Uploads => {}
            // The job's last step deletes it, unless a volume is left that it must account for.
            AppPart::Record => {}
        }
    }
    apps::volumes(cx, view, &row.tenant, |name| names.contains(name))
}

/// Why `down --volumes` keeps one of an app's volumes, if it does.
pub(crate) fn reason_to_keep(view: &View, row: &AppRow, volume: &str) -> Result<Option<String>> {
    let volume = palisade_node_config::disks::plain_name(volume);
    match row.kind_of(volume) {
        VolumeKind::Directory if is_of_file(volume) => {
            return Ok(Some("it holds a file of the project".to_owned()));
        }
        VolumeKind::Directory => return Ok(Some("it holds a directory of the project".to_owned())),
        VolumeKind::External => return Ok(Some("it is external".to_owned())),
        VolumeKind::Named | VolumeKind::OfImage | VolumeKind::Left => {}
    }
    other_user(view, row, volume)
}

/// Says which other app or workload has a volume too, if any does.
pub(crate) fn other_user(view: &View, row: &AppRow, volume: &str) -> Result<Option<String>> {
    // An app that is down has no workloads.
    for (_, other) in APPS.with_prefix(view, scoped(&row.tenant, "").as_bytes())? {
        let AppRow { name, named, .. } = other.value;
        let has_it = apps::volume_owner(volume) == (name.as_str(), true)
            || named.iter().any(|entry| entry.volume == volume);
        if name != row.name && has_it {
            return Ok(Some(format!("app {name} has it too")));
        }
    }

    let users = shared::other_users(view, &row.tenant, &row.name, volume)?;
    Ok(users.first().map(|user| format!("{user} uses it")))
}

/// Ties the members in `together` to one node, and records it. Without such a node, one of them would not get
/// what another writes.
pub(crate) fn keep_together(
    cx: &Context,
    view: &View,
    row: &mut AppRow,
    document: &mut Document,
    mut resolved: Vec<WorkloadSpec>,
) -> Result<Option<Harm>> {
    let names = document.together.clone();
    resolved.retain(|spec| spec.app.as_ref().is_some_and(|app| names.contains(&app.service)));
    if resolved.is_empty() {
        return Ok(None);
    }

    match shared::common_node(cx, view, &resolved, &row.node)? {
        Ok(node) => row.node = node,
        Err(why) => {
            let names = names.join(", ");
            let message = format!("{names} share something on a host, but not a node: {why}");
            let harm = Harm::new(HarmKind::StrandData, format!("app/{}", row.name), message);
            return Ok(Some(harm.hint("name one node in their x-palisade.placement.includes")));
        }
    }

    for (_, spec) in specs(document).into_iter().filter(|(name, _)| names.contains(name)) {
        spec["placement"]["includes"] = json!([row.node]);
    }
    Ok(None)
}
