//! Takes a volume out of its node's trash.

use std::{collections::BTreeSet, ops::ControlFlow::Break};

use palisade_contract::{Context, NodeId, Result, Warning};
use palisade_instances::{
    disks::DISKS,
    upkeep::Storage,
    volumes::{self, VOLUMES, VolumeRow},
};
use palisade_jobs::{Outcome, Step, StepSpec};
use palisade_node_config::{
    volume_names::{Role, owner, shared_scope},
    volumes::Work,
};
use palisade_state::{Tx, View};
use palisade_workloads::volume_users::require_volume_quota;

use crate::{
    claims::{self, Prepared},
    copies,
    errand::{Errand, PATIENT},
};

pub(crate) const UNDELETE: &str = "volume.undelete";
const MOMENT_PREFIX: &str = "deleted=";
/// The volumes of one command reach the trash within this time, because each waits for its instances to stop.
const TOGETHER_MS: u64 = 60_000;

/// `former` is the record that the volume had.
pub(crate) fn prepare(cx: &Context, tx: &mut Tx, former: &VolumeRow) -> Result<Prepared> {
    let node = claims::home(cx, tx.view(), former)?;
    // After a cluster restore it can still have its record.
    let has_record = tx.get(&VOLUMES, &former.id)?.is_some();
    let mut volume = if has_record { claims::take(cx, tx, former)? } else { former.clone() };
    // The step gives it this name back, unless another volume has that by then.
    let name = volume.name.clone();
    if !has_record {
        require_volume_quota(tx.view(), &former.tenant, std::slice::from_ref(&former.name))?;
        let disk = tx.get(&DISKS, &former.disk_key())?.unwrap_or_default().disk;
        volume.set_storage(Storage::of_disk(&disk));
        volume.begin_filling(Role::Undeleted);
        if let Some((trashed_ms, _)) = disk.trash_ms {
            volume.upkeep.moment = Some(moment_of_deletion(tx.view(), trashed_ms)?);
        }
    }

    let steps = vec![StepSpec::new("undelete", UNDELETE)];
    let data = (node.id, &former.id, &name);
    Prepared::new(("undelete", &name), steps, &data, vec![volume])
}

/// The deleted volumes of the same instance or app, unless their names are in use again.
fn related_in_trash(view: &View, volume: &VolumeRow) -> Result<BTreeSet<String>> {
    let name = volume.plain_name();
    let mut related = BTreeSet::new();
    for (_, row) in DISKS.all(view)? {
        let other = row.value;
        let is_related = other.tenant == volume.tenant
            && other.name != name
            && owner(&other.name) == owner(name)
            && shared_scope(&other.name) == shared_scope(name);
        if is_related
            && other.is_deleted_original()
            && !other.is_orphan
            && volumes::find(view, &other.tenant, &other.name)?.is_none()
        {
            related.insert(other.name);
        }
    }
    Ok(related)
}

/// What a copy shares with those that were deleted with it, so that a switch takes all of them.
fn moment_of_deletion(view: &View, trashed_ms: u64) -> Result<String> {
    let is_near = |moment: &String| {
        let at_ms = moment.strip_prefix(MOMENT_PREFIX).and_then(|ms| ms.parse::<u64>().ok());
        at_ms.is_some_and(|at_ms| at_ms.abs_diff(trashed_ms) < TOGETHER_MS)
    };
    let mut moments = VOLUMES.all(view)?.into_iter().filter_map(|(_, row)| row.value.upkeep.moment);
    Ok(moments.find(is_near).unwrap_or_else(|| format!("{MOMENT_PREFIX}{trashed_ms}")))
}

pub(crate) fn step(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let (node, id, name): (NodeId, String, String) = claims::data(step)?;
    let mut volume = claims::claimed(tx, &step.reference.job, [&id])?.pop().unwrap_or_default();

    let mut errand: Errand = step.memo()?.unwrap_or_default();
    let polled = errand.poll(step, tx, (&node, PATIENT), Work::Undelete { volume: id })?;
    step.remember(&errand)?;
    if let Break(outcome) = polled {
        return Ok(outcome);
    }

    volume.undelete();
    copies::keep(tx, &mut volume, Some(name).filter(|name| Role::of(name) != Role::Standby))?;
    if let Some(mut row) = tx.get(&DISKS, &volume.disk_key())? {
        row.is_orphan = false;
        row.disk.trash_ms = None;
        tx.put(&DISKS, &row.key(), &row)?;
    }

    let name = &volume.name;
    let flag = claims::tenant_flag(step.tenant);
    step.say(match volume.is_aside() {
        true if Role::of(name) == Role::Orphaned => format!(
            "it is back as a copy that nothing uses; download its files with `palisade volume cp {name}: DIRECTORY`"
        ),
        true => format!("it is back as a copy that nothing uses; switch to it with `palisade volume switch {name}{flag}`"),
        false => format!("{name} is back on {}", volume.node_name),
    });
    let left = Vec::from_iter(related_in_trash(tx.view(), &volume)?).join(" ");
    if !left.is_empty() {
        let warning = format!(
            "related volumes are still in the trash, and would start empty beside {name}; to bring them back too, run \
             `palisade volume undelete {left}{flag}`"
        );
        step.warn(Warning::Harmless, warning);
    }
    claims::save(tx, &[volume])?;
    Ok(Outcome::Done)
}
