//! Probes the replicas while a range is on [trial](super::trial), and keeps that trial across a restart of the agent.

use std::{collections::BTreeSet, io, path::PathBuf, sync::atomic::Ordering, time::Duration};

use futures::{StreamExt, future::ready, stream::FuturesUnordered};
use palisade_node_config::network::Cidr;
use tokio::{
    net::{TcpStream, lookup_host},
    time::{Instant, sleep_until, timeout_at},
};

use super::{Network, trial::Trial};
use crate::{identity::Identity, system::durable};

const PROBE_EVERY: Duration = Duration::from_secs(2);

/// A refusal shows that the path works too, so a replica that is merely stopped undoes nothing.
async fn responds(server: String) -> bool {
    let addresses = lookup_host(server).await.into_iter().flatten();
    let attempts: FuturesUnordered<_> = addresses.map(TcpStream::connect).collect();
    attempts
        .any(|one| {
            ready(one.err().is_none_or(|error| error.kind() == io::ErrorKind::ConnectionRefused))
        })
        .await
}

impl Network {
    /// The replicas as `host:port`.
    fn servers(&self) -> BTreeSet<String> {
        let identity = Identity::load(&self.data_dir).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the addresses of the replicas");
            None
        });
        identity.iter().flat_map(|one| &one.servers).chain(&self.servers).cloned().collect()
    }

    /// Looks up the replicas that have host names, which the control plane cannot do for this node.
    pub(super) async fn resolve_replicas(&self) {
        let host =
            |server: &String| Some(server.rsplit_once(':')?.0.trim_matches(['[', ']']).to_owned());
        let hosts = self.servers().iter().filter_map(host).collect();
        self.replicas.refresh().await;
        self.replicas.addresses(&hosts).await;
        self.outcome.send_modify(|_| {});
    }

    /// It never returns.
    pub(super) async fn run_trials(&self) {
        let (mut outcomes, mut serial) = (self.changes(), 0);
        loop {
            let pass =
                outcomes.wait_for(|pass| pass.serial >= serial && pass.wanted.trial.needs_probe());
            let pass = pass.await.map(|pass| (pass.wanted.trial, pass.network.is_none()));
            let Ok((trial, is_in_force)) = pass else { return };
            let end = Instant::now() + PROBE_EVERY;
            if trial.is_undone || self.has_joined.load(Ordering::SeqCst) {
                let probes: FuturesUnordered<_> =
                    self.servers().into_iter().map(responds).collect();
                let is_reached =
                    probes.is_empty() || timeout_at(end, probes.any(ready)).await == Ok(true);
                self.change(|wanted| {
                    // Rules that are not in force have proved nothing.
                    if wanted.trial.has_rules_of(&trial)
                        && (is_in_force || trial.is_undone || !is_reached)
                    {
                        wanted.trial.observe(is_reached);
                    }
                });
            }
            serial = self.serial.load(Ordering::SeqCst);
            sleep_until(end).await;
        }
    }

    /// It exists during a trial, and holds the range to go back to, if there is one.
    fn trial_file(&self) -> PathBuf {
        self.data_dir.join("network-trial")
    }

    /// The range that had passed when the last agent stopped. `stored` is that of the stored spec.
    pub(super) fn proven_before(&self, stored: Option<Cidr>) -> Option<Cidr> {
        let file = durable::read(&self.trial_file()).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read whether the network's range was on trial");
            None
        });
        match file {
            Some(bytes) => String::from_utf8_lossy(&bytes).parse().ok(),
            None => stored.filter(|_| self.rules_file().exists()),
        }
    }

    pub(super) fn save_trial(&self, trial: &Trial) {
        let (path, text) = (self.trial_file(), trial.proven.map(String::from).unwrap_or_default());
        let saved = match trial.is_settled() {
            true if !path.exists() => Ok(()),
            true => durable::remove(&path),
            false => durable::write(&path, text.as_bytes(), 0o600),
        };
        if let Err(error) = saved {
            tracing::warn!(%error, "cannot record whether the network's range is on trial");
        }
    }
}
