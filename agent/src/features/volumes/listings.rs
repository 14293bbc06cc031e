//! Remembers the snapshots of repositories, because each run of restic spends half a second on deriving its key.
//!
//! A snapshot's file is named after its content. So the names in the store show whether a remembered list is complete.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use palisade_node_config::volumes::StoreAccess;
use tokio::time::timeout;

use super::{objects::Objects, restic::Restic, snapshot::Snapshot};
use crate::{
    driver::Problem,
    system::{if_found, lock},
};

const SNAPSHOTS_MAX: usize = 10_000;
const LIST_LIMIT: Duration = Duration::from_secs(2);

/// The last list of each repository, by its URL.
#[derive(Default)]
pub(super) struct Listings(Mutex<BTreeMap<String, Vec<Snapshot>>>);

/// The ids of a repository's snapshots. It has none if it does not exist.
pub(super) async fn snapshot_ids(access: &StoreAccess, name: &str) -> Result<Vec<String>, Problem> {
    let objects = Objects::open(access)?;
    let listed = objects.list(&format!("{}/{name}/snapshots/", access.directory)).await;
    let listed = if_found(listed).map_err(|error| objects.problem("list", &error))?;
    Ok(listed.map(|listing| listing.files).unwrap_or_default())
}

impl Listings {
    /// What a repository has now, if all of that is known. Otherwise restic lists it, or says why it cannot.
    pub(super) async fn current(&self, restic: &Restic) -> Option<Vec<Snapshot>> {
        let mut known = lock(&self.0).get(&restic.repository())?.clone();
        let ids =
            timeout(LIST_LIMIT, snapshot_ids(&restic.access, &restic.name)).await.ok()?.ok()?;
        known.retain(|snapshot| ids.contains(&snapshot.id));
        (!ids.is_empty() && known.len() == ids.len()).then_some(known)
    }

    pub(super) fn remember(&self, restic: &Restic, snapshots: &[Snapshot]) {
        let mut all = lock(&self.0);
        if all.values().map(|known| known.len() + 1).sum::<usize>() > SNAPSHOTS_MAX {
            all.clear();
        }
        all.insert(restic.repository(), snapshots.to_vec());
    }
}
