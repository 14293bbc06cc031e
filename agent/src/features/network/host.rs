//! Finds what keeps the network from working on this machine. Each message says what to do.

use std::{
    collections::BTreeSet,
    fs, io,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    },
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
};

use palisade_node_config::{Capability, network::Cidr};

use super::program;
use crate::driver::SharedDriver;

/// `off` keeps the node off the network.
const SWITCH: &str = "PALISADE_NETWORK";
const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";
/// It exists while the module `br_netfilter` is loaded.
const BRIDGE_FILTERING: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";
/// An abstract socket address, which only one process in a network namespace can have.
const CLAIM: &str = "palisade-network";
const CLAIMED: &str = "another agent on this machine is on a cluster network; run each agent on a machine or in a \
                       network namespace of its own";

static OWN_CLAIMS: AtomicUsize = AtomicUsize::new(0);

/// Why the agent cannot install nftables rules.
pub(super) fn firewall_problem() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some(
            "the agent is not root, so it cannot install firewall rules; run it as root".to_owned(),
        );
    }
    missing("nft", "nftables")
}

/// Why the node cannot be on the network.
pub(super) fn network_problem() -> Option<String> {
    if std::env::var_os(SWITCH).is_some_and(|value| value == "off") {
        return Some(format!(
            "the agent runs with {SWITCH}=off; of the agents on one machine, only one can join"
        ));
    }
    firewall_problem()
        .or_else(|| missing("iptables-restore", "iptables"))
        .or_else(|| is_claimed_by_another().then(|| CLAIMED.to_owned()))
}

fn missing(name: &str, package: &str) -> Option<String> {
    let why = || format!("the program {name} is not installed; install the package {package}");
    program::find(name).is_none().then(why)
}

/// What the agent can do on this machine.
pub(crate) fn capabilities(drivers: &[SharedDriver]) -> Vec<Capability> {
    let can_attach = network_problem().is_none()
        && drivers.iter().all(|driver| driver.network_problem().is_none());
    let offers = [
        (Capability::Network, can_attach),
        (Capability::PrivatePorts, firewall_problem().is_none()),
    ];
    offers.into_iter().filter_map(|(one, can)| can.then_some(one)).collect()
}

/// A route that is wider than the range is no obstacle, because the range's own route is more specific.
pub(super) fn overlap(range: Cidr, routes: &BTreeSet<Cidr>) -> Option<String> {
    let route =
        routes.iter().find(|route| route.overlaps(range) && route.prefix() >= range.prefix())?;
    Some(format!(
        "the node has a route or an address {route}, which is inside the cluster network's range {range}; remove it, \
         or give the network another range"
    ))
}

/// Keeps other agents in this network namespace off the network, until it is dropped.
pub(super) struct Claim {
    _socket: UnixDatagram,
}

impl Claim {
    pub(super) fn new() -> Result<Self, String> {
        let bound =
            SocketAddr::from_abstract_name(CLAIM).and_then(|name| UnixDatagram::bind_addr(&name));
        let socket = bound.map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => CLAIMED.to_owned(),
            _ => format!("cannot check for other agents on this machine: {error}"),
        })?;
        OWN_CLAIMS.fetch_add(1, Ordering::SeqCst);
        Ok(Self { _socket: socket })
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        OWN_CLAIMS.fetch_sub(1, Ordering::SeqCst);
    }
}

fn is_claimed_by_another() -> bool {
    let connect = || UnixDatagram::unbound()?.connect_addr(&SocketAddr::from_abstract_name(CLAIM)?);
    connect().is_ok() && OWN_CLAIMS.load(Ordering::SeqCst) == 0
}

/// Turns on what the node needs to carry and filter the traffic of containers.
pub(super) async fn prepare() -> Result<(), String> {
    // The agent's systemd unit may not load modules itself.
    let loaders = [
        ("modprobe", &["br_netfilter"][..]),
        ("systemctl", &["start", "modprobe@br_netfilter.service"]),
    ];
    for (loader, args) in loaders {
        if !Path::new(BRIDGE_FILTERING).exists()
            && let Err(error) = program::run(loader, args, "").await
        {
            tracing::debug!(%error, "cannot load br_netfilter");
        }
    }
    if !Path::new(BRIDGE_FILTERING).exists() {
        let why = "bridge filtering is off, so the rules would not apply between containers on this node; run \
                   `modprobe br_netfilter`, and list that module in /etc/modules-load.d";
        return Err(why.to_owned());
    }
    if fs::read_to_string(FORWARDING).is_ok_and(|value| value.trim() == "1") {
        return Ok(());
    }
    fs::write(FORWARDING, "1").map_err(|error| {
        format!("cannot turn on IP forwarding: {error}; run `sysctl net.ipv4.ip_forward=1`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_route_inside_the_range_is_an_obstacle() {
        let range = "10.208.0.0/12".parse().unwrap();
        let blocks = |route: &str| overlap(range, &[route.parse().unwrap()].into()).is_some();
        assert!(blocks("10.208.0.0/12") && blocks("10.210.3.4/32"));
        assert!(!blocks("10.0.0.0/8") && !blocks("10.224.0.0/24"));
    }
}
