//! What a change of workloads does, for the plan that approvers see.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use palisade_contract::{
    Context, Result,
    effects::{Effect, REMOVES_VOLUMES, REMOVES_WORKLOADS},
};
use palisade_instances::{upkeep::VolumeJobs, volumes};
use palisade_jobs::images_note;
use palisade_state::View;
use serde_json::json;

use crate::{
    relocation::{candidates, owner},
    spec::{BackupSpec, WorkloadSpec},
};

/// A workload's spec before and after a change. It has none before it is created, and after it is removed.
pub type Transition<'a> = (Option<&'a WorkloadSpec>, Option<&'a WorkloadSpec>);

/// The effect of a change on the workload itself. `id` is empty for a new one.
#[must_use]
pub fn of_workload(id: &str, (before, after): Transition<'_>) -> Effect {
    let spec = after.or(before);
    let subject = format!("workload/{}", spec.map_or("", |spec| &spec.name));
    let effect = match (before, after) {
        (_, None) => Effect::new("remove", subject).counting_as(REMOVES_WORKLOADS),
        (None, _) => Effect::new("create", subject).setting(&json!(after)),
        _ => Effect::new("update", subject).changing(&json!(before), &json!(after)),
    };
    let image = spec.and_then(|spec| spec.task.image.as_ref());
    effect.with_id(id).noting(match after {
        Some(spec) => images_note(&json!(spec), spec.app.as_ref().map_or("", |app| &app.digest)),
        None => image.map(|image| format!("image {image}")).unwrap_or_default(),
    })
}

/// The effect of a volume's deletion.
#[must_use]
pub fn of_volume(name: &str, id: &str, purges: bool) -> Effect {
    let action = if purges { "purge" } else { "remove" };
    Effect::new(action, format!("volume/{name}")).with_id(id).counting_as(REMOVES_VOLUMES)
}

/// How a spec backs a volume up. Its count is ignored, because scaling needs no approval.
pub(crate) fn rules<'a>(spec: &'a WorkloadSpec, volume: &str) -> Option<&'a BackupSpec> {
    if palisade_node_config::volume_names::image_path(volume).is_some() {
        return spec
            .backup
            .as_ref()
            .filter(|backup| backup.is_enabled() && backup.volumes.is_empty());
    }
    let instance = format!("{}-{}", spec.name, owner(volume).map_or(1, |(_, number)| number));
    let is_covered = spec.backed_up().any(|covered| volumes::name(&instance, &covered) == volume);
    if is_covered { spec.backup.as_ref() } else { None }
}

fn keep(backup: &BackupSpec) -> BTreeMap<String, u32> {
    backup.rules().into_iter().collect()
}

fn keeps_fewer(old: &BackupSpec, new: &BackupSpec) -> bool {
    let new = keep(new);
    old.rules().iter().any(|(unit, count)| new.get(unit) < Some(count))
}

/// The schedule, if it decides how far back the backups reach.
fn pace(backup: &BackupSpec) -> Option<&String> {
    backup.kept_only_by_count().and(backup.schedule.as_ref())
}

fn alters_retention((before, after): &Transition<'_>) -> bool {
    let retention = |spec: &WorkloadSpec| {
        let backup = spec.backup.as_ref()?;
        Some((backup.rules(), pace(backup).cloned(), BTreeSet::from_iter(spec.backed_up())))
    };
    before.and_then(retention) != after.and_then(retention)
}

/// The volumes that would keep fewer backups after these changes of one tenant's workloads, or whose new schedule could
/// push them out of `keep.last`.
///
/// # Errors
/// A record cannot be read.
pub fn lost_backups(cx: &Context, view: &View, changes: &[Transition<'_>]) -> Result<Vec<Effect>> {
    losses(cx, view, changes, |old, new| {
        keeps_fewer(old, new) || (pace(new).is_some() && old.schedule != new.schedule)
    })
}

/// Those of the [`lost_backups`] whose rules are lowered.
pub(crate) fn lowered_retention(
    cx: &Context,
    view: &View,
    changes: &[Transition<'_>],
) -> Result<Vec<Effect>> {
    losses(cx, view, changes, keeps_fewer)
}

fn losses(
    cx: &Context,
    view: &View,
    changes: &[Transition<'_>],
    is_loss: fn(&BackupSpec, &BackupSpec) -> bool,
) -> Result<Vec<Effect>> {
    let changes = Vec::from_iter(changes.iter().copied().filter(alters_retention));
    let specs = || changes.iter().flat_map(|(before, after)| [*before, *after]).flatten();
    let Some(tenant) = specs().next().map(|spec| &spec.tenant) else { return Ok(Vec::new()) };

    let mut names = BTreeSet::new();
    if let Some(jobs) = cx.optional_service::<dyn VolumeJobs>() {
        names.extend(jobs.backed_up(view, tenant)?);
        names.retain(|name| specs().any(|spec| rules(spec, name).is_some()));
    }
    // A store can have backups that the cluster does not know of.
    for spec in changes.iter().filter_map(|(before, _)| *before) {
        for instance in (1..=spec.count.max(1)).map(|number| format!("{}-{number}", spec.name)) {
            names.extend(spec.backed_up().map(|volume| volumes::name(&instance, &volume)));
        }
    }

    let mut lost = Vec::new();
    // By the workload that owns the volume. All shared volumes have the same candidates.
    let mut read = BTreeMap::new();
    for name in names {
        let rows = match read.entry(owner(&name).map(|(workload, _)| workload.to_owned())) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(candidates(view, tenant, &name)?),
        };

        // The first workload by name decides, as in `volume_users::policy`.
        let mut all = BTreeMap::from_iter(rows.iter().map(|row| (&row.spec.name, &row.spec)));
        let old = all.values().find_map(|spec| rules(spec, &name));
        all.retain(|workload, _| specs().all(|spec| spec.name != **workload));
        all.extend(changes.iter().filter_map(|(_, after)| *after).map(|spec| (&spec.name, spec)));
        // Without rules, all backups are kept.
        let Some(new) = all.values().find_map(|spec| rules(spec, &name)) else { continue };
        if old.is_none_or(|old| is_loss(old, new)) {
            let values =
                |backup: &BackupSpec| json!({ "keep": keep(backup), "schedule": backup.schedule });
            let old = old.map_or(json!({ "keep": "all" }), values);
            let effect = Effect::new("delete backups of", format!("volume/{name}"))
                .counting_as(REMOVES_VOLUMES);
            lost.push(effect.changing(&old, &values(new)));
        }
    }
    Ok(lost)
}
