//! Loads the operator's certificate for the API port, and reloads it when its files change.

use std::{
    path::PathBuf,
    sync::{Arc, Weak},
    time::Duration,
};

use palisade_api::pki::{Live, OwnCertificate};
use palisade_cli::output::failure::chain;
use palisade_contract::time::rfc3339;
use palisade_raft::{Neighbours, Replica};
use palisade_state::Rt;
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};

use super::certificate::addresses;
use crate::replica::dir::ReplicaDir;

/// Polling, unlike inotify, also follows replaced symbolic links, which certbot and Kubernetes use.
const POLL: Duration = Duration::from_secs(2);

/// See the module.
pub(super) struct Reloader {
    dir: ReplicaDir,
    cert: PathBuf,
    key: PathBuf,
    replica: Weak<Replica>,
    neighbours: Neighbours,
    expiry: Gauge,
}

impl Reloader {
    /// `None` if no certificate is configured.
    pub(super) fn new(
        dir: &ReplicaDir,
        replica: &Arc<Replica>,
        neighbours: &Neighbours,
        metrics: &mut Registry,
    ) -> Option<Self> {
        let cert = dir.path.join(dir.config.api.cert_file.as_ref()?);
        let key = dir.path.join(dir.config.api.key_file.as_ref()?);
        let expiry = Gauge::default();
        metrics.register(
            "palisade_api_certificate_expiry_timestamp_seconds",
            "When the operator's API certificate in use expires; 0 if none could be loaded",
            expiry.clone(),
        );
        let (dir, neighbours) = (dir.clone(), neighbours.clone());
        Some(Self { dir, cert, key, replica: Arc::downgrade(replica), neighbours, expiry })
    }

    /// Loads the files now, and then for as long as the replica exists. Bad files never stop a replica: the quorum
    /// does not depend on this certificate.
    pub(super) fn start(self, live: &Arc<Live>, rt: &Rt) {
        self.reload(live, rt.wall_ms());
        let (live, clock) = (Arc::downgrade(live), rt.clone());
        let poll = async move {
            loop {
                clock.sleep(POLL).await;
                let Some(live) = live.upgrade() else { return };
                self.reload(&live, clock.wall_ms());
            }
        };
        rt.spawn("api-certificate", Box::pin(poll));
    }

    fn reload(&self, live: &Live, now_ms: u64) {
        let Some(replica) = self.replica.upgrade() else { return };
        let reserved = addresses(&self.dir, &replica, &self.neighbours);
        let loaded = OwnCertificate::load(&self.cert, &self.key, now_ms);
        let before = live.own();
        let after = before.after(loaded.map_err(|error| chain(&error)), &reserved);
        live.set_own(after.clone());
        if let Some(new) = after.certificate.as_ref()
            && after.certificate != before.certificate
        {
            self.expiry.set(i64::try_from(new.not_after_ms() / 1000).unwrap_or(i64::MAX));
            let expires = rfc3339(new.not_after_ms());
            tracing::info!(names = ?new.names(), expires, "loaded the API certificate");
        }
        if let Some(error) = after.error.as_ref().filter(|_| after.error != before.error) {
            let serving =
                if after.certificate.is_some() { "the previous" } else { "the cluster's" };
            tracing::error!(
                error,
                "cannot load the API certificate; serving {serving} certificate"
            );
        }
    }
}
