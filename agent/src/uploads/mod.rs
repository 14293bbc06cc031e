//! Uploads: the images and files that users send to the nodes without a registry.
//!
//! A node keeps the uploads that its spec lists, and those that it has used in the last half hour. It fetches others from
//! another node through a replica, when an instance needs them. `docs/internals/uploads.md` describes the design.
#![allow(clippy::disallowed_methods, reason = "uploads are real files, and never simulated")]

mod backup;
mod bases;
mod collect;
mod import;
mod store;
#[cfg(test)]
pub(crate) mod tests;
mod transfer;
mod unpack;

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt, channel::oneshot, future::Shared};
use palisade_node_config::uploads::UploadId;
use palisade_tunnel::{Control, Failure, Tunnel};
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::{
    store::{ImageConfig, Store, require_space},
    unpack::{Listed, unpack},
};
use crate::{
    identity::Identity,
    system::{Problem, blocking, lock},
    tls,
};

/// The code of an instance whose start waits for an upload.
pub(crate) const FETCHING: &str = "UPLOAD_FETCHING";
/// How long a start waits before it reports that.
const PENDING_AFTER: Duration = Duration::from_secs(1);
const CONNECT_LIMIT: Duration = Duration::from_secs(10);
/// Each node that keeps an upload is tried twice.
const ATTEMPTS: usize = 4;
/// The later ones ask for the whole upload, in case the differences are what fails.
const ATTEMPTS_WITH_BASE: usize = 2;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(300);

type Outcome = Shared<oneshot::Receiver<Result<(), Problem>>>;

/// The uploads of a node. Its session, its drivers and its volumes share one.
#[derive(Clone)]
pub struct Uploads(Arc<Inner>);

struct Inner {
    data_dir: PathBuf,
    store: Store,
    /// The replica of the latest session.
    server: Mutex<Option<String>>,
    /// When each upload was last needed, and how many of its bytes have arrived.
    used: Mutex<BTreeMap<UploadId, (Instant, u64)>>,
    mounted: Mutex<Vec<bases::Mounted>>,
    /// Held while blobs are deleted, and while a transfer finds out which ones it can rely on.
    collecting: Mutex<()>,
    /// A tenant has one fetch at a time, so that a layer of two images travels once.
    fetching: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// The work that starts are waiting for.
    jobs: Mutex<BTreeMap<UploadId, Outcome>>,
    sections: Mutex<crate::sections::Feed>,
    /// Blobs were deleted, perhaps of an upload that the control plane counts on.
    evicted: tokio::sync::Notify,
}

impl fmt::Debug for Uploads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Uploads").field(&self.0.store.root).finish()
    }
}

impl Uploads {
    /// Keeps them in `uploads` below the agent's data directory.
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        Self(Arc::new(Inner {
            data_dir: data_dir.to_owned(),
            store: Store { root: data_dir.join("uploads") },
            server: Mutex::default(),
            used: Mutex::default(),
            mounted: Mutex::default(),
            collecting: Mutex::default(),
            fetching: Mutex::default(),
            jobs: Mutex::default(),
            sections: Mutex::default(),
            evicted: tokio::sync::Notify::new(),
        }))
    }

    pub(crate) fn store(&self) -> &Store {
        &self.0.store
    }

    /// From now on, fetches go through this replica.
    pub(crate) fn connected(&self, server: &str) {
        *lock(&self.0.server) = Some(server.to_owned());
    }

    /// Keeps an upload for a while, and counts bytes of it that have arrived.
    pub(crate) fn touch(&self, upload: &UploadId, arrived: u64) {
        let mut used = lock(&self.0.used);
        let before = used.get(upload).map_or(0, |(_, bytes)| *bytes);
        used.insert(upload.clone(), (Instant::now(), before + arrived));
    }

    /// Starts `work` for an upload unless some is under way, and waits a moment for it. [`FETCHING`] means that the caller
    /// should come again.
    pub(crate) async fn wait_for(
        &self,
        upload: &UploadId,
        what: &str,
        work: impl Future<Output = Result<(), Problem>> + Send + 'static,
    ) -> Result<(), Problem> {
        let begin = || {
            let (done, outcome) = oneshot::channel();
            tokio::spawn(async move { _ = done.send(work.await) });
            outcome.shared()
        };
        let outcome = lock(&self.0.jobs).entry(upload.clone()).or_insert_with(begin).clone();
        let Ok(outcome) = timeout(PENDING_AFTER, outcome).await else {
            let arrived = lock(&self.0.used).get(upload).map_or(0, |(_, bytes)| bytes >> 20);
            let amount = if arrived > 0 { format!(": {arrived} MiB") } else { String::new() };
            return Err(Problem::new(FETCHING, format!("getting {what}{amount}")));
        };
        lock(&self.0.jobs).remove(upload);
        let outcome = outcome.unwrap_or_else(|_| Err(Problem::new("IO_ERROR", "its task ended")));
        outcome
            .map_err(|one| Problem::new(&one.code, format!("cannot get {what}: {}", one.message)))
    }

    /// Fetches the parts of an upload that this node lacks. Returns the upload's size.
    pub(crate) async fn fetch(&self, upload: &UploadId) -> Result<u64, Problem> {
        self.fetch_changes(upload, self.mounted_base(upload)).await
    }

    /// As [`Uploads::fetch`], with an earlier version that the node may have.
    pub(crate) async fn fetch_changes(
        &self,
        upload: &UploadId,
        base: Option<UploadId>,
    ) -> Result<u64, Problem> {
        let mut attempt = 0;
        loop {
            let base = base.clone().filter(|_| attempt < ATTEMPTS_WITH_BASE);
            match self.try_fetch(upload, base, attempt).await {
                Ok(bytes) => return Ok(bytes),
                Err(failure) if attempt + 1 == ATTEMPTS || failure.code == "NO_SPACE" => {
                    return Err(failure.into());
                }
                Err(failure) => tracing::debug!(%upload, reason = failure.detail, "fetch failed"),
            }
            attempt += 1;
            sleep(ATTEMPT_PAUSE).await;
        }
    }

    async fn try_fetch(
        &self,
        upload: &UploadId,
        base: Option<UploadId>,
        attempt: usize,
    ) -> Result<u64, Failure> {
        let (missing, bytes) = self.missing(upload).await?;
        if missing.is_empty() {
            return Ok(bytes);
        }
        let turn = lock(&self.0.fetching).entry(upload.tenant().to_owned()).or_default().clone();
        let _turn = turn.lock().await;
        let opened = self.connect(&format!("upload/{upload}/{attempt}")).await;
        let mut tunnel = opened.map_err(|why| Failure::new("UNAVAILABLE", why))?;
        let bytes = self.receive(upload, None, base, &mut tunnel).await?;
        tunnel.close(Some(Control::Exit { code: 0 })).await;
        tracing::info!(%upload, bytes, "upload fetched");
        Ok(bytes)
    }

    /// Opens a path below `/internal/tunnels/` on the replica of the latest session.
    pub(crate) async fn connect(&self, path: &str) -> Result<Tunnel, String> {
        let opened = timeout(CONNECT_LIMIT, self.open_tunnel(path)).await;
        let opened = opened.unwrap_or_else(|_| Err("no response".to_owned()));
        opened.map_err(|why| format!("the control plane cannot be reached: {why}"))
    }

    async fn open_tunnel(&self, path: &str) -> Result<Tunnel, String> {
        let server = lock(&self.0.server).clone().ok_or("the agent has no session")?;
        // The certificate and the authorities on disk are always the current ones.
        let data_dir = self.0.data_dir.clone();
        let identity = blocking(move || Identity::load(&data_dir)).await;
        let identity = identity.map_err(|error| error.to_string())?;
        let identity = identity.map_err(|error| error.to_string())?.ok_or("it has not joined")?;
        tls::tunnel(&server, &identity, path).await
    }
}
