//! The protocol and the address of a port.
//!
//! Nodes allocate ports by number alone. Where an instance uses one number twice, as for TCP and UDP, it is requested once.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use palisade_contract::Problems;
use palisade_node_config::instance::PortSettings;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{PortEntry, PortRef, WorkloadSpec};

/// The transport protocol of a port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "PortProtocol")]
pub enum Protocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
}

impl Protocol {
    /// Whether it is TCP.
    #[must_use]
    pub fn is_tcp(&self) -> bool {
        *self == Self::Tcp
    }
}

impl PortEntry {
    /// Whether only its own node can reach it.
    #[must_use]
    pub fn is_on_loopback(&self) -> bool {
        self.address.is_some_and(|address| address.to_canonical().is_loopback())
    }

    /// Whether a node could not bind both.
    fn collides_with(&self, other: &Self) -> bool {
        let covers = |wide: IpAddr, narrow: IpAddr| {
            wide == narrow || (wide.is_unspecified() && wide.is_ipv4() == narrow.is_ipv4())
        };
        let addresses = self.address.zip(other.address);
        self.port.is_some()
            && (self.port, self.protocol) == (other.port, other.protocol)
            && addresses.is_none_or(|(ours, theirs)| covers(ours, theirs) || covers(theirs, ours))
    }
}

impl WorkloadSpec {
    /// Whether a port's number is requested under the name of another port.
    pub(super) fn is_requested_twice(&self, port: &PortEntry) -> bool {
        let is_first = |other: &PortEntry| other.port == port.port && other.name < port.name;
        port.port.is_some() && self.ports.iter().any(is_first)
    }

    /// An instance's ports on its node, given those that were allocated to it.
    pub(crate) fn ports_on_node(&self, allocated: &BTreeMap<String, u16>) -> BTreeMap<String, u16> {
        let twice = self.ports.iter().filter(|port| self.is_requested_twice(port));
        let mut all = allocated.clone();
        let twice = twice.filter_map(|port| Some((port.name.clone(), port.port?)));
        all.extend(twice.filter(|(_, number)| allocated.values().any(|held| held == number)));
        all
    }

    /// As [`WorkloadSpec::ports_on_node`], without those that other nodes cannot reach.
    pub(crate) fn advertised_ports(
        &self,
        allocated: &BTreeMap<String, u16>,
    ) -> BTreeMap<String, u16> {
        let mut all = self.ports_on_node(allocated);
        for port in self.ports.iter().filter(|port| port.is_on_loopback()) {
            all.remove(&port.name);
        }
        all
    }

    pub(super) fn port_settings(&self) -> BTreeMap<String, PortSettings> {
        let settings = |port: &PortEntry| {
            let settings = PortSettings {
                udp: !port.protocol.is_tcp(),
                address: port.address,
                from_image: port.from_image,
            };
            (settings != PortSettings::default()).then(|| (port.name.clone(), settings))
        };
        self.ports.iter().filter_map(settings).collect()
    }

    /// Whether two ports have one `containerPort`.
    pub(super) fn publishes_twice(&self) -> bool {
        let mut numbers = BTreeSet::new();
        self.ports
            .iter()
            .filter_map(|port| port.container_port)
            .any(|number| !numbers.insert(number))
    }

    pub(super) fn check_bindings(&self, at: &str, problems: &mut Problems) {
        let container = &self.task.container;
        let ports = self.ports.get(..super::check::PORTS_MAX).unwrap_or(&self.ports);
        for (position, port) in ports.iter().enumerate() {
            let mut add = |field: &str, message: &str| {
                problems.add(format!("{at}/ports/{position}{field}"), message);
            };
            if ports.iter().take(position).any(|earlier| port.collides_with(earlier)) {
                add("/port", "another port has this number");
            }

            let fields = [
                ("/containerPort", port.container_port.is_some()),
                ("/address", port.address.is_some()),
                ("/fromImage", port.from_image),
            ];
            for (field, _) in fields.into_iter().filter(|(_, is_set)| *is_set) {
                if self.task.image.is_none() {
                    add(field, "needs task.image");
                } else if container.host_network {
                    add(field, "cannot be used with hostNetwork; set port instead");
                }
            }

            if port.from_image && port.container_port.is_some() {
                add("/fromImage", "cannot be used with containerPort");
            }
            if container.no_network {
                add("", "cannot be used with noNetwork");
            }
        }
        self.check_port_users(at, problems);
    }

    /// Health checks and routes need TCP, and routes are served by other nodes.
    fn check_port_users(&self, at: &str, problems: &mut Problems) {
        let named = |name: &str| self.ports.iter().find(|port| port.name == name);
        for (position, route) in self.routes.iter().enumerate() {
            let message = match named(self.port_of(route)) {
                Some(port) if !port.protocol.is_tcp() => "must name a TCP port",
                Some(port) if port.is_on_loopback() => {
                    "names a port on a loopback address, which the ingress cannot reach; add a port without an address"
                }
                _ => continue,
            };
            problems.add(format!("{at}/routes/{position}/port"), message);
        }

        let Some(health) = &self.health else { return };
        let http = health.http.as_ref().map(|http| ("http", &http.port));
        let tcp = health.tcp.as_ref().map(|tcp| ("tcp", &tcp.port));
        for (kind, port) in http.into_iter().chain(tcp) {
            let here = format!("{at}/health/{kind}/port");
            if self.task.container.no_network {
                problems.add(here, "cannot be used with noNetwork; use an exec check");
            } else if let PortRef::Name(name) = port
                && named(name).is_some_and(|port| !port.protocol.is_tcp())
            {
                problems.add(here, "must name a TCP port");
            }
        }
    }
}
