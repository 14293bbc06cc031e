//! Names the snapshots that a call would break.
//!
//! That is only reported if the user has named the data that goes, or if it can come back from the trash. Nearly every
//! replaced volume holds automatic snapshots, and deleting one has never needed a flag.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Context, Result,
    harms::{self, Harm, HarmCheck, HarmKind},
};
use palisade_instances::volumes::VolumeRow;
use palisade_node_config::volume_names::Role;
use palisade_state::{Changes, Tx, View};
use palisade_volumes::snapshots::{Part, check_volumes, deleted_volumes, removed_copies};

use super::{Occasion, SNAPSHOTS, Snapshot, trash};
use crate::records::{APPS, scoped};

/// How many snapshots a message names.
const NAMED_MAX: usize = 8;

pub(crate) fn check() -> HarmCheck {
    check_volumes(of_deleted_volumes)
}

/// The snapshots of one app that are whole now, and will not be.
struct Loss {
    app: String,
    snapshots: Vec<Snapshot>,
    /// They are whole again once their volumes are undeleted.
    goes_to_trash: bool,
}

impl Loss {
    /// What a tenant's apps lose with the parts that pass a test. A part that a store has too is not lost.
    fn find(tx: &mut Tx, tenant: &str, is_lost: &dyn Fn(&Part) -> bool) -> Result<Vec<Self>> {
        let view = tx.view().clone();
        let mut by_app: BTreeMap<String, Vec<Snapshot>> = BTreeMap::new();
        for (key, row) in SNAPSHOTS.with_prefix(&view, scoped(tenant, "").as_bytes())? {
            let mut is_broken = false;
            for part in row.value.parts.iter().filter(|part| is_lost(part)) {
                is_broken |= part.backup(&view, tenant)?.is_none();
            }
            // The transaction may be deleting this very snapshot.
            if is_broken
                && let Some(snapshot) = tx.get(&SNAPSHOTS, &key)?
                && snapshot.is_whole(&view, tenant)?
                && trash::until_ms(&view, tenant, &key, &snapshot)?.is_none()
            {
                let app = key.rsplit('/').nth(1).unwrap_or_default();
                by_app.entry(app.to_owned()).or_default().push(snapshot);
            }
        }
        Ok(by_app
            .into_iter()
            .map(|(app, snapshots)| Self { app, snapshots, goes_to_trash: false })
            .collect())
    }

    /// What is lost with all that these volumes hold.
    fn with(tx: &mut Tx, volumes: &[VolumeRow]) -> Result<Vec<Self>> {
        let is_lost = |part: &Part| volumes.iter().any(|volume| volume.id == part.volume);
        let is_purge =
            volumes.iter().any(|volume| volume.deletion.as_ref().is_some_and(|how| how.purges));
        let mut all = Vec::new();
        for tenant in BTreeSet::from_iter(volumes.iter().map(|volume| &volume.tenant)) {
            for mut loss in Self::find(tx, tenant, &is_lost)? {
                // The snapshots of a clone or a preview do not outlast it.
                let app = APPS.get(tx.view(), &scoped(tenant, &loss.app))?;
                loss.goes_to_trash = !is_purge && app.is_some_and(|app| !app.value.is_disposable());
                all.push(loss);
            }
        }
        Ok(all)
    }

    /// Whether it includes a snapshot that must not go with this copy unasked.
    fn needs_consent(&self, copy: &VolumeRow) -> bool {
        let Some(deletion) = &copy.deletion else { return false };
        // Deleting a restore's snapshot discards its copies, which the user has then not named.
        let is_unnamed = deletion.is_automatic && copy.role() == Role::Replaced;
        // A move has named the snapshots that expire with its source, and purging that is how users free a full disk.
        let is_for_good = deletion.purges && copy.expiry().is_none();
        self.snapshots.iter().any(|snapshot| {
            let is_held = snapshot.parts.iter().any(|part| part.volume == copy.id);
            is_held
                && match snapshot.occasion {
                    Occasion::Manual => true,
                    Occasion::Restore => false,
                    Occasion::Deploy | Occasion::Hourly | Occasion::Backup => {
                        is_for_good || is_unnamed
                    }
                }
        })
    }

    /// The CLI prints a harm with this kind of subject even though it is allowed.
    fn harm(mut self, when: &str) -> Harm {
        self.snapshots.sort_by_key(|snapshot| {
            (snapshot.occasion != Occasion::Manual, std::cmp::Reverse(snapshot.at_ms))
        });
        let named = self.snapshots.iter().take(NAMED_MAX).map(|snapshot| snapshot.id.as_str());
        let ids = Vec::from_iter(named);
        let which = match (self.snapshots.len(), ids.join(", ")) {
            (1, id) => format!("snapshot {id}"),
            (..=NAMED_MAX, ids) => format!("snapshots {ids}"),
            (count, ids) => format!("snapshots {ids} and {} more", count - NAMED_MAX),
        };

        let message = if self.goes_to_trash {
            format!("the trash gets {which} of app {} {when}", self.app)
        } else {
            format!("app {} loses {which} {when}", self.app)
        };
        Harm::new(HarmKind::DeleteData, format!("snapshot/{}", ids.join(",")), message)
            .needing_no_consent()
    }
}

fn of_deleted_volumes(cx: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    let deleted = deleted_volumes(tx.view(), changes)?;
    let copies = removed_copies(tx, changes)?;

    let mut harms = Vec::new();
    for loss in Loss::with(tx, &deleted)? {
        let parts = || loss.snapshots.iter().flat_map(|snapshot| &snapshot.parts);
        let holders = deleted.iter().filter(|volume| parts().any(|part| part.volume == volume.id));
        let names = Vec::from_iter(holders.map(|volume| volume.name.as_str())).join(", ");
        let when = format!("with volume {names}");

        let needs_consent = copies.iter().any(|copy| loss.needs_consent(copy))
            && !cx.consent().explicit_kinds().contains(&HarmKind::DeleteData);
        harms.push(match (needs_consent, harms::is_real_call(cx)) {
            (false, _) => loss.harm(&when),
            // A dry run cannot be told from a job or a reconciler here, and those have nobody to ask.
            (true, false) => loss.harm(&format!("{when}; that needs --allow delete-data")),
            (true, true) => loss
                .harm(&when)
                .hint("keep it for as long as you need them")
                .needing_explicit_consent(),
        });
    }
    Ok(harms)
}

/// See [`palisade_volumes::snapshots::AppSnapshots::losses`].
pub(crate) fn of_parts(
    view: &View,
    tenant: &str,
    is_lost: &dyn Fn(&Part) -> bool,
    when: &str,
) -> Result<Vec<Harm>> {
    let losses = Loss::find(&mut Tx::new(view.clone()), tenant, is_lost)?;
    Ok(losses.into_iter().map(|loss| loss.harm(when)).collect())
}
