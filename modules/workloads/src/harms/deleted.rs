//! The volumes and backups that a change deletes.

use palisade_contract::{
    Context, Result,
    harms::{Harm, HarmKind},
    time::rfc3339,
};
use palisade_instances::{
    disks::DISKS,
    volumes::{VOLUMES, VolumeRow},
};
use palisade_state::{Changes, Tx, View};
use serde_json::json;

use super::SpecChange;
use crate::effects::{self, Transition};

/// What happens to a volume's data, from the least harmful.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    Kept,
    Trashed,
    Purged,
}

/// An automatic deletion only discards a spare copy, such as the source of a finished move or a clone's old data.
fn fate(volume: &VolumeRow) -> Fate {
    match &volume.deletion {
        None => Fate::Kept,
        Some(deletion) if deletion.is_automatic => Fate::Kept,
        Some(deletion) if deletion.purges => Fate::Purged,
        Some(_) => Fate::Trashed,
    }
}

pub(super) fn volumes(_: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    let mut harms = Vec::new();
    for change in changes.of(&VOLUMES)? {
        let earlier = change.before.as_ref().map_or(Fate::Kept, fate);
        let Some(volume) = change.after.filter(|volume| fate(volume) > earlier) else { continue };

        let purges = fate(&volume) == Fate::Purged;
        let mut effect = effects::of_volume(&volume.name, &volume.id, purges);
        // A purge cannot be undone, so its approval covers only the data as it was when requested.
        if purges && let Some(row) = tx.get(&DISKS, &volume.disk_key())? {
            let deleted_at = row.disk.trash_ms.map(|(since_ms, _)| rfc3339(since_ms));
            let data = json!({ "deletedAt": deleted_at, "generation": row.disk.generation() });
            effect = effect.changing(&data, &json!({}));
        }

        let how = if purges { " permanently" } else { "" };
        let message = format!("this would delete volume {}{how}", volume.name);
        let harm = Harm::new(HarmKind::DeleteData, effect.subject.clone(), message);
        harms.push(harm.with_effect(effect));
    }
    Ok(harms)
}

fn transition(change: &SpecChange) -> Transition<'_> {
    (change.before.as_ref(), change.after.as_ref())
}

pub(super) fn backups(cx: &Context, view: &View, changes: &[SpecChange]) -> Result<Vec<Harm>> {
    let transitions = Vec::from_iter(changes.iter().map(transition));
    let at_risk = effects::lost_backups(cx, view, &transitions)?;
    if at_risk.is_empty() {
        return Ok(Vec::new());
    }
    let lowered = effects::lowered_retention(cx, view, &transitions)?;

    let mut harms = Vec::new();
    for effect in at_risk {
        let subject = effect.subject.clone();
        let mut harm = if lowered.iter().any(|other| other.subject == subject) {
            let message = format!("a lower `backup.keep` would delete backups of {subject}");
            Harm::new(HarmKind::DeleteData, subject, message)
                .hint("deploy a spec that keeps as many backups of it as now")
        } else {
            let message = format!("the new schedule may push backups of {subject} out sooner");
            Harm::new(HarmKind::DeleteData, subject, message).needing_no_consent()
        };
        // The workload that now decides about a shared volume may be the next to go.
        if changes.iter().any(|change| change.after.is_none()) {
            harm = harm.possibly_temporary();
        }
        harms.push(harm.with_effect(effect));
    }
    Ok(harms)
}
