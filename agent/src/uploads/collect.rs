//! Deletes the blobs that are no longer needed, and notices when one that the node must keep is gone.

use std::{collections::BTreeSet, fs, io, time::Duration};

use futures::FutureExt;
use palisade_node_config::{
    section::{self, Section},
    uploads::UploadId,
};
use tokio::time::{Instant, timeout};

use super::{Uploads, lock, transfer::on_disk};
use crate::{
    port::Rt,
    sections::Feed,
    system::space::{Level, Space},
};

const EVERY: Duration = Duration::from_secs(60);
/// How long an upload is kept after it was last needed. An upload that broke off can continue within this time.
const KEEP: Duration = Duration::from_secs(1800);
/// The same when space is short. It is longer than the pause in which a running container's image counts as used.
const SHORT_KEEP: Duration = Duration::from_secs(45);

impl Uploads {
    /// Follows the list of uploads in the node's spec.
    pub(crate) fn start(&self, rt: &Rt, sections: Feed) {
        if let Err(error) = self.store().remove_partials() {
            tracing::warn!(%error, "cannot delete partial uploads");
        }
        *lock(&self.0.sections) = sections;
        let (uploads, started) = (self.clone(), Instant::now());
        let task = async move {
            loop {
                let _elapsed = timeout(EVERY, uploads.0.evicted.notified()).await;
                match uploads.listed::<section::Uploads>() {
                    // Until then, it is not known what has been used lately.
                    Ok(kept) => uploads.check(kept, started.elapsed() >= KEEP).await,
                    Err(error) => tracing::error!(%error, "cannot read the list of uploads"),
                }
            }
        };
        rt.spawn("collect uploads", Box::pin(task));
    }

    fn listed<S: Section<Config = Vec<UploadId>>>(&self) -> io::Result<Vec<UploadId>> {
        Ok(S::read(&lock(&self.0.sections).current().host_config)?.unwrap_or_default())
    }

    async fn check(&self, kept: Vec<UploadId>, may_delete: bool) {
        // Being listed does not count as a use when space is short.
        let earlier = Instant::now().checked_sub(SHORT_KEEP).unwrap_or_else(Instant::now);
        let mounted = Vec::from_iter(lock(&self.0.mounted).iter().map(|one| one.upload.clone()));
        for upload in kept.iter().chain(&mounted) {
            let mut used = lock(&self.0.used);
            let (at, _) = used.entry(upload.clone()).or_insert((earlier, 0));
            *at = earlier.max(*at);
        }
        lock(&self.0.used).retain(|_, (at, _)| at.elapsed() < KEEP);
        lock(&self.0.jobs).retain(|_, outcome| outcome.clone().now_or_never().is_none());
        let uploads = self.clone();
        if may_delete && let Err(failure) = on_disk(move || uploads.remove_unused()).await {
            tracing::warn!(reason = failure.detail, "cannot delete unused uploads");
        }
        for upload in kept {
            let (store, id) = (self.store().clone(), upload.clone());
            // The request alone makes the control plane stop counting this copy, and make a new one if it needs one.
            if on_disk(move || store.missing(&id))
                .await
                .is_ok_and(|(missing, _)| !missing.is_empty())
            {
                tracing::info!(%upload, "parts of an upload are no longer on this node");
                if let Err(failure) = self.try_fetch(&upload, None, 0).await {
                    tracing::debug!(%upload, reason = failure.detail, "fetch failed");
                }
            }
        }
    }

    /// Deletes the blobs that belong to no upload in use. This blocks.
    pub(super) fn remove_unused(&self) -> io::Result<()> {
        self.remove_all_but(|| Ok(lock(&self.0.used).keys().cloned().collect()))
    }

    fn remove_all_but(
        &self,
        used: impl FnOnce() -> io::Result<BTreeSet<UploadId>>,
    ) -> io::Result<()> {
        let _collecting = lock(&self.0.collecting);
        // In this order, a blob that arrives meanwhile is either not listed or known to be needed.
        let all = self.store().all()?;
        let needed = self.store().paths(&used()?)?;
        for path in all.iter().filter(|path| !needed.contains(*path)) {
            fs::remove_file(path)?;
            tracing::info!(path = %path.display(), "unused blob removed");
            self.0.evicted.notify_one();
        }
        Ok(())
    }

    /// Deletes what it can while the disk would be low after so many more bytes. This blocks.
    pub(crate) fn free_space(&self, bytes: u64) -> io::Result<()> {
        let root = &self.store().root;
        self.evict(None, || Ok(root.exists() && Space::of(root)?.after(bytes).is_below(Level::Low)))
    }

    /// While `is_short`, deletes the uploads that the node need not keep, and then the spare ones of a tenant or of all,
    /// oldest first. This blocks.
    pub(super) fn evict(
        &self,
        tenant: Option<&str>,
        mut is_short: impl FnMut() -> io::Result<bool>,
    ) -> io::Result<()> {
        // An agent that has no spec yet does not know what it must keep.
        if !is_short()? || !lock(&self.0.sections).is_set() {
            return Ok(());
        }
        let mut spare = self.listed::<section::SpareUploads>()?;
        spare.retain(|one| tenant.is_none_or(|tenant| tenant == one.tenant()));
        for count in (0..spare.len()).step_by(1 + spare.len() / 10).chain([spare.len()]) {
            self.remove_all_but(|| {
                let mut needed = BTreeSet::from_iter(self.listed::<section::Uploads>()?);
                let recent = |(id, (at, _)): (&UploadId, &(Instant, u64))| {
                    (at.elapsed() < SHORT_KEEP).then(|| id.clone())
                };
                needed.extend(lock(&self.0.used).iter().filter_map(recent));
                spare[..count].iter().for_each(|id| _ = needed.remove(id));
                needed.extend(lock(&self.0.jobs).keys().cloned());
                Ok(needed)
            })?;
            if !is_short()? {
                break;
            }
        }
        Ok(())
    }
}
