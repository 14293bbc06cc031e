//! Turns the plan into the router's WireGuard configuration, and the router's status into the node's report.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{StreamExt, stream};
use palisade_node_config::network::{Plan, Probe, ProbeState, Report};
use palisade_router::tunnel::{self, Config, Implementation, Peer, State, Status};

use crate::{
    config::Layout,
    system::{absolute, blocking, lock},
};

/// Set to `userspace` to keep a node from using the kernel's WireGuard.
const IMPLEMENTATION_VARIABLE: &str = "PALISADE_WIREGUARD";
/// How often [`Tunnel::resolve`] should run while the plan stays the same.
pub(crate) const RESOLVE_EVERY: Duration = Duration::from_secs(60);
const LOOKUPS_AT_ONCE: usize = 16;

/// The agent's side of the tunnel. Clones share the resolved names.
#[derive(Clone)]
pub(crate) struct Tunnel {
    dir: PathBuf,
    /// The addresses of the endpoints that are host names.
    resolved: Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>,
}

impl Tunnel {
    pub(crate) fn new(data_dir: &Path) -> Self {
        // The router can have another working directory.
        let data_dir = absolute(data_dir);
        Self { dir: Layout::new(&data_dir).wireguard(), resolved: Arc::default() }
    }

    /// Creates the private key if there is none. It blocks.
    pub(crate) fn public_key(&self) -> io::Result<String> {
        tunnel::public_key(&self.dir)
    }

    /// Looks up the endpoints that are host names, which can take seconds. A name that fails keeps its addresses.
    /// Returns whether [`Self::config`] would now differ.
    pub(crate) async fn resolve(&self, plan: &Plan) -> bool {
        let all = plan.peers.values().flat_map(|peer| &peer.endpoints);
        let names: Vec<_> =
            all.filter(|text| text.parse::<SocketAddr>().is_err()).cloned().collect();
        let look_up = |name: String| async move {
            let asked = name.clone();
            let found = blocking(move || std::net::ToSocketAddrs::to_socket_addrs(&asked)).await;
            (name, found.flatten())
        };
        let lookups = stream::iter(names).map(look_up).buffer_unordered(LOOKUPS_AT_ONCE);
        let lookups: Vec<_> = lookups.collect().await;
        let mut resolved = lock(&self.resolved);
        let before = std::mem::take(&mut *resolved);
        for (name, found) in lookups {
            let mut addresses = found.map(Vec::from_iter).unwrap_or_else(|error| {
                tracing::warn!(name, %error, "cannot resolve the address of a peer");
                before.get(&name).cloned().unwrap_or_default()
            });
            // DNS servers rotate them.
            addresses.sort_unstable();
            resolved.insert(name, addresses);
        }
        *resolved != before
    }

    /// `None` if the node is not on the network.
    pub(crate) fn config(&self, plan: &Plan) -> Option<Config> {
        let mut config = Config::new(self.dir.clone(), plan.range?, plan.address?, plan.port);
        config.mtu = plan.mtu.unwrap_or(config.mtu);
        config.check = plan.check;
        config.userspace =
            std::env::var(IMPLEMENTATION_VARIABLE).is_ok_and(|one| one == "userspace");
        let resolved = lock(&self.resolved);
        let addresses = |endpoint: &String| match endpoint.parse() {
            Ok(address) => vec![address],
            Err(_) => resolved.get(endpoint).cloned().unwrap_or_default(),
        };
        config.peers.extend(plan.peers.iter().filter_map(|(name, peer)| {
            let subnets = peer.subnets.clone();
            let endpoints = peer.endpoints.iter().flat_map(addresses).collect();
            Some((
                name.clone(),
                Peer::new(peer.public_key.clone(), peer.address?, subnets, endpoints),
            ))
        }));
        Some(config)
    }
}

/// Fills in what the router knows, and appends its problems.
pub(crate) fn report(status: &Status, report: &mut Report) {
    report.implementation = match status.implementation {
        Some(Implementation::Kernel) => "kernel".to_owned(),
        Some(_) => "userspace".to_owned(),
        None => String::new(),
    };
    (report.mtu, report.checked) = (status.mtu, status.checked);
    report.problems.extend(status.problems.iter().cloned());
    let probes = status.peers.iter().map(|(name, peer)| {
        let mut probe = Probe {
            state: match peer.state {
                State::Ok => ProbeState::Ok,
                State::SmallMtu => ProbeState::SmallMtu,
                State::NoHandshake => ProbeState::NoHandshake,
                State::NoReply => ProbeState::NoReply,
                _ => ProbeState::Pending,
            },
            endpoint: peer.endpoint.map(|endpoint| endpoint.to_string()).unwrap_or_default(),
            ..Default::default()
        };
        (probe.nat, probe.mtu, probe.message) =
            (peer.is_translated, peer.mtu, peer.message.clone());
        (name.clone(), probe)
    });
    report.peers = probes.collect();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_host_name_becomes_an_endpoint_once_it_is_resolved() {
        let plan: Plan = serde_json::from_str(
            r#"{"range": "10.210.0.0/16", "address": "10.210.0.1", "port": 7, "peers": {"b": {
                "address": "10.210.0.2", "subnets": ["10.210.2.0/24"], "endpoints": ["localhost:7", "192.0.2.1:7"]}}}"#,
        )
        .unwrap();
        let tunnel = Tunnel::new(Path::new("data"));
        let first = || tunnel.config(&plan).unwrap().peers["b"].endpoints[0].ip();
        assert!(!first().is_loopback() && tunnel.resolve(&plan).await);
        assert!(first().is_loopback() && !tunnel.resolve(&plan).await);
        assert!(tunnel.config(&Plan::default()).is_none());
    }
}
