//! Gives workloads the volumes that nodes have made of their written [files](crate::spec::FileVolume).
//!
//! # Invariants
//! - `FILE-1` Once a file's volume is on record, each new instance that has the file gets that volume.

use std::collections::BTreeSet;

use palisade_contract::{Context, Finding, Result, Severity, removal::Loss};
use palisade_instances::{
    disks::DISKS,
    volumes::{self, VOLUMES, VolumeRow},
};
use palisade_node_config::{instance::instance_of, volume_names::is_of_file};
use palisade_state::{Tx, View, planted};

use crate::{
    lookup::instances_of,
    plan::demand::demand,
    records::{INSTANCES, RECONCILE_KIND, VERSIONS, WORKLOADS, WorkloadRow, version_key},
    relocation::candidates,
    store, versions,
};

/// Wakes the workloads that may have the file of a volume which none of them holds yet.
///
/// # Errors
/// A record cannot be read.
pub fn announce_file(tx: &mut Tx, volume: &VolumeRow) -> Result<()> {
    if !is_of_file(&volume.name) || volume.is_aside() || !volume.users.is_empty() {
        return Ok(());
    }
    for workload in candidates(tx.view(), &volume.tenant, &volume.name)? {
        if workload.spec.has_file_volumes() {
            tx.enqueue(RECONCILE_KIND, workload.id.as_str())?;
        }
    }
    Ok(())
}

/// Adds the mounts of written files to a workload's versions. That is no new version, so it restarts nothing. Returns
/// whether it has changed anything.
pub(crate) fn follow(cx: &Context, tx: &mut Tx, workload: &WorkloadRow) -> Result<bool> {
    if !workload.spec.has_file_volumes() || planted::named("written-file-ignored") {
        return Ok(false);
    }
    let view = tx.view().clone();
    let mut after = workload.clone();
    after.spec.mount_written_files(&view)?;

    let has_new_holders = give_to_first_users(cx, tx, &after)?;
    if after.spec == workload.spec && !has_new_holders {
        return Ok(false);
    }

    tx.put(&WORKLOADS, &workload.id.key(), &after)?;
    for (number, _) in versions::all(&view, &workload.id)? {
        let key = version_key(&workload.id, number);
        let Some(mut version) = tx.get(&VERSIONS, &key)? else { continue };
        let before = version.spec.clone();
        version.spec.mount_written_files(&view)?;
        if version.spec != before {
            tx.put(&VERSIONS, &key, &version)?;
        }
    }
    store::invalidate_all(tx, &instances_of(&view, &workload.id)?)?;
    Ok(true)
}

/// The instances that ran with a file when it was first written have the volume's file already, so they keep running.
fn give_to_first_users(cx: &Context, tx: &mut Tx, workload: &WorkloadRow) -> Result<bool> {
    let view = tx.view().clone();
    let mut is_given = false;
    for name in workload.spec.written_files() {
        let Some(volume) = volumes::find(&view, &workload.spec.tenant, &name)? else { continue };
        let Some(report) = DISKS.get(&view, &volume.disk_key())? else { continue };
        let ids =
            BTreeSet::from_iter(report.value.disk.first_users.iter().map(|task| instance_of(task)));

        for id in ids.into_iter().filter(|_| volume.accepts_new_users()) {
            let lacks_it = INSTANCES.get(&view, &id.to_owned())?.is_some_and(|row| {
                row.value.workload == workload.id
                    && row.value.node() == volume.node.as_ref()
                    && !row.value.volumes.contains_key(&name)
            });
            if !lacks_it {
                continue;
            }
            let Some(row) = tx.get(&INSTANCES, &id.to_owned())? else { continue };

            // It has its place, so nothing reads the request that this narrows.
            let mut request = demand(workload, row.id.clone(), false);
            let mut held = row.volumes.clone();
            held.extend(volumes::attach(cx, tx, &row.name, [&name].into_iter(), &mut request)?);
            let mut after = row.clone();
            after.instance.set_volumes(held);
            store::save(cx, tx, &row, Some(&after))?;
            is_given = true;
        }
    }
    Ok(is_given)
}

/// Reports the instances that keep their own copy of a written file, because they do not fit on its node.
pub(crate) fn finding(view: &View) -> Result<Option<Finding>> {
    let mut names = BTreeSet::new();
    for (_, volume) in VOLUMES.all(view)? {
        let volume = volume.value;
        if !is_of_file(&volume.name) || volume.is_aside() || volume.deletion.is_some() {
            continue;
        }
        for workload in candidates(view, &volume.tenant, &volume.name)? {
            if workload.spec.written_files().all(|name| name != volume.name) {
                continue;
            }
            for row in instances_of(view, &workload.id)? {
                if row.is_serving() && row.node() != volume.node.as_ref() {
                    names.insert(format!("{} ({} on {})", row.name, volume.name, volume.node_name));
                }
            }
        }
    }

    let count = u64::try_from(names.len()).ok();
    Ok(Loss::of("instance", names).map(|instances| Finding {
        check: "volumes.unshared".to_owned(),
        severity: Severity::Warning,
        message: format!("a written file is on a node that cannot take {instances}"),
        fix: "make room on that node, or bring the volumes together with `palisade volume move`; until then, each \
              has its own copy of the file"
            .to_owned(),
        count,
    }))
}
