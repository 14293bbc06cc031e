//! Notices when the removal of a replaced volume would take snapshots with it. Only those that a user took need
//! consent, because nearly every replaced volume has others.

use palisade_contract::{
    Context, Result,
    harms::{self, Harm, HarmCheck, HarmKind},
};
use palisade_state::{Changes, Tx};
use palisade_volumes::snapshots::{check_volumes, removed_copies};

use super::{Occasion, SNAPSHOTS};
use crate::records::scoped;

pub fn check() -> HarmCheck {
    check_volumes(find)
}

fn find(cx: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    let mut harms = Vec::new();
    if !harms::is_real_call(cx) {
        return Ok(harms);
    }

    for copy in removed_copies(tx, changes)? {
        let mut lost = Vec::new();
        let mut has_manual = false;
        for (_, row) in SNAPSHOTS.with_prefix(tx.view(), scoped(&copy.tenant, "").as_bytes())? {
            let snapshot = row.value;
            if let Some(part) = snapshot.parts.iter().find(|part| part.volume == copy.id)
                && part.backup(tx.view(), &copy.tenant)?.is_none()
                && snapshot.is_whole(tx.view(), &copy.tenant)?
            {
                has_manual |= snapshot.occasion == Occasion::Manual;
                lost.push(snapshot.id);
            }
        }
        if !lost.is_empty() {
            let message =
                format!("{} also holds these snapshots of its app: {}", copy.name, lost.join(", "));
            let harm = Harm::new(HarmKind::DeleteData, format!("volume/{}", copy.name), message)
                .hint("keep it for as long as you need them");
            harms.push(if has_manual {
                harm.needing_explicit_consent()
            } else {
                harm.needing_no_consent()
            });
        }
    }
    Ok(harms)
}
