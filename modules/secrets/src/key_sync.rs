//! Keeps this replica's encryption keys in step with the cluster: fetches, reports and removes
//! them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use palisade_contract::{Context, Error, Result, secrets::SecretKeys};
use palisade_state::View;

use crate::{
    keyring::file_name,
    records::{HOLDERS, HolderRow, KeyState, RING_KEY, RingRow},
    rotation::KEYS_KIND,
};

/// The poll interval. A poll writes nothing if nothing changed.
const POLL: Duration = Duration::from_secs(1);
/// Polls to wait before retrying a failed key fetch.
const RETRY_POLLS: u32 = 10;

/// The background task that syncs keys.
#[derive(Debug, Default)]
pub(crate) struct Keeper {
    ended: AtomicBool,
}

impl Keeper {
    /// Polls until [`Keeper::end`] is called.
    pub async fn keep(&self, cx: &Context, keys: &Arc<dyn SecretKeys>) {
        let (mut warned, mut waits, mut is_stuck) = (false, 0, false);
        loop {
            cx.rt.sleep(POLL).await;
            if self.ended.load(Ordering::Acquire) {
                return;
            }
            let view = cx.store.view();
            // Reports cannot be committed until the cluster is formed.
            if view.formation().is_none() {
                continue;
            }
            if waits == 0 {
                match fetch_missing(&view, keys).await {
                    Ok(missing) if missing.is_empty() => warned = false,
                    Ok(missing) => {
                        waits = RETRY_POLLS;
                        if !std::mem::replace(&mut warned, true) {
                            let files: Vec<String> =
                                missing.iter().map(|id| format!("pki/{}", file_name(id))).collect();
                            tracing::warn!(
                                files = files.join(", "),
                                "this replica lacks encryption keys for secrets, and no reachable \
                                 replica has them; it will keep asking. If they are lost \
                                 everywhere, copy these files into its data directory"
                            );
                        }
                    }
                    Err(error) => {
                        waits = RETRY_POLLS;
                        tracing::warn!(%error, "failed to store an encryption key");
                    }
                }
            }
            waits = waits.saturating_sub(1);
            let stuck = remove_dropped(&view, keys).err();
            if let Some(error) = stuck.as_ref().filter(|_| !is_stuck) {
                tracing::warn!(%error, "failed to delete a dropped encryption key from pki/; will retry");
            }
            is_stuck = stuck.is_some();
            if let Err(error) = report(cx, &view, keys).await {
                tracing::debug!(%error, "failed to report which encryption keys this replica has; will retry");
            }
        }
    }

    /// Stops [`Keeper::keep`] at its next poll.
    pub fn end(&self) {
        self.ended.store(true, Ordering::Release);
    }
}

/// Fetches the needed keys that this replica lacks. Returns the IDs that are still missing.
async fn fetch_missing(view: &View, keys: &Arc<dyn SecretKeys>) -> Result<Vec<String>> {
    let ring = RingRow::of(view)?;
    let lacks = || {
        let lacking = ring.keys.iter().filter(|key| key.is_needed() && !keys.has(&key.id));
        lacking.map(|key| key.id.clone()).collect::<Vec<String>>()
    };
    let wanted = lacks();
    if !wanted.is_empty() {
        keys.fetch(wanted).await?;
    }
    Ok(lacks())
}

/// Deletes dropped keys. A failure on one key does not stop the others from being deleted.
pub(crate) fn remove_dropped(view: &View, keys: &Arc<dyn SecretKeys>) -> Result<()> {
    let (ring, mut ended) = (RingRow::of(view)?, Ok(()));
    for key in ring.keys.iter().filter(|key| key.state == KeyState::Dropped && keys.has(&key.id)) {
        match keys.forget(&key.id) {
            Ok(()) => tracing::info!(
                key = key.id,
                version = key.version,
                "deleted a dropped encryption key"
            ),
            Err(error) => {
                ended = Err(Error::new(
                    error.code,
                    format!("{}: {}", file_name(&key.id), error.detail),
                ));
            }
        }
    }
    ended
}

/// Reports this replica's keys if they changed. On the leader, also requests the first key.
pub(crate) async fn report(cx: &Context, view: &View, keys: &Arc<dyn SecretKeys>) -> Result<()> {
    let ring = RingRow::of(view)?;
    let status = cx.store.status();
    let is_wanted = ring.in_state(KeyState::Current).is_none()
        && ring.in_state(KeyState::Pending).is_none()
        && view.work(KEYS_KIND, RING_KEY).is_none()
        && status.leader == Some(status.replica);
    let needed = ring.keys.iter().filter(|key| key.is_needed() && keys.has(&key.id));
    let mut held: Vec<String> = needed.map(|key| key.id.clone()).collect();
    held.sort_unstable();
    let me = cx.store.replica().0;
    let reported = HOLDERS.get(view, &me)?.map(|row| row.value.keys).unwrap_or_default();
    let is_member = status.members.iter().any(|member| member.id.0 == me);
    if !is_wanted && (reported == held || !is_member) {
        return Ok(());
    }
    cx.commit(|tx| {
        let before = tx.get(&HOLDERS, &me)?.map(|row| row.keys).unwrap_or_default();
        if before != held {
            tx.put(&HOLDERS, &me, &HolderRow { keys: held.clone() })?;
        }
        Ok(tx.enqueue(KEYS_KIND, RING_KEY)?)
    })
    .await?;
    Ok(())
}
