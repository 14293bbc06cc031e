//! What a node is told about the cluster network, and what it reports back.
//!
//! The [`Plan`] is the value of [`KEY`] in the `hostConfig` of the node's spec. It describes only what the node's own
//! instances may talk to. The agent sends a [`Report`] at the start of each session and whenever the report changes,
//! with or without a plan. Readers ignore fields that they do not know.

mod cidr;
mod names;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

pub use cidr::Cidr;
pub use names::{Domain, default_host_name};
use serde::{Deserialize, Serialize};

/// The key of the [`Plan`] in a node spec's `hostConfig`.
pub const KEY: &str = "network";

/// The entry of a node's `drivers` that says that its agent can attach containers to the cluster network.
pub const CAPABILITY: &str = crate::Capability::Network.name();

/// The entry of a node's `drivers` that says that its agent can keep a node port private to the cluster's nodes.
pub const PRIVATE_PORTS_CAPABILITY: &str = crate::Capability::PrivatePorts.name();

/// The default UDP port of WireGuard.
pub const DEFAULT_PORT: u16 = 51820;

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
    /// The names on each named network, by the network's key in [`Profile::accepts`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub domains: BTreeMap<String, Domain>,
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
    /// The number that it would have under Compose, if that is another. An update that starts a new instance first gives
    /// it the next free `number`, but Compose always counts from 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<u64>,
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
        Self { number, address, ready, replica: None }
    }
}
