//! What a node is told about the cluster network, and what it reports back.
//!
//! The [`Plan`] is the value of [`KEY`] in the `hostConfig` of the node's spec. It describes only what the node's own
//! instances may talk to. The agent sends a [`Report`] at the start of each session and whenever the report changes,
//! with or without a plan. Readers ignore fields that they do not know.

mod cidr;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

pub use cidr::Cidr;
use serde::{Deserialize, Serialize};

/// The key of the [`Plan`] in a node spec's `hostConfig`.
pub const KEY: &str = "network";

/// The entry of a node's `drivers` that says that its agent can attach containers to the cluster network.
pub const CAPABILITY: &str = crate::Capability::Network.name();

/// The entry of a node's `drivers` that says that its agent can keep a node port private to the cluster's nodes.
pub const PRIVATE_PORTS_CAPABILITY: &str = crate::Capability::PrivatePorts.name();

/// The default UDP port of WireGuard.
pub const DEFAULT_PORT: u16 = 51820;

/// Before a service's name, this gives the addresses of all its instances.
pub(crate) const ALL_INSTANCES_PREFIX: &str = "tasks.";

/// One node's part of the cluster network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Plan {
    /// All addresses of the network, virtual ones included. Absent if the node has no subnet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub range: Option<Cidr>,
    /// The part of `range` that holds the virtual addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub virtual_range: Option<Cidr>,
    /// The node's own address on the network. It is in `range`, and in no subnet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Addr>,
    /// The node's subnets, oldest first. The list only grows. The first host of each is its gateway.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub subnets: Vec<Cidr>,
    /// The UDP port of WireGuard.
    pub port: u16,
    /// The MTU of the tunnel and of containers. Absent: the node chooses it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// The node's instances on the network, by id. One that is stopping stays here after it has left the spec.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub instances: BTreeMap<String, Attachment>,
    /// Why an instance has no address, by id. One that is in neither map gets its address with the next spec.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub refused: BTreeMap<String, String>,
    /// The rules and names that instances share, by [`Attachment::profile`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub profiles: BTreeMap<String, Profile>,
    /// Sets of addresses of instances, by the keys that profiles use.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub groups: BTreeMap<String, BTreeSet<Ipv4Addr>>,
    /// The services that the node's instances can name, by `<tenant>/<workload>`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<String, Service>,
    /// The node's WireGuard peers, by node name. Each has this node as a peer too.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<String, Peer>,
    /// The addresses of all nodes, as IP addresses or host names. Only they may connect to a private port, and an
    /// isolated instance may not connect to them. Empty unless the node has such a port or instance.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub nodes: BTreeSet<String>,
    /// Where the ingress listens: IP addresses, or host names from `nodes`. `0.0.0.0` is every address of this node.
    /// An isolated instance may connect to their `ingress_ports`. Empty unless the node has such an instance.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub ingress_hosts: BTreeSet<String>,
    /// The ingress's ports for HTTP and HTTPS.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub ingress_ports: BTreeSet<u16>,
    /// Changes when `palisade network check` runs. The node then probes all its peers, and sets [`Report::checked`].
    pub check: u64,
}

/// An instance on the network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Attachment {
    /// Its address, in one of the node's subnets. It never changes.
    pub address: Ipv4Addr,
    /// The key in [`Plan::profiles`].
    pub profile: String,
}

/// Who may connect to an instance, and which names it can resolve.
///
/// Besides these it accepts connections from its own node's agent, and on its published ports. All else is dropped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Profile {
    /// The keys in [`Plan::groups`] whose addresses may connect to any port.
    pub accepts: BTreeSet<String>,
    /// The network addresses of the nodes that may connect to `node_ports`: those with an ingress, or with an
    /// instance on node ports that requires it.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub accepts_nodes: BTreeSet<Ipv4Addr>,
    /// The TCP and UDP ports in the container that are open to `accepts_nodes`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub node_ports: BTreeSet<u16>,
    /// Names in lower case, each with its key in [`Plan::services`]. See [`Plan::resolve`].
    pub names: BTreeMap<String, String>,
    /// It may not connect to a node's own addresses or to link-local ones, except to reach DNS, the ingress and
    /// what it requires.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub isolated: bool,
    /// It may not connect to anything outside the range, except to reach DNS and what it requires.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
}

/// A workload on the network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Service {
    /// Its virtual address. Connections to any port of it go to the same port of a ready member.
    pub address: Ipv4Addr,
    /// Its instances that run or are about to, healthy or not.
    #[serde(default)]
    pub members: Vec<Member>,
}

/// An instance of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    /// The number at the end of its name.
    pub number: u64,
    /// Its address.
    pub address: Ipv4Addr,
    /// Whether it gets connections to the virtual address.
    pub ready: bool,
}

/// A node that this one exchanges traffic with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Peer {
    /// Its WireGuard key, in base64.
    pub public_key: String,
    /// Its own address on the network, where it answers probes. Every planned peer has one.
    pub address: Option<Ipv4Addr>,
    /// Its subnets, oldest first.
    pub subnets: Vec<Cidr>,
    /// Where it may be reached, best first, each as `IP:PORT`, `[IPV6]:PORT` or `HOST:PORT`.
    pub endpoints: Vec<String>,
}

/// The state of a node's networking. Each change is a write to the cluster's state, so it has no counters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// Its WireGuard key, in base64. Empty if it has none.
    pub public_key: String,
    /// `kernel` or `userspace`. Empty while it has no tunnel.
    pub implementation: String,
    /// The MTU of its tunnel, or 0.
    pub mtu: u16,
    /// Its IPv4 routes and the networks of its interfaces, without default routes and those of the cluster network.
    /// Also the addresses of the replicas that it knows by name.
    pub routes: BTreeSet<Cidr>,
    /// What keeps instances off the network, or would. Each says what to do.
    pub problems: Vec<String>,
    /// It has not taken up the plan's range, for a reason in `problems`, and has no rules of an earlier plan.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub declined: bool,
    /// The [`Plan::check`] whose probes have all ended.
    pub checked: u64,
    /// The result of the latest probe of each peer, by node name.
    pub peers: BTreeMap<String, Probe>,
}

/// The result of probing a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Probe {
    /// The outcome.
    pub state: ProbeState,
    /// The endpoint in use. Empty if there is none.
    pub endpoint: String,
    /// The endpoint in use is none of the planned ones.
    pub nat: bool,
    /// The largest packet that passed, or 0.
    pub mtu: u16,
    /// Names the firewall, MTU or NAT at fault, and says what to do. Empty if all is well.
    pub message: String,
}

/// The outcome of a probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ProbeState {
    /// Full-size packets pass.
    Ok,
    /// Only smaller packets pass, and the node sends no larger ones.
    SmallMtu,
    /// The WireGuard handshake did not complete.
    NoHandshake,
    /// The handshake completed, but the probes got no reply.
    NoReply,
    /// The probe has not ended.
    #[default]
    #[serde(other)]
    Pending,
}

impl Attachment {
    /// An instance with this address and profile.
    #[must_use]
    pub fn new(address: Ipv4Addr, profile: String) -> Self {
        Self { address, profile }
    }
}

impl Service {
    /// A service with this virtual address.
    #[must_use]
    pub fn new(address: Ipv4Addr, members: Vec<Member>) -> Self {
        Self { address, members }
    }
}

impl Member {
    /// An instance with this number and address.
    #[must_use]
    pub fn new(number: u64, address: Ipv4Addr, ready: bool) -> Self {
        Self { number, address, ready }
    }
}

impl Plan {
    /// The addresses of a name, in lower case and without a final dot, for the instances of a profile. `None` if the
    /// network does not have the name.
    ///
    /// For each of [`Profile::names`], such as `db`: `db` is the virtual address, `tasks.db` is all instances, and
    /// `db-2` is one instance. The number follows the first label, as in `db-2.shop.palisade`.
    #[must_use]
    pub fn resolve(&self, profile: &str, name: &str) -> Option<Vec<Ipv4Addr>> {
        let names = &self.profiles.get(profile)?.names;
        let service = |name: &str| self.services.get(names.get(name)?);
        if let Some(service) = service(name) {
            return Some(vec![service.address]);
        }
        if let Some(service) = name.strip_prefix(ALL_INSTANCES_PREFIX).and_then(service) {
            return Some(service.members.iter().map(|member| member.address).collect());
        }
        let (label, domain) = name.split_at(name.find('.').unwrap_or(name.len()));
        let (stem, number) = label.rsplit_once('-')?;
        let (service, number) = (service(&format!("{stem}{domain}"))?, number.parse::<u64>().ok()?);
        let numbered = service.members.iter().filter(|member| member.number == number);
        Some(numbered.map(|member| member.address).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_has_a_name_for_itself_for_all_instances_and_for_each() {
        let plan: Plan = serde_json::from_str(
            r#"{"profiles": {"p": {"names": {"db": "t/db", "db.t.palisade": "t/db"}}},
                "services": {"t/other": {"address": "10.9.0.2"}, "t/db": {"address": "10.9.0.1", "members": [
                    {"number": 1, "address": "10.0.0.2", "ready": true},
                    {"number": 2, "address": "10.0.1.2", "ready": false}]}}}"#,
        )
        .unwrap();
        let resolve = |name| format!("{:?}", plan.resolve("p", name));
        assert_eq!(resolve("db"), "Some([10.9.0.1])");
        assert_eq!(resolve("tasks.db"), "Some([10.0.0.2, 10.0.1.2])");
        assert_eq!(resolve("db-2"), "Some([10.0.1.2])");
        assert_eq!(resolve("db-1.t.palisade"), "Some([10.0.0.2])");
        assert_eq!(resolve("db-3"), "Some([])");
        for unknown in ["other", "db-x", "db-1.example.com", "", "-1"] {
            assert_eq!(resolve(unknown), "None", "{unknown}");
        }
    }
}
