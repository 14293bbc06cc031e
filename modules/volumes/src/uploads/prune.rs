//! The step that deletes the saved uploads that no kept backup needs.

use std::ops::ControlFlow::Break;

use palisade_contract::{Context, Result};
use palisade_jobs::{Outcome, Step};
use palisade_node_config::volumes::Work;
use palisade_state::{Tx, View};
use palisade_uploads::Inventory;

use super::{
    UPLOAD_BACKUPS, UploadBackups, key,
    routes::{Route, Routes},
};
use crate::errand::{Errand, PATIENT};

pub(super) const PRUNE: &str = "volume.pruneUploads";
/// An unused upload outlasts so many scheduled backups. The store keeps 30 of the cluster's state.
pub(super) const BACKUPS_KEPT: usize = 32;
/// It also outlasts the setting's four weekly backups of volumes.
const KEEP_MS: u64 = 35 * 24 * 3_600_000;
/// All of a tenant's uploads fit in one command with so many digits each. A collision only keeps one too long.
const PREFIX_DIGITS: usize = 8;

/// No kept backup is from before this time.
fn cutoff_ms(good_at_ms: &[u64], wall_ms: u64) -> u64 {
    let oldest_ms = good_at_ms.iter().rev().nth(BACKUPS_KEPT - 1).copied().unwrap_or(0);
    oldest_ms.min(wall_ms.saturating_sub(KEEP_MS))
}

/// One route to each store that has been used, and that backups still go to.
fn routes(cx: &Context, view: &View, row: &UploadBackups) -> Result<Vec<Route>> {
    let all = Routes::for_saving(cx, view, &row.tenant)?;
    let mut routes = Vec::new();
    for (store, node) in &row.stores {
        let mut candidates = all.preferring(std::slice::from_ref(node)).into_iter();
        routes.extend(candidates.find(|route| route.store == *store).cloned());
    }
    Ok(routes)
}

fn work(cx: &Context, view: &View, row: &UploadBackups, store: &str) -> Result<Work> {
    let used = cx.service::<Inventory>()?.used(view)?;
    let own = used.iter().filter(|upload| upload.id.tenant() == row.tenant);
    Ok(Work::PruneUploads {
        store: store.to_owned(),
        needed: own.map(|upload| upload.id.hex().chars().take(PREFIX_DIGITS).collect()).collect(),
        before_ms: cutoff_ms(&row.good_at_ms, view.clock().wall_ms),
    })
}

pub(super) fn step(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let cx = step.cx;
    let Some(row) = tx.get(&UPLOAD_BACKUPS, &key(step.tenant))? else { return Ok(Outcome::Done) };
    let (mut errand, mut left) = match step.memo()? {
        Some(memo) => memo,
        None => (Errand::default(), routes(cx, tx.view(), &row)?),
    };

    let outcome = loop {
        let Some(Route { node, store }) = left.last() else { break Outcome::Done };
        let polled =
            errand.poll_with(step, tx, (node, PATIENT), |view| work(cx, view, &row, store));
        if let Break(outcome) = polled? {
            break outcome;
        }
        left.pop();
    };
    step.remember(&(errand, left))?;
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upload_outlasts_both_the_count_and_the_age_of_kept_backups() {
        let times = Vec::from_iter((100..).take(BACKUPS_KEPT));
        assert_eq!(cutoff_ms(&times[1..], 9 * KEEP_MS), 0);
        assert_eq!(cutoff_ms(&times, 9 * KEEP_MS), 100);
        assert_eq!(cutoff_ms(&times, KEEP_MS + 7), 7);
    }
}
