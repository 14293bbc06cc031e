//! Data that stays on a node, but that its service no longer gets.

use std::collections::BTreeSet;

use palisade_contract::{
    Finding, Result, Severity,
    harms::{Harm, HarmKind},
    removal::Loss,
};
use palisade_instances::volumes::{self, VolumeRow};
use palisade_node_config::volume_names::is_of_file;
use palisade_state::{Tx, View};

use super::SpecChange;
use crate::{
    adoption::{self, Adoption},
    lookup::instances_of,
    plan::image_data,
    records::{InstanceRow, WORKLOADS},
    spec::{FileVolume, WorkloadSpec},
    versions,
};

/// A volume with data that a workload has stopped mounting.
struct Left {
    volume: VolumeRow,
    path: String,
    /// The volume that is mounted at that path now.
    successor: Option<String>,
}

pub(super) fn data(tx: &mut Tx, change: &SpecChange) -> Result<Vec<Harm>> {
    let Some(before) = &change.before else { return Ok(Vec::new()) };
    let mut harms = Vec::from_iter(abandoned_image_data(tx.view(), change, before)?);
    let Some(after) = change.after.as_ref().filter(|after| after.task.mounts != before.task.mounts)
    else {
        return Ok(harms);
    };

    for Left { volume, path, successor } in left_volumes(tx, before, after)? {
        let (workload, name) = (&after.name, &volume.name);
        let message = match successor {
            // The user switches to data that they have prepared, or back.
            Some(new) if volumes::find_in(tx, &after.tenant, &new)?.is_some() => continue,
            Some(new) => {
                format!("{workload} gets the new volume {new} at {path}, but its data is in {name}")
            }
            None if is_of_file(name) => {
                format!("{workload} no longer gets its written file, which stays in {name}")
            }
            None => format!("{workload} no longer gets its data at {path}, which stays in {name}"),
        };
        let harm = Harm::new(HarmKind::StrandData, format!("volume/{name}"), message);
        let harm = harm.hint(if is_of_file(name) {
            FileVolume::HOW_TO_KEEP
        } else {
            "to use that data, mount its volume again"
        });
        // A rollback across an adoption looks harmless, but its service would start with an empty `VOLUME`.
        let is_adopted = adoption::has_adopted(tx.view(), &volume)?;
        harms.push(if is_adopted {
            harm.needing_explicit_consent()
        } else {
            harm.possibly_temporary()
        });
    }

    if after.task.container.keeps_image_volumes() {
        for instance in instances_of(tx.view(), &change.id)? {
            if instance.is_counted() && instance.has_image_data() {
                harms.extend(hidden_image_data(tx.view(), &instance, after)?);
            }
        }
    }
    Ok(harms)
}

/// The volumes with data that `before` mounts, and that neither `after` nor another workload does.
fn left_volumes(tx: &mut Tx, before: &WorkloadSpec, after: &WorkloadSpec) -> Result<Vec<Left>> {
    let (kept, mut left) = (after.volumes(), Vec::new());
    for mount in &before.task.mounts {
        let Some(old) = before.volume_of(mount).filter(|old| !kept.contains(old)) else { continue };
        let replacement = after.task.mounts.iter().find(|new| new.path == mount.path);
        let new = replacement.and_then(|new| after.volume_of(new));

        // The first instance stands for all. A shared volume's name does not depend on it.
        let instance = format!("{}-1", before.name);
        let found = volumes::find_in(tx, &before.tenant, &volumes::name(&instance, &old))?;
        let Some(volume) = found.filter(|volume| volume.used || volume.maybe_used) else {
            continue;
        };
        if !volume.is_shared() || !is_mounted(tx, &volume)? {
            let successor = new.map(|new| volumes::name(&instance, &new));
            left.push(Left { volume, path: mount.path.clone(), successor });
        }
    }
    Ok(left)
}

/// Whether any workload mounts a shared volume.
fn is_mounted(tx: &mut Tx, volume: &VolumeRow) -> Result<bool> {
    Ok(tx.scan(&WORKLOADS, &[])?.iter().any(|(_, workload)| {
        !workload.removing
            && workload.spec.tenant == volume.tenant
            && workload.spec.shared_volumes().contains(&volume.name)
    }))
}

/// A named volume returns with its workload. The data in an image's `VOLUME` does not.
fn abandoned_image_data(
    view: &View,
    change: &SpecChange,
    before: &WorkloadSpec,
) -> Result<Option<Harm>> {
    let setting = change.after.as_ref().and_then(|after| after.task.container.keep_image_volumes);
    if !before.task.container.keeps_image_volumes() || setting == Some(true) {
        return Ok(None);
    }
    if !instances_of(view, &change.id)?.iter().any(|row| row.is_counted() && row.has_image_data()) {
        return Ok(None);
    }

    let name = &before.name;
    let message = format!("{name} leaves data behind in {}", image_data::PLACE);
    let harm = Harm::new(HarmKind::StrandData, format!("workload/{name}"), message)
        .hint("to keep the data, stop the service instead, or first move it to a named volume");
    let is_asked_for = setting == Some(false);
    Ok(Some(if is_asked_for { harm.needing_no_consent() } else { harm }))
}

/// The mounts that take the place of an instance's data.
fn hidden_image_data(
    view: &View,
    instance: &InstanceRow,
    spec: &WorkloadSpec,
) -> Result<Vec<Harm>> {
    let adoptions = Adoption::of_instance(view, spec, instance)?;
    let mut harms = Vec::new();
    for mount in image_data::covering(instance, spec) {
        let (name, path) = (&instance.name, &mount.path);
        let subject = format!("instance/{name}");
        let message = format!(
            "the mount at {path} would hide the data that {name} has there, in {}",
            image_data::PLACE
        );
        let harm = Harm::new(HarmKind::StrandData, subject.clone(), message);
        let Some(volume) = spec.volume_of(mount).filter(|_| mount.seed.is_none()) else {
            let hint =
                format!("first copy the data there, as with `palisade cp {name}:{path} DIR`");
            harms.push(harm.hint(hint));
            continue;
        };

        let volume = volumes::name(name, &volume);
        if adoptions.iter().any(|adoption| adoption.name == volume) {
            continue;
        }
        // The user switches to data that they have prepared, as the hint below says.
        if !adoption::is_new(view, &spec.tenant, &volume)? {
            harms.push(harm.needing_no_consent());
            continue;
        }

        let message = format!(
            "the new volume {volume} would hide the data that {name} has at {path}, in {}",
            image_data::PLACE
        );
        let hint = match &instance.place {
            Some(place) => format!(
                "while nothing writes there, run `palisade cp {name}:{path} ./saved` and \
                 `palisade volume cp ./saved {volume}: --node {}`",
                place.node_name
            ),
            None => format!("add the mount once {name} runs with that data again"),
        };
        let harm = Harm::new(HarmKind::StrandData, subject, message);
        harms.push(harm.hint(hint).needing_explicit_consent());
    }
    Ok(harms)
}

/// Reports the volumes that an earlier version of a workload mounted, until they are mounted again or deleted.
pub(crate) fn finding(view: &View) -> Result<Option<Finding>> {
    // Only these can have left a volume, and reading the versions of all others would be slow.
    let mut owners = BTreeSet::new();
    let mut tenants_with_unused_shared = BTreeSet::new();
    for (_, volume) in volumes::VOLUMES.all(view)? {
        let volume = volume.value;
        if volume.is_shared() && volume.users.is_empty() {
            tenants_with_unused_shared.insert(volume.tenant);
        } else if let Some((workload, _)) = crate::relocation::owner(&volume.name) {
            owners.insert(workload.to_owned());
        }
    }
    if owners.is_empty() && tenants_with_unused_shared.is_empty() {
        return Ok(None);
    }

    let (mut trial, mut names) = (Tx::new(view.clone()), BTreeSet::new());
    for (_, workload) in WORKLOADS.all(view)? {
        let (workload, spec) = (&workload.value, &workload.value.spec);
        let is_candidate =
            owners.contains(&spec.name) || tenants_with_unused_shared.contains(&spec.tenant);
        if workload.removing || !is_candidate {
            continue;
        }

        let mut earlier = versions::all(view, &workload.id)?;
        earlier.dedup_by_key(|(_, version)| version.spec.volumes());
        for (_, version) in earlier {
            for Left { volume, .. } in left_volumes(&mut trial, &version.spec, spec)? {
                names.insert(match volume.tenant.as_str() {
                    "" => volume.name,
                    tenant => format!("{}@{tenant}", volume.name),
                });
            }
        }
    }

    let count = u64::try_from(names.len()).ok();
    Ok(Loss::of("volume", names).map(|volumes| Finding {
        check: "volumes.unmounted".to_owned(),
        severity: Severity::Warning,
        message: format!("workloads have stopped mounting their data in {volumes}"),
        fix:
            "mount each again, or delete it with `palisade volume rm NAME` if you no longer need it"
                .to_owned(),
        count,
    }))
}
