//! The site role of the agent: it boots machines from the network and installs them.
//!
//! [`palisade_site`] describes the section that a site follows, its commands and its invariants. The installer that
//! runs on the machines is `deploy/installer/install`.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate serves real sockets and files, and the simulator does not run it"
)]

mod boot;
mod cache;
mod commands;
mod download;
mod http;
mod installer;
mod seed;
mod state;

use std::{
    fs, io,
    net::SocketAddr,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures::future::{join3, select};
use palisade_site::Section;
use ring::hmac;
use tokio::{net::TcpListener, sync::watch};

use crate::{cache::Cache, state::Workflows};

/// The pause before images that could not be cached are tried again.
const PREWARM_RETRY: Duration = Duration::from_mins(5);

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// One of [`palisade_site::code`].
    pub code: &'static str,
    /// What happened, and what to do.
    pub message: String,
}

impl Failure {
    fn new(code: &'static str, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

/// A site.
pub struct Site {
    dir: PathBuf,
    listener: TcpListener,
    /// Derives each workflow's secrets, so that they survive a restart without being stored.
    key: hmac::Key,
    cache: Cache,
    section: watch::Sender<Section>,
    workflows: watch::Sender<Workflows>,
}

impl Site {
    /// Listens on `address`, and writes `dnsmasq.conf` to `dir`. `key` must be secret, and the same at each start.
    ///
    /// # Errors
    /// The address is in use, or the directory cannot be written.
    pub async fn open(dir: &Path, address: SocketAddr, key: &[u8]) -> io::Result<Arc<Self>> {
        let listener = TcpListener::bind(address).await?;
        for name in ["images", "installer"] {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(dir.join(name))?;
        }
        fs::write(dir.join("dnsmasq.conf"), boot::dnsmasq(listener.local_addr()?))?;
        Ok(Arc::new(Self {
            dir: dir.to_owned(),
            listener,
            key: hmac::Key::new(hmac::HMAC_SHA256, key),
            cache: Cache::new(dir.join("images"))?,
            section: watch::Sender::default(),
            workflows: watch::Sender::default(),
        }))
    }

    /// The address on which it listens.
    ///
    /// # Errors
    /// The socket is broken.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Follows a new section. Commands of workflows that it does not list fail.
    pub fn follow(&self, section: Section) {
        self.workflows.send_modify(|workflows| workflows.follow(self, section.boot.listed()));
        self.section.send_replace(section);
    }

    /// Serves requests and maintains the cache. It never returns. Call [`Site::follow`] first, or it empties the cache.
    pub async fn serve(self: Arc<Self>) {
        join3(http::serve(&self), self.prewarm(), self.evict()).await;
    }

    fn secret(&self, purpose: &str, workflow: &str) -> hmac::Tag {
        hmac::sign(&self.key, format!("{purpose}/{workflow}").as_bytes())
    }

    fn installer_file(&self, name: &str) -> PathBuf {
        self.dir.join("installer").join(name)
    }

    async fn prewarm(&self) {
        let mut section = self.section.subscribe();
        loop {
            let images = section.borrow().cache_images.clone();
            let fetch = async {
                for image in &images {
                    if let Err(Failure { code, message }) = self.cache.get(image).await {
                        tracing::error!(
                            image.sha256,
                            code,
                            error = message,
                            "cannot cache an image"
                        );
                    }
                }
                tokio::time::sleep(PREWARM_RETRY).await;
            };
            let changed = async { drop(section.wait_for(|new| new.cache_images != images).await) };
            select(Box::pin(fetch), Box::pin(changed)).await;
        }
    }

    async fn evict(&self) {
        let mut changes = self.section.subscribe();
        loop {
            let section = changes.borrow_and_update().clone();
            let prewarmed = section.cache_images.iter().map(|image| &image.sha256);
            let in_use = section.boot.listed().iter().map(|machine| &machine.image_sha256);
            let keep = prewarmed.chain(in_use).flat_map(|text| palisade_site::parse_sha256(text));
            if let Err(error) = self.cache.retain(&keep.collect()).await {
                tracing::error!(%error, "cannot delete unused images");
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }
}
