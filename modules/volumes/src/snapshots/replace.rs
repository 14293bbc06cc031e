//! Fills new volumes from the parts of a snapshot, and gives them the names of the volumes that they replace.

use std::{
    collections::BTreeMap,
    ops::ControlFlow::{Break, Continue},
};

use palisade_contract::{Code, Context, Error, NodeId, Result, node::Node};
use palisade_instances::{
    upkeep::Failover,
    volumes::{self, VOLUMES, VolumeRow},
};
use palisade_jobs::{Outcome, Step};
use palisade_plan::{volume_names::Role, volumes::Work};
use palisade_state::{Tx, View};
use palisade_workloads::volume_users::{Users, require_volume_quota};
use serde::{Deserialize, Serialize};

use super::{Local, Part};
use crate::{
    claims,
    disks::older,
    errand::{Errand, PATIENT},
    fill, history, switch,
};

/// A volume that is to get the data of a part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Replacement {
    /// The volume's name. In a clone, it differs from the part's.
    pub name: String,
    /// Its data.
    pub part: Part,
}

impl Replacement {
    /// See the fields.
    #[must_use]
    pub fn new(name: String, part: Part) -> Self {
        Self { name, part }
    }
}

/// The volumes that a job has claimed in order to replace some by others.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Replacing {
    copies: Vec<NewCopy>,
    /// The ids of the volumes that have their names.
    old: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct NewCopy {
    id: String,
    node: NodeId,
    /// What fills it.
    work: Work,
}

/// The node for parts that were on one node. That is the same, unless they must all come from a store.
fn site(cx: &Context, view: &View, tenant: &str, batch: &[&Replacement]) -> Result<Node> {
    let mut reader = None;
    for Replacement { part, .. } in batch {
        match part.reader(cx, view) {
            Ok(node) => reader = Some(node),
            Err(refusal) if part.backup(view, tenant)?.is_none() => return Err(refusal),
            Err(_) => {}
        }
    }
    let names = Vec::from_iter(batch.iter().map(|wanted| wanted.part.name.clone()));
    reader.map_or_else(|| fill::site(cx, view, (tenant, &names), None), Ok)
}

fn new_copy(
    cx: &Context,
    view: &View,
    tenant: &str,
    wanted: &Replacement,
    node: &Node,
) -> Result<(VolumeRow, Work)> {
    let Replacement { name, part } = wanted;
    let mut copy = claims::new_copy(cx, view, (tenant, name), Role::Restored, node);
    copy.upkeep.failover = failover_of(view, tenant, name)?;
    copy.upkeep.bytes = Some(part.bytes);
    if *name == part.name {
        copy.upkeep.lineage.clone_from(&part.lineage);
        let known = history::of(view, (tenant, name))?.unwrap_or_default();
        older::spare_newer_backups(cx, &mut copy, part.at_ms, &known.backups);
    }

    let volume = copy.id.clone();
    let work = match part.backup(view, tenant)? {
        Some((store, backup)) if part.reader(cx, view).is_err() => {
            Work::Restore { store, name: part.name.clone(), backup: Some(backup.id), volume }
        }
        _ => Work::Fill {
            volume,
            source: part.volume.clone(),
            snapshot: part.capture().map(str::to_owned),
        },
    };
    Ok((copy, work))
}

/// A copy is of the same kind as the volume that it replaces. If its specs want another, it is converted afterwards.
fn failover_of(view: &View, tenant: &str, name: &str) -> Result<Option<Failover>> {
    Ok(volumes::find(view, tenant, name)?.and_then(|volume| volume.upkeep.failover))
}

impl Replacing {
    /// Creates the copies, and claims them and the volumes that they replace. Fails with `CONFLICT` while another job has
    /// one of those.
    pub fn begin(
        cx: &Context,
        tx: &mut Tx,
        job: &str,
        tenant: &str,
        wanted: &[Replacement],
    ) -> Result<Self> {
        let view = tx.view().clone();
        let names = Vec::from_iter(wanted.iter().map(|wanted| wanted.name.clone()));
        require_volume_quota(&view, tenant, &names)?;

        let mut batches: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for replacement in wanted {
            batches.entry(&replacement.part.node).or_default().push(replacement);
        }

        let mut replacing = Self::default();
        let mut claimed = Vec::new();
        for batch in batches.values() {
            let node = site(cx, &view, tenant, batch)?;
            let mut copies = Vec::new();
            for replacement in batch {
                let (copy, work) = new_copy(cx, &view, tenant, replacement, &node)?;
                replacing.copies.push(NewCopy { id: copy.id.clone(), node: node.id.clone(), work });
                copies.push(copy);
            }
            let old = switch::take_replaced(cx, tx, &copies)?;
            replacing.old.extend(old.iter().map(|volume| volume.id.clone()));
            claimed.extend(copies.into_iter().chain(old));
        }
        claims::give(tx, claimed, job, "restore")?;
        Ok(replacing)
    }

    fn claimed_copies(&self, tx: &mut Tx, job: &str) -> Result<Vec<VolumeRow>> {
        claims::claimed(tx, job, self.copies.iter().map(|copy| &copy.id))
    }

    /// Fills one copy after another. It uses the step's memo.
    pub fn fill(&self, step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
        let mut rows = self.claimed_copies(tx, &step.reference.job)?;
        let mut errand: Errand = step.memo()?.unwrap_or_default();
        let mut outcome = Outcome::Done;

        for (copy, row) in self.copies.iter().zip(&mut rows).skip(errand.round as usize) {
            errand.pool = row.pool();
            match errand.poll(step, tx, (&copy.node, PATIENT), copy.work.clone())? {
                Continue(_) => row.used = true,
                Break(other) => {
                    if let (Outcome::Failed(_), Work::Restore { name, .. }) = (&other, &copy.work) {
                        history::set_suspect(tx, (step.tenant, name), true)?;
                    }
                    let doing = format!("filling a copy of {}", row.plain_name());
                    claims::tell(step, std::slice::from_mut(row), &doing, errand.bytes);
                    outcome = other;
                    break;
                }
            }
        }
        step.remember(&errand)?;
        claims::save(tx, &rows)?;
        Ok(outcome)
    }

    /// Whether a task has one of the volumes that are to be replaced.
    pub fn has_task(&self, step: &Step<'_>, tx: &mut Tx) -> Result<bool> {
        let old = claims::claimed(tx, &step.reference.job, &self.old)?;
        Ok(Users::of(tx, &old)?.has_task())
    }

    /// Gives all copies their names. Returns the volumes that they replace, as the parts of another snapshot.
    pub fn switch(&self, step: &Step<'_>, tx: &mut Tx) -> Result<Vec<Part>> {
        let job = &step.reference.job;
        let mut old = claims::claimed(tx, job, &self.old)?;
        let mut new = self.claimed_copies(tx, job)?;
        for copy in &mut new {
            if copy.upkeep.is_missing {
                return Err(Error::new(
                    Code::InvalidState,
                    format!("{} is missing from its node", copy.name),
                ));
            }
            copy.upkeep.is_incomplete = false;
        }

        new.sort_by(|a, b| a.node.cmp(&b.node));
        for of_node in new.chunk_by_mut(|a, b| a.node == b.node) {
            switch::swap_in(step.cx, tx, &mut old, of_node)?;
        }
        switch::mark_moment(tx, &mut old, job)?;

        let parts = old
            .iter()
            .filter(|volume| volume.used)
            .map(|volume| Part::new(volume, Local::Replaced))
            .collect();
        claims::save(tx, &[old, new].concat())?;
        self.release(tx, job)?;
        Ok(parts)
    }

    /// Ends the job's claims. Copies that have not been switched to are deleted.
    pub fn release(&self, tx: &mut Tx, job: &str) -> Result<()> {
        for id in self.copies.iter().map(|copy| &copy.id).chain(&self.old) {
            if let Some(volume) = tx.get(&VOLUMES, id)?
                && volume.upkeep.job.as_deref() == Some(job)
            {
                claims::release(tx, volume)?;
                tx.enqueue(palisade_instances::upkeep::UPKEEP_KIND, id)?;
            }
        }
        Ok(())
    }
}
