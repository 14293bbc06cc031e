//! Decides how a volume is backed up: as a spec says, or else as the cluster's setting does.
#![expect(clippy::missing_errors_doc, reason = "each function fails if a record cannot be read")]

use std::collections::BTreeSet;

use palisade_contract::{Result, risks::abridged};
use palisade_instances::volumes::{self, VolumeRow};
use palisade_node_config::volume_names::is_workspace;
use palisade_state::View;

use super::image_data;
use crate::{
    backup_setting,
    effects::rules,
    records::WorkloadRow,
    relocation::{candidates, owner},
    spec::{BackupConsistency, BackupSpec, WorkloadSpec},
};

/// How a volume is backed up.
pub struct Policy {
    /// The workload whose `backup` applies. Under the cluster's setting it is the volume's owner, or empty if that is shared.
    pub workload: String,
    /// That `backup`, with the cluster's schedule and store if it has none.
    pub spec: BackupSpec,
    /// The names of the volumes that are backed up together with this one, which is among them.
    pub volumes: BTreeSet<String>,
    /// No spec has a `backup` for the volume, so all of this comes from the cluster's setting.
    pub is_of_setting: bool,
    /// The store comes from the cluster's setting.
    pub inherits_store: bool,
}

/// How a volume is backed up, if it is. If several specs say so, the first workload by name decides.
pub fn policy(view: &View, volume: &VolumeRow) -> Result<Option<Policy>> {
    if is_workspace(&volume.name) || image_data::is_left_over(view, volume)? {
        return Ok(None);
    }
    let Some(mut policy) = as_written(view, volume)? else { return Ok(None) };

    // Nobody has asked for such a volume, so its backup neither stops the instance nor runs commands in it.
    if volume.is_of_image() {
        policy.volumes = crate::image_volumes::kept_with(view, &volume.tenant, &volume.name)?;
        policy.spec.before.clear();
        policy.spec.after.clear();
        if policy.spec.consistency() != BackupConsistency::Live {
            policy.spec.consistency = Some(BackupConsistency::Pause);
        }
    }
    Ok(Some(policy))
}

fn as_written(view: &View, volume: &VolumeRow) -> Result<Option<Policy>> {
    let workloads = candidates(view, &volume.tenant, &volume.name)?;
    let own = workloads.iter().find_map(|row| of_spec(&row.spec, volume));
    let Some(setting) = backup_setting::read(view)? else { return Ok(own) };

    let mut policy = match own {
        Some(own) => own,
        None if follows_setting(&workloads, volume) => Policy {
            workload: owner(&volume.name).map_or("", |(workload, _)| workload).to_owned(),
            spec: BackupSpec { consistency: setting.consistency, ..BackupSpec::default() },
            volumes: group(view, volume, workloads)?,
            is_of_setting: true,
            inherits_store: true,
        },
        None => return Ok(None),
    };

    if policy.spec.schedule.is_none() {
        policy.spec.schedule = Some(setting.schedule);
        policy.spec.time_zone = policy.spec.time_zone.or(setting.time_zone);
    }
    // A schedule that has begun without naming a store stays with the one that has its backups.
    let has_begun = !volume.upkeep.schedule.is_empty() && volume.upkeep.store.is_none();
    policy.inherits_store |= policy.spec.store.is_none() && !has_begun;
    if policy.inherits_store {
        policy.spec.store = Some(setting.store);
    }
    Ok(Some(policy))
}

/// Whether a workload that writes to a volume has a `backup` that leaves it out, and no other has one that covers it.
/// A workspace is always left out.
pub fn is_opted_out(view: &View, volume: &VolumeRow) -> Result<bool> {
    if is_workspace(&volume.name) || image_data::is_left_over(view, volume)? {
        return Ok(true);
    }
    let workloads = candidates(view, &volume.tenant, &volume.name)?;
    Ok(workloads.iter().any(|row| decides(&row.spec, volume))
        && workloads.iter().all(|row| rules(&row.spec, &volume.name).is_none()))
}

/// The warning for the volumes that these specs will create with no backup schedule, unless they opt out.
pub fn new_volume_warning(
    view: &View,
    tenant: &str,
    specs: &[&WorkloadSpec],
) -> Result<Option<String>> {
    if backup_setting::read(view)?.is_some() {
        return Ok(None);
    }

    let mut written = BTreeSet::new();
    let mut settled = BTreeSet::new();
    for spec in specs {
        for name in (1..=spec.count).flat_map(|number| written_by(spec, number)) {
            let is_settled = match specs.iter().find_map(|other| rules(other, &name)) {
                Some(backup) => backup.schedule.is_some(),
                None => spec.backup.is_some(),
            };
            if is_settled || volumes::find(view, tenant, &name)?.is_some() {
                settled.insert(name.clone());
            }
            written.insert(name);
        }
    }

    let names = Vec::from_iter(&written - &settled);
    let subject = match names.as_slice() {
        [] => return Ok(None),
        [name] => format!("new volume {name} has"),
        _ => format!("new volumes {} have", abridged(&names)),
    };
    let has_standby = specs.iter().any(|spec| spec.needs_standby());
    let lack = if has_standby { "no backup" } else { "one copy and no backup" };
    Ok(Some(format!(
        "{subject} {lack}; a cluster admin turns on backups with `palisade cluster backups set URL`"
    )))
}

/// The number of the instance that a volume belongs to. The first stands for all that share one.
pub(super) fn instance_number(volume: &VolumeRow) -> u32 {
    owner(&volume.name).map_or(1, |(_, number)| number)
}

/// The names of the volumes that an instance can write to.
pub(super) fn written_by(spec: &WorkloadSpec, number: u32) -> BTreeSet<String> {
    let instance = format!("{}-{number}", spec.name);
    let mounts = spec.task.volume_mounts().filter(|mount| !mount.read_only);
    mounts
        .filter_map(|mount| spec.volume_of(mount))
        .map(|held| volumes::name(&instance, &held))
        .collect()
}

fn writes_to(spec: &WorkloadSpec, volume: &VolumeRow) -> bool {
    written_by(spec, instance_number(volume)).contains(&volume.name)
}

fn of_spec(spec: &WorkloadSpec, volume: &VolumeRow) -> Option<Policy> {
    let backup = rules(spec, &volume.name)?;
    let number = instance_number(volume);
    if !volume.is_shared() && !volume.is_of_image() && number > spec.count {
        return None;
    }

    let instance = format!("{}-{number}", spec.name);
    Some(Policy {
        workload: spec.name.clone(),
        spec: backup.clone(),
        volumes: spec.backed_up().map(|held| volumes::name(&instance, &held)).collect(),
        is_of_setting: false,
        inherits_store: false,
    })
}

/// Whether a spec covers a volume, or leaves it out.
fn decides(spec: &WorkloadSpec, volume: &VolumeRow) -> bool {
    spec.backup.is_some()
        && (volume.is_of_image() || writes_to(spec, volume) || rules(spec, &volume.name).is_some())
}

/// A found volume does not: it may be outdated, and its backup would be the one that a restore chooses.
fn follows_setting(workloads: &[WorkloadRow], volume: &VolumeRow) -> bool {
    !volume.is_aside()
        && !volume.awaits_owner()
        && !workloads.iter().any(|row| decides(&row.spec, volume))
}

/// The volumes under the setting that their writers connect with this one. Each of them has the same group, so an
/// instance stops once for all that it writes to, and gets them back from one moment.
fn group(view: &View, first: &VolumeRow, workloads: Vec<WorkloadRow>) -> Result<BTreeSet<String>> {
    let mut members = BTreeSet::from([first.name.clone()]);
    let mut queue = vec![(first.clone(), workloads)];
    while let Some((volume, workloads)) = queue.pop() {
        let mut names = BTreeSet::new();
        for row in workloads.iter().filter(|row| writes_to(&row.spec, &volume)) {
            let numbers =
                owner(&volume.name).map_or(1..=row.spec.count.max(1), |(_, own)| own..=own);
            names.extend(numbers.flat_map(|number| written_by(&row.spec, number)));
        }

        for name in &names - &members {
            let Some(other) = volumes::find(view, &first.tenant, &name)? else { continue };
            let workloads = candidates(view, &first.tenant, &name)?;
            if other.used && other.node == first.node && follows_setting(&workloads, &other) {
                members.insert(name);
                queue.push((other, workloads));
            }
        }
    }
    Ok(members)
}
