//! What the agent tells the router about services and their consumers, and what it hears back.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use palisade_node_config::{Link, Service};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Above the ports that Linux gives to outgoing connections.
const LOCAL_PORT_FIRST: u16 = 61_000;

/// The names and local addresses of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Plan {
    /// Comes back as [`Status::serial`].
    pub serial: u64,
    /// The agent's data directory, from which the containers' subnet is derived.
    pub data_dir: String,
    /// The node's address.
    pub address: String,
    /// Where the node's DNS server listens: `IP:PORT`, `off`, or empty for the default.
    pub dns: String,
    /// The node's DNS server answers for all tenants.
    pub dns_all_tenants: bool,
    /// Where other names are sent. Empty: to the resolvers of `/etc/resolv.conf`.
    pub dns_upstreams: Vec<SocketAddr>,
    /// The node's search domains, which containers have too.
    pub search: Vec<String>,
    /// By the key that links use.
    pub services: BTreeMap<String, Arc<Service>>,
    /// The keys of the services that have a DNS name, by tenant and workload.
    pub names: BTreeMap<String, BTreeMap<String, String>>,
    /// By instance id.
    pub members: BTreeMap<String, Arc<Member>>,
    /// The ports that the node's instances listen on, and the tenants that each instance may belong to.
    pub ports: BTreeMap<u32, BTreeSet<String>>,
    /// The instances, profiles and services of the cluster network.
    pub network: palisade_node_config::network::Plan,
    /// The resolvers that a container has instead of the node's, by instance id.
    pub upstreams: BTreeMap<String, Vec<SocketAddr>>,
    /// The users of the isolated tenants that have processes on the node.
    pub isolated_users: BTreeSet<u32>,
    /// The tenants that have instances in the node's own network.
    pub tenants_on_node: BTreeSet<String>,
    /// Changes when the agent finds that firewall rules were removed. The router then checks its own at once.
    pub repairs: u64,
}

/// An instance that uses names or local addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Member {
    /// The instance's name.
    pub name: String,
    /// Its workload.
    pub workload: String,
    /// Its tenant; empty for the cluster's own workloads.
    pub tenant: String,
    /// Its requirements, by their short names.
    pub links: BTreeMap<String, Link>,
    /// Its tenant's own user, if the tenant is isolated.
    pub user: Option<u32>,
    /// It has a network of its own.
    pub is_bridged: bool,
    /// Its last known address in that network, which identifies it while the agent is down.
    pub source: Option<IpAddr>,
    /// The address of each local link. If it is bridged, only the last byte counts.
    pub addresses: BTreeMap<String, Ipv4Addr>,
}

/// How much of a [`Plan`] is in force.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    /// The [`Plan::serial`] that the other fields describe.
    pub serial: u64,
    /// Where the node's DNS server listens.
    pub dns: Option<SocketAddr>,
    /// The DNS server of containers, if they can reach it.
    pub container_dns: Option<Ipv4Addr>,
    /// What is wrong.
    pub problems: Vec<Problem>,
    /// The members that must not start, by instance id: their connections would fail, or reach another program.
    pub refused: BTreeMap<String, Problem>,
}

/// Something that the router cannot do, and retries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Problem {
    /// The code of the node's condition.
    pub code: String,
    /// What is wrong, and what to do.
    pub message: String,
}

/// What the agent knows about a container's address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Holder {
    /// The id of the running instance that has it.
    pub instance: Option<String>,
    /// A container is starting, whose address is not known yet.
    pub may_change: bool,
}

impl Problem {
    pub(super) fn new(code: &str, message: String) -> Self {
        Self { code: code.to_owned(), message }
    }
}

impl Plan {
    /// Whether there is anything to serve. A DNS address that the operator has chosen is always served.
    #[must_use]
    pub fn is_needed(&self) -> bool {
        let serves_dns = self.dns != "off" && !(self.dns.is_empty() && self.services.is_empty());
        serves_dns || !self.members.is_empty() || !self.network.instances.is_empty()
    }

    /// The service behind a member's link.
    pub(super) fn linked(&self, member: &Member, link: &str) -> Option<&Arc<Service>> {
        self.services.get(&member.links.get(link)?.service)
    }

    pub(super) fn is_this_node(&self, address: IpAddr) -> bool {
        address.is_loopback() || self.address.parse::<IpAddr>() == Ok(address)
    }
}

/// The names of all of a service's ports.
#[must_use]
pub fn port_names(service: &Service) -> BTreeSet<&str> {
    let served = service.endpoints.iter().flat_map(|endpoint| endpoint.ports.keys());
    service.ports.keys().chain(served).map(String::as_str).collect()
}

/// The port on a local address that leads to the port of this name, or to the first if the name is empty.
#[must_use]
pub fn local_port(name: &str) -> u16 {
    let offset = if name.is_empty() { 0 } else { 1 + hash(&[name]) % 4500 };
    LOCAL_PORT_FIRST + u16::try_from(offset).unwrap_or(0)
}

/// A hash that stays the same in every release, because running instances keep what is derived from it.
#[must_use]
pub fn hash(parts: &[&str]) -> u64 {
    let sum = Sha256::digest(parts.join("\0"));
    sum.first_chunk().copied().map_or(0, u64::from_be_bytes)
}
