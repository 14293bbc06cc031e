//! The operations that every job uses to give a volume other data or another node: create a copy, fill it, and switch.

use palisade_contract::{Code, Context, Error, NodeId, Result, node::Node};
use palisade_instances::volumes::{self, Grounds, VolumeRow};
use palisade_jobs::{Outcome, Step};
use palisade_node_config::{volume_names::Role, volumes::Work};
use palisade_state::{Tx, View};
use palisade_workloads::{
    apps::Apps,
    volume_users::{Group, Users},
};
use serde_json::json;

use crate::{
    claims,
    disks::conflict,
    errand::{Errand, PATIENT, Polled},
    failover, history,
    proof::Proof,
};

/// How often an import waits again for its user's connection, which makes about a minute.
const IMPORT_RETRIES: u32 = 7;

/// A volume that its job is to fill, on a node.
pub(crate) fn create(
    cx: &Context,
    view: &View,
    (tenant, name): (&str, &str),
    role: Role,
    node: &Node,
) -> VolumeRow {
    let mut copy = VolumeRow::new(cx, view, tenant, name.to_owned());
    copy.begin_filling(role);
    copy.node = Some(node.id.clone());
    copy.node_name = node.name.clone();
    copy
}

/// Starts or follows the work that fills a copy on its node. The caller saves the copy.
pub(crate) fn fill(
    step: &mut Step<'_>,
    tx: &mut Tx,
    errand: &mut Errand,
    (copy, node): (&mut VolumeRow, &NodeId),
    work: &Work,
) -> Result<Polled> {
    let retries = match work {
        Work::Receive => IMPORT_RETRIES,
        // After a failure the copy is read again, which takes too long while instances are stopped.
        Work::Copy { is_last: true, .. } => 0,
        _ => PATIENT,
    };
    errand.pool = copy.pool();
    let polled = errand.poll(step, tx, (node, retries), work.clone())?;

    match (&polled, work) {
        (Polled::Continue(report), _) => {
            copy.used = !report.is_unused;
            // A backup's size includes holes, so a restored volume is measured.
            if report.backups.is_empty() {
                copy.upkeep.bytes = Some(report.bytes);
            }
        }
        (Polled::Break(Outcome::Failed(_)), Work::Restore { name, .. }) => {
            history::set_suspect(tx, (step.tenant, name), true)?;
        }
        (Polled::Break(_), _) => {}
    }
    Ok(polled)
}

/// Lets a filled copy outlast its job. It gets `name` unless another volume has that. The caller saves it.
pub(crate) fn keep(tx: &mut Tx, copy: &mut VolumeRow, name: Option<String>) -> Result<()> {
    copy.finish_filling();
    if let Some(name) = name
        && volumes::find_in(tx, &copy.tenant, &name)?.is_none()
    {
        copy.name = name;
        recall_last_backup(tx.view(), copy)?;
    }
    Ok(())
}

/// Backups outlive their volume, so data that comes back under its name has them again.
fn recall_last_backup(view: &View, volume: &mut VolumeRow) -> Result<()> {
    let known = history::of(view, (&volume.tenant, &volume.name))?.unwrap_or_default();
    let mut usable = known.usable(&known.store).into_iter();
    let newest = usable.find(|backup| !backup.is_foreign && backup.lineage == volume.lineage());
    volume.upkeep.last_backup = volume.upkeep.last_backup.take().or(newest);
    Ok(())
}

/// The volumes that these copies would replace, if a job can have them now.
pub(crate) fn take_replaced(
    cx: &Context,
    tx: &mut Tx,
    copies: &[VolumeRow],
) -> Result<Vec<VolumeRow>> {
    let mut old = Vec::new();
    for copy in copies {
        let found = volumes::find_in(tx, &copy.tenant, copy.plain_name())?;
        let is_lost = match &found {
            Some(volume) => crate::rebuild::is_lost(cx, tx.view(), volume)?,
            None => false,
        };
        // The rows that a restore writes at its start are like those of a move, so the harm check cannot tell.
        if let Some(apps) = cx.optional_service::<dyn Apps>().filter(|_| !is_lost) {
            apps.check_restore(tx, &copy.tenant, copy.plain_name())?;
        }
        if let Some(found) = found {
            old.push(claims::take(cx, tx, &found)?);
        }
    }
    check(cx, tx.view(), copies)?;
    crate::snapshots::losses::announce_switch(cx, tx.view(), copies, &old)?;
    Ok(old)
}

/// The volumes that a job replaces, and the copies that take their names.
pub(crate) struct Exchange {
    pub old: Vec<VolumeRow>,
    pub new: Vec<VolumeRow>,
}

impl Exchange {
    /// Fails unless the job still has all the volumes with these ids.
    pub(crate) fn claimed(tx: &mut Tx, job: &str, old: &[String], new: &[String]) -> Result<Self> {
        Ok(Self { old: claims::claimed(tx, job, old)?, new: claims::claimed(tx, job, new)? })
    }

    /// Sets the old volumes aside, and gives the copies their names and schedules. Their instances are replaced.
    pub(crate) fn switch(&mut self, cx: &Context, tx: &mut Tx, proof: &Proof) -> Result<()> {
        self.new.sort_by(|a, b| a.node.cmp(&b.node));
        for of_node in self.new.chunk_by(|a, b| a.node == b.node) {
            check(cx, tx.view(), of_node)?;
        }

        for copy in &mut self.new {
            let name = copy.plain_name().to_owned();
            let current = volumes::find_in(tx, &copy.tenant, &name)?.map(|volume| volume.id);
            let replaced = self.old.iter_mut().find(|volume| volume.name == name);
            if current.as_ref() != replaced.as_ref().map(|volume| &volume.id) {
                return Err(Error::new(
                    Code::Conflict,
                    format!("volume {name} was created or deleted meanwhile"),
                ));
            }
            keep(tx, copy, None)?;
            replace(cx, tx, replaced, copy, Grounds::Proof(proof))?;
        }
        Ok(())
    }

    /// As [`Self::switch`], for copies with other data. It records that a user's job has replaced the volumes together.
    pub(crate) fn switch_data(
        &mut self,
        step: &Step<'_>,
        tx: &mut Tx,
        proof: &Proof,
    ) -> Result<()> {
        self.switch(step.cx, tx, proof)?;

        let moment = (self.old.len() > 1).then(|| step.reference.job.clone());
        for volume in &mut self.old {
            volume.upkeep.moment.clone_from(&moment);
            failover::restored::decide(tx, volume)?;
        }
        Ok(())
    }

    pub(crate) fn save(&self, tx: &mut Tx) -> Result<()> {
        claims::save(tx, &self.old)?;
        claims::save(tx, &self.new)
    }
}

/// Refuses copies that would leave an instance with volumes on two nodes, or on one that it cannot use.
fn check(cx: &Context, view: &View, copies: &[VolumeRow]) -> Result<()> {
    let Some(first) = copies.first() else { return Ok(()) };
    let Some(id) = &first.node else { return Ok(()) };
    let node = claims::node(cx, view, &first.tenant, id.as_str())?;
    let group =
        Group::of(view, &first.tenant, copies.iter().map(|copy| copy.plain_name().to_owned()))?;

    let stays = |volume: &&VolumeRow| copies.iter().all(|copy| copy.plain_name() != volume.name);
    if let Some(other) =
        group.volumes.iter().filter(stays).chain(copies).find(|volume| volume.node != first.node)
    {
        let detail = format!(
            "volume {} is needed on {} too, but is on {}",
            other.name, node.name, other.node_name
        );
        let mut whole = copies.to_vec();
        for volume in group.volumes.iter().filter(stays) {
            let rivals = conflict::rivals(&mut Tx::new(view.clone()), volume)?;
            whole.extend(rivals.into_iter().find(|rival| rival.node == first.node));
        }
        let hint = if whole.len() > copies.len() {
            let all = claims::names(&whole);
            let flag = claims::tenant_flag(&first.tenant);
            format!("choose the copies on that node together: `palisade volume switch {all}{flag}`")
        } else if copies.iter().any(|copy| copy.id == other.id) {
            "one switch takes the copies of one node; switch to each node's copies separately"
                .to_owned()
        } else {
            "name it as well, or delete it with `palisade volume rm`".to_owned()
        };
        return Err(Error::new(Code::InvalidState, detail).hint(hint));
    }

    let mut leaves = false;
    for volume in group.volumes.iter().filter(|volume| volume.node != first.node) {
        leaves |= !crate::rebuild::is_lost(cx, view, volume)?;
    }
    match group
        .exclusion(&node)
        .or(group.anchor().filter(|_| leaves))
        .or(group.pool_refusal(cx, view)?)
    {
        Some(why) => Err(Error::new(
            Code::InvalidState,
            format!("the instances cannot run on {}: {why}", node.name),
        )),
        None => Ok(()),
    }
}

/// Gives one copy its plain name, and sets aside the volume that had it. The caller saves both.
pub(crate) fn replace(
    cx: &Context,
    tx: &mut Tx,
    replaced: Option<&mut VolumeRow>,
    copy: &mut VolumeRow,
    grounds: Grounds<'_>,
) -> Result<()> {
    conflict::choose(tx, copy)?;
    copy.take_name();

    if let Some(replaced) = replaced {
        set_aside(cx, tx, replaced, grounds)?;

        // Backups belong to the name, so the schedule goes on without a gap.
        let from = &mut replaced.upkeep;
        let to = &mut copy.upkeep;
        to.schedule = std::mem::take(&mut from.schedule);
        to.store = from.store.take();
        to.next_backup_ms = from.next_backup_ms.take();
        to.backup_due_ms = from.backup_due_ms.take();
        to.last_backup = from.last_backup.take().or(to.last_backup.take());
    }
    recall_last_backup(tx.view(), copy)?;

    let data = json!({ "volume": copy.id, "name": copy.name, "node": copy.node });
    tx.publish("volume.switched", &copy.tenant, format!("volume/{}", copy.id), &data);
    Ok(())
}

/// Takes a volume's name from it, and has its instances replaced. The caller saves it.
pub(crate) fn set_aside(
    cx: &Context,
    tx: &mut Tx,
    replaced: &mut VolumeRow,
    grounds: Grounds<'_>,
) -> Result<()> {
    let users = Users::of(tx, std::slice::from_ref(replaced))?;
    users.release(cx, tx, replaced)?;
    replaced.set_aside(cx, tx.view(), grounds);
    Ok(())
}
