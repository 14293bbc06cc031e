//! Deletes a snapshot: its captures, the volumes that a restore has set aside as it, and on request its backups. The apps
//! module decides whether it waits in the trash first.

use std::{
    collections::BTreeMap,
    ops::ControlFlow::{Break, Continue},
};

use palisade_contract::{Code, Context, Error, NodeId, Result, rebuild::Rebuild};
use palisade_instances::volumes::{self, Expiry, VolumeRow};
use palisade_jobs::{JobRecord, Outcome, Step, StepSpec};
use palisade_node_config::volumes::{Backup, Work};
use palisade_state::Tx;
use palisade_workloads::volume_users::discard_volume;
use serde::{Deserialize, Serialize};

use super::{Local, Part, discard, skip_trash};
use crate::{
    claims::{self, Prepared},
    errand::{self, Errand, PATIENT},
    fill, history,
};

/// The template of the job. Its subject is the app.
pub const DELETION_TEMPLATE: &str = "delete-snapshot";
pub(crate) const DELETE: &str = "volume.deleteSnapshot";
/// How long a snapshot or a backup stays in the trash, by the cluster's clock.
pub const TRASH_MS: u64 = 48 * 3_600_000;

#[derive(Default, Serialize, Deserialize)]
struct Data {
    /// As they were before the call.
    parts: Vec<Part>,
    backups: Vec<NamedBackup>,
    /// The parts that only go to the trash.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    trashed: Vec<Part>,
    #[serde(default)]
    purges: bool,
}

/// A backup, and the node that deletes it.
#[derive(Serialize, Deserialize)]
struct NamedBackup {
    node: NodeId,
    store: String,
    /// The volume's name.
    name: String,
    id: String,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Memo {
    has_discarded: bool,
    errand: Errand,
}

/// The deletion of one snapshot of an app.
#[derive(Clone, Copy, Debug, Default)]
pub struct Deleting<'a> {
    /// The app's tenant.
    pub tenant: &'a str,
    /// The app's name.
    pub app: &'a str,
    /// Who has asked for it. Empty once its time in the trash is over.
    pub by: &'a str,
    /// Its backups go too.
    pub with_backups: bool,
    /// The volumes that were set aside as it skip their nodes' trash, and even a full store is pruned.
    pub purges: bool,
}

impl Deleting<'_> {
    /// Takes the parts from their nodes, and starts the job that deletes the files. The caller saves the parts. Fails with
    /// `CONFLICT` while another job has a volume that it needs.
    pub fn start(self, cx: &Context, tx: &mut Tx, parts: &mut [Part]) -> Result<JobRecord> {
        let mut data = Data { parts: parts.to_vec(), purges: self.purges, ..Data::default() };
        let mut claimed = Vec::new();
        for part in parts {
            if part.local == Local::Replaced
                && let Some(copy) = part.holder(tx.view())?
            {
                claims::take(cx, tx, &copy)?;
                discard_volume(tx, &copy.id)?;
                if self.purges {
                    skip_trash(tx, &copy.id)?;
                }
            }
            part.forget_node();

            if self.with_backups
                && let Some(stored) = part.backup(tx.view(), self.tenant)?
            {
                // Deleting locks the repository, which a backup of the volume would need too.
                let live = volumes::find_in(tx, self.tenant, &part.name)?;
                let live = live.map(|volume| claims::take(cx, tx, &volume)).transpose()?;
                data.backups.push(plan_backup(cx, tx, (self.tenant, part), live.as_ref(), stored)?);
                claimed.extend(live);
            }
        }
        self.submit(cx, tx, &data, claimed)
    }

    /// Marks the backups as deleted, and starts the job that tells the nodes. All data stays.
    pub fn start_in_trash(self, cx: &Context, tx: &mut Tx, parts: &[Part]) -> Result<JobRecord> {
        let until = Expiry::after(tx.view(), TRASH_MS);
        for part in parts.iter().filter(|_| self.with_backups) {
            let entry = part.backup_id().map(|id| (id.to_owned(), until));
            history::change(tx, (self.tenant, &part.name), |known| known.deleted.extend(entry))?;
        }
        self.submit(cx, tx, &Data { trashed: parts.to_vec(), ..Data::default() }, Vec::new())
    }

    fn submit(
        self,
        cx: &Context,
        tx: &mut Tx,
        data: &Data,
        claimed: Vec<VolumeRow>,
    ) -> Result<JobRecord> {
        let steps = vec![StepSpec::new("delete", DELETE)];
        let mut job = Prepared::new((DELETION_TEMPLATE, self.app), steps, data, claimed)?;
        self.tenant.clone_into(&mut job.request.tenant);
        job.submit(cx, tx, self.by)
    }
}

/// Tells the nodes that the captures of one snapshot are in the trash, and does not wait. A node that misses it only gives
/// them up later for space.
pub fn note_trashed(step: &Step<'_>, tx: &mut Tx, parts: &[Part]) -> Result<()> {
    let captures = parts.iter().filter_map(|part| part.node.as_ref().zip(part.capture()));
    for (node, id) in BTreeMap::from_iter(captures) {
        errand::notify(step, tx, node, id, Work::Trash { snapshots: vec![id.to_owned()] })?;
    }
    Ok(())
}

/// Chooses the node that deletes a part's backup, or says why none can.
fn plan_backup(
    cx: &Context,
    tx: &Tx,
    (tenant, part): (&str, &Part),
    live: Option<&VolumeRow>,
    (store, backup): (String, Backup),
) -> Result<NamedBackup> {
    let view = tx.view();
    Rebuild::require_active(view, "delete backups")?;
    // `REBUILD-3`
    if backup.is_foreign || part.is_foreign {
        let detail = format!("another cluster made backup {} of {}", backup.id, part.name);
        return Err(Error::new(Code::InvalidState, detail).hint("delete it with restic"));
    }

    let node = match live.and_then(|volume| claims::home(cx, view, volume).ok()) {
        Some(home) => home,
        None => fill::site(cx, view, (tenant, std::slice::from_ref(&part.name)), None)?,
    };
    Ok(NamedBackup { node: node.id, store, name: part.name.clone(), id: backup.id })
}

pub(crate) fn step(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let mut data: Data = claims::data(step)?;
    let mut memo: Memo = step.memo()?.unwrap_or_default();
    if !std::mem::replace(&mut memo.has_discarded, true) {
        discard(step, tx, &mut data.parts)?;
        note_trashed(step, tx, &data.trashed)?;
    }

    let outcome = delete_backups(step, tx, &mut memo.errand, &data)?;
    step.remember(&memo)?;
    Ok(outcome)
}

fn delete_backups(
    step: &mut Step<'_>,
    tx: &mut Tx,
    errand: &mut Errand,
    data: &Data,
) -> Result<Outcome> {
    for NamedBackup { node, store, name, id } in data.backups.iter().skip(errand.round as usize) {
        step.say(format!("deleting backup {id} of {name}"));
        let work = Work::DeleteBackup {
            store: store.clone(),
            name: name.clone(),
            backup: id.clone(),
            is_purge: data.purges,
        };
        let left = match errand.poll(step, tx, (node, PATIENT), work)? {
            Break(outcome) => return Ok(outcome),
            Continue(report) => {
                // A list that is cut would not show that it has gone.
                history::change(tx, (step.tenant, name), |known| {
                    known.trash.remove(id);
                    known.backups.retain(|backup| !report.is_cut || backup.id != *id);
                })?;
                history::listed(tx, (step.tenant, name), store, &report)?
            }
        };
        // restic also succeeds if the store refuses deletes.
        if left.iter().any(|backup| backup.id == *id) {
            return Ok(Outcome::Failed(format!(
                "store {store} still has backup {id} of {name}; check that its key may delete objects"
            )));
        }

        if let Some(mut volume) = volumes::find_in(tx, step.tenant, name)?
            && let Some(last) = volume.upkeep.last_backup.take_if(|last| last.id == *id)
        {
            let previous =
                left.iter().find(|backup| !backup.is_foreign && backup.lineage == last.lineage);
            volume.upkeep.last_backup = previous.cloned();
            claims::save(tx, &[volume])?;
        }
        history::set(tx, (step.tenant, name), store, left)?;
    }
    step.say("deleted");
    Ok(Outcome::Done)
}
