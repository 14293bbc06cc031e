//! Takes a volume out of its node's trash.

use std::ops::ControlFlow::Break;

use palisade_contract::{Context, NodeId, Result};
use palisade_instances::{
    disks::DISKS,
    upkeep::Failover,
    volumes::{self, VOLUMES, VolumeRow},
};
use palisade_jobs::{Outcome, Step, StepSpec};
use palisade_plan::{volume_names::Role, volumes::Work};
use palisade_state::Tx;
use palisade_workloads::volume_users::require_volume_quota;

use crate::{
    claims::{self, Prepared},
    errand::{Errand, PATIENT},
};

pub(crate) const UNDELETE: &str = "volume.undelete";

/// `former` is the record that the volume had.
pub(crate) fn prepare(cx: &Context, tx: &mut Tx, former: &VolumeRow) -> Result<Prepared> {
    let node = claims::home(cx, tx.view(), former)?;
    // After a cluster restore it can still have its record.
    let volume = if tx.get(&VOLUMES, &former.id)?.is_some() {
        claims::take(cx, tx, former)?
    } else {
        require_volume_quota(tx.view(), &former.tenant, std::slice::from_ref(&former.name))?;
        let mut volume = former.clone();
        volume.upkeep.is_incomplete = true;
        let disk = tx.get(&DISKS, &former.disk_key())?.unwrap_or_default().disk;
        volume.upkeep.failover = disk.is_pool.then(Failover::default);
        volume
    };
    let mut claimed = volume.clone();
    if claimed.upkeep.is_incomplete {
        claimed.set_role(Role::Undeleted);
    }
    let (steps, data) =
        (vec![StepSpec::new("undelete", UNDELETE)], (node.id, &volume.id, &volume.name));
    Prepared::new(("undelete", &volume.name), steps, &data, vec![claimed])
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

    volume.upkeep.is_incomplete = false;
    volume.upkeep.is_missing = false;
    if volumes::find_in(tx, step.tenant, &name)?.is_none() && Role::of(&name) != Role::Standby {
        volume.name = name;
    }
    if let Some(mut row) = tx.get(&DISKS, &volume.disk_key())? {
        row.is_orphan = false;
        row.disk.trash_ms = None;
        tx.put(&DISKS, &row.key(), &row)?;
    }

    let (name, flag) = (&volume.name, claims::tenant_flag(step.tenant));
    step.say(match volume.is_aside() {
        true if Role::of(name) == Role::Orphaned => format!(
            "it is back as a copy that nothing uses; download its files with `palisade volume cp {name}: DIRECTORY`"
        ),
        true => format!("it is back as a copy that nothing uses; switch to it with `palisade volume switch {name}{flag}`"),
        false => format!("{name} is back on {}", volume.node_name),
    });
    claims::save(tx, &[volume])?;
    Ok(Outcome::Done)
}
