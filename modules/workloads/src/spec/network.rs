//! `network`, `networks`, and which ports are published on the node.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Problems,
    input::pointer_segment,
    node::{Capability, Node},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Exemption, PortEntry, RouteEntry, WorkloadSpec, check::at_most};

const NETWORKS_MAX: usize = 16;
const ALIASES_MAX: usize = 32;
/// Of a project's name in that of a network, between underscores.
const PROJECT_WORDS_MAX: usize = 5;
const LABEL_RULE: &str = "1 to 63 letters, digits, hyphens and underscores";

/// The network of an app's workloads that name none.
const DEFAULT_NETWORK: &str = "default";

/// Where a workload's instances get their addresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum NetworkKind {
    /// Each instance listens on ports of its node.
    #[default]
    Node,
    /// Each instance has its own address on the cluster network, which is closed by default.
    Cluster,
}

impl NetworkKind {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
    pub(super) fn is_default(&self) -> bool {
        *self == Self::Node
    }
}

/// A workload's membership in a named network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct NetworkEntry {
    /// More names under which the network's members reach the workload, at most 32.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// The network gives no way out of the cluster. A workload has none if all its networks are internal.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// Its name in the tenant, under which other apps share it. `APP_NETWORK` is a network of that app. Default: none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The network of this `name` is not the app's own, so a deploy warns if nothing else is on it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub external: bool,
    /// Those who share the network by its `name` do not resolve the workload's names.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unlisted: bool,
}

/// Identifies a network in a tenant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NetworkId {
    /// Empty for a network of the tenant itself.
    pub app: String,
    /// Its key in `networks`.
    pub key: String,
}

impl NetworkId {
    /// The networks that a `name` stands for. Compose calls a network `PROJECT_KEY`, and both parts can have underscores.
    #[must_use]
    pub fn named(name: &str) -> Vec<Self> {
        if !name.is_empty() && !name.contains('_') {
            return vec![Self { app: String::new(), key: name.to_owned() }];
        }
        let split_at = |(at, _): (usize, &str)| Self {
            app: name[..at].replace('_', "-"),
            key: name[at + 1..].to_owned(),
        };
        name.match_indices('_').take(PROJECT_WORDS_MAX).map(split_at).collect()
    }
}

impl std::fmt::Display for NetworkId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let separator = if self.app.is_empty() { "" } else { "_" };
        write!(f, "{}{separator}{}", self.app, self.key)
    }
}

fn is_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

fn is_host_name(name: &str) -> bool {
    name.len() <= 253 && name.split('.').all(is_label)
}

impl WorkloadSpec {
    /// Whether its instances have addresses on the cluster network.
    #[must_use]
    pub fn is_on_network(&self) -> bool {
        self.network == NetworkKind::Cluster
    }

    /// Whether a port gets a port on the node.
    #[must_use]
    pub fn is_published(&self, port: &PortEntry) -> bool {
        !self.is_on_network() || port.port.is_some() || port.publish || port.from_image
    }

    /// The names of the node ports that only the cluster's nodes may connect to.
    #[must_use]
    pub fn private_ports(&self) -> BTreeSet<String> {
        // Only the node knows such a port's number in the container, so other nodes need a node port to reach it.
        let is_implied = |port: &PortEntry| {
            self.is_on_network() && port.from_image && port.port.is_none() && !port.publish
        };
        let private = self.ports.iter().filter(|port| port.private || is_implied(port));
        private.map(|port| port.name.clone()).collect()
    }

    /// The node ports that only its routes need, each with whether a route to it has a protection. A port that sets
    /// `port`, `address` or `publish` is for other clients too.
    pub(crate) fn route_only_ports(&self) -> BTreeMap<&str, bool> {
        let mut found = BTreeMap::new();
        if self.is_on_network() {
            return found;
        }

        for route in self.routes.iter().filter(|route| route.redirect.is_none()) {
            let Some(port) = self.ports.iter().find(|port| port.name == self.port_of(route)) else {
                continue;
            };
            let is_asked_for = port.port.is_some() || port.address.is_some() || port.publish;
            if !is_asked_for && !port.private {
                *found.entry(port.name.as_str()).or_default() |= route.is_guarded();
            }
        }
        found
    }

    /// As [`Self::route_only_ports`], unless it is exempt from closing them.
    pub(crate) fn ports_to_close(&self) -> BTreeMap<&str, bool> {
        if self.is_exempt(Exemption::NodePorts) {
            return BTreeMap::new();
        }
        self.route_only_ports()
    }

    /// A port on which any client of the node reaches what a route leads to, without passing the route.
    #[must_use]
    pub fn port_open_beside(&self, route: &RouteEntry) -> Option<&PortEntry> {
        let target = self.ports.iter().find(|port| port.name == self.port_of(route))?;
        let leads_there = |port: &PortEntry| {
            let has_same_number =
                port.container_port.is_some() && port.container_port == target.container_port;
            port.name == target.name || (has_same_number && port.protocol == target.protocol)
        };

        let private = self.private_ports();
        let closed = self.ports_to_close();
        self.ports.iter().filter(|port| leads_there(port)).find(|port| {
            let is_closed = private.contains(&port.name) || closed.contains_key(port.name.as_str());
            self.is_published(port) && !port.is_on_loopback() && !is_closed
        })
    }

    /// The ports that a node keeps private because only routes need them.
    ///
    /// A node that cannot install rules still serves the routes without a protection. It is given the other ports, and
    /// so refuses to start the instance (`RULE-3`).
    #[must_use]
    pub fn ports_closed_on(&self, node: &Node) -> BTreeSet<String> {
        // Such a node publishes containers only on loopback, and `palisade dev` must not change the machine's firewall.
        if node.is_on_loopback() {
            return BTreeSet::new();
        }

        let mut ports = self.ports_to_close();
        if !node.supports(Capability::PrivatePorts) {
            ports.retain(|_, is_guarded| *is_guarded);
        }
        ports.into_keys().map(str::to_owned).collect()
    }

    /// The ports at an instance's address on the cluster network, given its ports on the node.
    #[must_use]
    pub fn network_ports(&self, on_node: &BTreeMap<String, u16>) -> BTreeMap<String, u16> {
        let number = |port: &PortEntry| {
            let number = port.container_port.or_else(|| on_node.get(&port.name).copied());
            Some((port.name.clone(), number?))
        };
        self.ports.iter().filter(|port| !port.from_image).filter_map(number).collect()
    }

    /// The ports that a health check can name, given an instance's ports on the node.
    pub(crate) fn probed_ports(&self, on_node: &BTreeMap<String, u16>) -> BTreeMap<String, u16> {
        let mut ports = on_node.clone();
        if self.is_on_network() {
            ports.extend(self.network_ports(on_node));
        }
        ports
    }

    /// The named networks that it is a member of. In an app, that is `default` unless it names others.
    #[must_use]
    pub fn memberships(&self) -> BTreeMap<String, NetworkEntry> {
        if self.networks.is_empty() && self.app.is_some() {
            [(DEFAULT_NETWORK.to_owned(), NetworkEntry::default())].into()
        } else {
            self.networks.clone()
        }
    }

    /// Its app's network with this key. Outside an app, a network belongs to the tenant.
    #[must_use]
    pub fn own_network(&self, key: &str) -> NetworkId {
        let app = self.app.as_ref().map(|app| app.name.clone()).unwrap_or_default();
        NetworkId { app, key: key.to_owned() }
    }

    /// All networks that it is on. One with a `name` also stays the app's own, so that an app's services keep reaching
    /// each other while the name changes.
    #[must_use]
    pub fn network_ids(&self) -> BTreeSet<NetworkId> {
        let mut all = BTreeSet::new();
        if self.is_on_network() {
            for (key, entry) in self.memberships() {
                all.insert(self.own_network(&key));
                all.extend(NetworkId::named(&entry.name));
            }
        }
        all
    }

    /// Whether it may not connect to anything outside the cluster network.
    #[must_use]
    pub fn is_internal(&self) -> bool {
        !self.networks.is_empty() && self.networks.values().all(|entry| entry.internal)
    }

    /// Whether its own node needs rules for it.
    pub(crate) fn has_network_rules(&self) -> bool {
        self.is_on_network() || self.ports.iter().any(|port| port.private)
    }

    /// The spec for a pull or a build, which neither serves nor uses services.
    pub(crate) fn without_network(&self) -> Self {
        let mut spec = Self { network: NetworkKind::Node, ..self.clone() };
        spec.networks.clear();
        for port in &mut spec.ports {
            port.private = false;
        }
        spec
    }

    pub(super) fn check_network(&self, at: &str, problems: &mut Problems) {
        let container = &self.task.container;
        if self.is_on_network() {
            let here = format!("{at}/network");
            if self.task.image.is_none() {
                problems
                    .add(here, "cluster needs task.image; a process stays on its node's network");
            } else if container.host_network {
                problems.add(here, "cluster cannot be used with hostNetwork");
            } else if container.no_network {
                problems.add(here, "cluster cannot be used with noNetwork");
            }
        } else if !self.networks.is_empty() {
            problems.add(format!("{at}/networks"), "needs `network: cluster`");
        }

        at_most(problems, format!("{at}/networks"), self.networks.len(), NETWORKS_MAX);
        for (name, entry) in &self.networks {
            let at = format!("{at}/networks/{}", pointer_segment(name));
            if name.len() > 63 || !is_host_name(name) {
                problems.add(at.clone(), format!("the name must be {LABEL_RULE}"));
            }
            if !entry.name.is_empty() && (!is_host_name(&entry.name) || entry.name.starts_with('_'))
            {
                let message =
                    format!("must be {LABEL_RULE}, and must not start with an underscore");
                problems.add(format!("{at}/name"), message);
            }
            at_most(problems, format!("{at}/aliases"), entry.aliases.len(), ALIASES_MAX);
            for (position, alias) in entry.aliases.iter().enumerate() {
                if !is_host_name(alias) {
                    let message = format!("must be a host name, whose labels are {LABEL_RULE}");
                    problems.add(format!("{at}/aliases/{position}"), message);
                }
            }
        }

        for (position, port) in self.ports.iter().enumerate() {
            if self.is_published(port) {
                continue;
            }
            let (field, message) = if port.container_port.is_none() {
                ("containerPort", "is required for a port that is not published on the node")
            } else if port.private {
                ("private", "needs `port` or `publish: true`; without them the port is closed")
            } else if port.address.is_some() {
                ("address", "needs `port` or `publish: true`")
            } else {
                continue;
            };
            problems.add(format!("{at}/ports/{position}/{field}"), message);
        }
    }
}
