//! Deletes a snapshot that a user has named: its captures, the volumes that a restore has set aside as it, and on
//! request its backups.

use std::ops::ControlFlow::{Break, Continue};

use palisade_contract::{Code, Context, Error, MethodContext, NodeId, Result, rebuild::Rebuild};
use palisade_instances::volumes::{self, VolumeRow};
use palisade_jobs::{JobRecord, Outcome, Step, StepSpec};
use palisade_node_config::volumes::{Backup, Work};
use palisade_state::Tx;
use palisade_workloads::volume_users::discard_volume;
use serde::{Deserialize, Serialize};

use super::{Local, Part, discard};
use crate::{
    claims::{self, Prepared},
    errand::{Errand, PATIENT},
    fill, history,
};

/// The template of the job. Its subject is the app.
pub const DELETION_TEMPLATE: &str = "delete-snapshot";
pub(crate) const DELETE: &str = "volume.deleteSnapshot";

#[derive(Serialize, Deserialize)]
struct Data {
    /// As they were before the call.
    parts: Vec<Part>,
    backups: Vec<NamedBackup>,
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

/// Takes the parts of an app's snapshot from their nodes, and starts the job that deletes the files. The caller saves the
/// parts. Fails with `CONFLICT` while another job has a volume that it needs.
pub fn start_deletion(
    cx: &MethodContext,
    tx: &mut Tx,
    (tenant, app): (&str, &str),
    parts: &mut [Part],
    with_backups: bool,
) -> Result<JobRecord> {
    let mut data = Data { parts: parts.to_vec(), backups: Vec::new() };
    let mut claimed = Vec::new();
    for part in parts {
        if part.local == Local::Replaced
            && let Some(copy) = part.holder(tx.view())?
        {
            claims::take(&cx.context, tx, &copy)?;
            discard_volume(tx, &copy.id)?;
        }
        part.forget_node();

        if with_backups && let Some(stored) = part.backup(tx.view(), tenant)? {
            // Deleting locks the repository, which a backup of the volume would need too.
            let live = volumes::find_in(tx, tenant, &part.name)?;
            let live = live.map(|volume| claims::take(&cx.context, tx, &volume)).transpose()?;
            data.backups.push(plan_backup(&cx.context, tx, (tenant, part), live.as_ref(), stored)?);
            claimed.extend(live);
        }
    }

    let steps = vec![StepSpec::new("delete", DELETE)];
    let mut job = Prepared::new((DELETION_TEMPLATE, app), steps, &data, claimed)?;
    tenant.clone_into(&mut job.request.tenant);
    job.submit(&cx.context, tx, &cx.principal.name)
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
    }

    let outcome = delete_backups(step, tx, &mut memo.errand, &data.backups)?;
    step.remember(&memo)?;
    Ok(outcome)
}

fn delete_backups(
    step: &mut Step<'_>,
    tx: &mut Tx,
    errand: &mut Errand,
    backups: &[NamedBackup],
) -> Result<Outcome> {
    for NamedBackup { node, store, name, id } in backups.iter().skip(errand.round as usize) {
        step.say(format!("deleting backup {id} of {name}"));
        let work =
            Work::DeleteBackup { store: store.clone(), name: name.clone(), backup: id.clone() };
        let left = match errand.poll(step, tx, (node, PATIENT), work)? {
            Break(outcome) => return Ok(outcome),
            Continue(report) => report.backups,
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
