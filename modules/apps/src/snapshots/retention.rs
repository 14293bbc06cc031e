//! Limits the number of an app's snapshots. Nodes also delete them by age and for space, and stores by their own rules.

use std::collections::BTreeMap;

use palisade_contract::{Context, Result};
use palisade_jobs::Step;
use palisade_plan::snapshots::AGE_MAX;
use palisade_state::{Tx, View};
use palisade_volumes::snapshots::discard;

use super::{Occasion, Snapshot, chooser::taken_on_leaving};
use crate::records::AppRow;

/// Deploys within this time of another may be attempts to repair it.
const REPAIR_MS: u64 = 2 * 3_600_000;

/// How many the nodes keep. That of the last backup makes the next one quick.
const fn kept_on_nodes(occasion: Occasion) -> usize {
    match occasion {
        Occasion::Manual => 20,
        Occasion::Deploy => 5,
        Occasion::Hourly => 24,
        Occasion::Backup => 1,
        Occasion::Restore => usize::MAX,
    }
}

/// The id of the snapshot from before the deploys that have not succeeded.
fn before_failures(cx: &Context, view: &View, app: &AppRow) -> Result<Option<String>> {
    let Some(good) = app.last_good(cx, view)? else { return Ok(None) };
    Ok(taken_on_leaving(cx, view, app, good.version)?.map(|snapshot| snapshot.id))
}

/// The ids of the snapshots that are worth more than a new one. A deploy that succeeded can be bad too.
pub fn spared_for_space(cx: &Context, view: &View, app: &AppRow) -> Result<Vec<String>> {
    let since_ms = view.clock().wall_ms.saturating_sub(REPAIR_MS);
    let before_repairs = Snapshot::usable(view, app)?
        .into_iter()
        .rfind(|snapshot| snapshot.occasion == Occasion::Deploy && snapshot.at_ms >= since_ms)
        .map(|snapshot| snapshot.id);

    Ok(before_failures(cx, view, app)?.into_iter().chain(before_repairs).collect())
}

/// Discards the oldest snapshots of each kind, and forgets those that nothing has any more.
pub fn apply(step: &Step<'_>, tx: &mut Tx, app: &AppRow) -> Result<()> {
    let view = tx.view().clone();
    let mut spared = Vec::from_iter(app.latest(&view)?.restore.map(|restore| restore.snapshot));
    spared.extend(before_failures(step.cx, &view, app)?);

    let mut counts = BTreeMap::new();
    for mut snapshot in Snapshot::all(tx, app)? {
        let count = counts.entry(snapshot.occasion).or_insert(0);
        *count += 1;
        let is_surplus =
            *count > kept_on_nodes(snapshot.occasion) && !spared.contains(&snapshot.id);
        if is_surplus && snapshot.parts.iter().any(|part| part.capture().is_some()) {
            discard(step, tx, &mut snapshot.parts)?;
            snapshot.save(tx, app)?;
        }

        // Until then, its volumes may come back from the trash.
        let is_old =
            u128::from(view.clock().wall_ms.saturating_sub(snapshot.at_ms)) >= AGE_MAX.as_millis();
        if (is_surplus || is_old) && !snapshot.is_whole(&view, &app.tenant)? {
            snapshot.delete(tx, app)?;
        }
    }
    Ok(())
}
