//! The tables.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use palisade_contract::{NodeId, Result};
use palisade_node_config::network::{Cidr, Report};
use palisade_state::{Declared, Index, Table, Tx, View, key::after_prefix};
use palisade_workloads::network::Standing;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::layout::Layout;

/// The key of the settings.
pub(crate) const ONLY: &str = "network";

/// The index of members by the topics that they are in, and of services by theirs.
pub(crate) const BY_TOPIC: &str = "topic";
/// The index of members by the topics that they were in, and that their nodes may still have rules for.
pub(crate) const BY_FORMER_TOPIC: &str = "former";
/// The index of nodes by their subnets and own addresses, and of services by their virtual addresses.
pub(crate) const BY_ADDRESS: &str = "address";
/// The index of nodes and reports by WireGuard key.
pub(crate) const BY_KEY: &str = "key";

/// The topic of the members that have a route.
pub(crate) const ROUTED: &str = "routed";
/// The topic of ingress nodes. It is also the name of such a node's member.
pub(crate) const INGRESS: &str = "ingress";
/// The topic of the members that have a private port.
pub(crate) const PRIVATE: &str = "private";
/// The topic of the members of isolated apps.
pub(crate) const ISOLATED: &str = "isolated";
/// The topic of the members that wait for an address.
pub(crate) const WAITING: &str = "waiting";
/// Before `<tenant>/<workload>`: the workload's instances.
pub(crate) const SERVICE: &str = "service:";
/// Before `<tenant>/<workload>`: the instances that require the workload.
pub(crate) const USERS: &str = "users:";
/// Before `<tenant>/<app>/<network>`: the members of a named network.
pub(crate) const NETWORK: &str = "network:";
/// Before a tenant: its instances on the network.
pub(crate) const TENANT: &str = "tenant:";

/// `<tenant>/<name>`.
pub(crate) fn scoped(tenant: &str, name: &str) -> String {
    format!("{tenant}/{name}")
}

/// The settings. The row exists once the network is enabled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Settings {
    pub layout: Layout,
    pub port: u16,
    pub mtu: Option<u16>,
    /// The number of the latest `network check`.
    pub check: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_change: Option<PortChange>,
    /// Why the last change of the port was undone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_failure: Option<String>,
    /// The range was set before any node had joined, so it gives way to the nodes' routes while it is unused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_provisional: bool,
}

impl Settings {
    pub(crate) fn new(layout: Layout, port: u16) -> Self {
        Self {
            layout,
            port,
            mtu: None,
            check: 0,
            port_change: None,
            port_failure: None,
            is_provisional: false,
        }
    }

    /// Has all nodes probe their peers.
    pub(crate) fn start_check(&mut self, view: &View) {
        // After a restore, nodes may have finished checks with higher numbers than the stored one.
        self.check = (self.check + 1).max(view.clock().wall_ms);
    }
}

/// A change of the port that is not yet known to work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PortChange {
    pub previous: u16,
    /// A node's id and the name of a peer that it reached on the previous port.
    pub pairs: Vec<(String, String)>,
    /// The first check on the new port.
    pub check: u64,
    /// When it is undone, in logical milliseconds.
    pub until_ms: u64,
}

pub(crate) const SETTINGS: Table<String, Settings> = Table::new("network_settings", &[]);

/// What other nodes need to know about a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct NodeRow {
    pub name: String,
    /// The address that it advertises. Empty once it is removed.
    pub host: String,
    /// The address that its connection comes from, if that is another one.
    pub source: Option<IpAddr>,
    /// Empty if it has none, shares it with another node, or is removed.
    pub public_key: String,
    /// The [`Layout::serial`] that its addresses come from.
    pub serial: u64,
    pub address: Option<Ipv4Addr>,
    pub subnets: Vec<Cidr>,
    /// The address that it gave out last.
    pub last_given: Option<Ipv4Addr>,
}

/// Nodes by id.
pub(crate) const NODES: Table<String, NodeRow> = Table::new(
    "network_nodes",
    &[
        Index {
            name: BY_ADDRESS,
            keys: |row: &NodeRow| {
                let address = row.address.iter().map(ToString::to_string);
                address.chain(row.subnets.iter().map(ToString::to_string)).collect()
            },
        },
        Index { name: BY_KEY, keys: |row: &NodeRow| unless_empty(&row.public_key) },
    ],
);

fn unless_empty(text: &str) -> Vec<String> {
    Vec::from_iter((!text.is_empty()).then(|| text.to_owned()))
}

/// A node's latest report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ReportRow {
    pub report: Report,
    pub source: Option<IpAddr>,
}

/// Reports by node id.
pub(crate) const REPORTS: Table<String, ReportRow> = Table::new(
    "network_reports",
    &[Index { name: BY_KEY, keys: |row: &ReportRow| unless_empty(&row.report.public_key) }],
);

/// The generation of its spec that a node with a subnet has last applied, by node id.
pub(crate) const APPLIED: Table<String, u64> = Table::new("network_applied", &[]);

/// Whom a member may talk to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Policy {
    pub tenant: String,
    /// Empty for a task.
    pub workload: String,
    /// It needs an address.
    pub on_network: bool,
    pub is_ingress: bool,
    /// The address on which an ingress has its `ports`. Empty: all of its node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub listen: String,
    pub has_private_port: bool,
    /// It may not connect to nodes, even if its tenant may.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_isolated: bool,
    pub internal: bool,
    /// The topics of its named networks.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub networks: BTreeSet<String>,
    /// Those of them that are not its app's own.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub joined: BTreeSet<String>,
    /// The workloads that it requires, by the names under which it knows them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub requires: BTreeMap<String, String>,
    /// The workloads that it contributes to, which connect back to it.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub receivers: BTreeSet<String>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub ports: BTreeSet<u16>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub routed_ports: BTreeSet<u16>,
}

impl Policy {
    /// The topic with this prefix of a workload of its tenant.
    pub(crate) fn topic(&self, prefix: &str, workload: &str) -> String {
        format!("{prefix}{}", scoped(&self.tenant, workload))
    }

    /// The key of its workload's service, if it has one.
    pub(crate) fn service(&self) -> Option<String> {
        (self.on_network && !self.workload.is_empty()).then(|| scoped(&self.tenant, &self.workload))
    }
}

/// An instance, a task or a node's ingress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Member {
    pub policy: Policy,
    pub address: Option<Ipv4Addr>,
    pub number: u64,
    pub standing: Standing,
    /// The topics that it has left.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub former: BTreeSet<String>,
    /// Logical milliseconds at which it was created.
    pub since_ms: u64,
    /// Logical milliseconds at which it ended. The row then only holds its address.
    pub ended_ms: Option<u64>,
}

impl Member {
    pub(crate) fn is_waiting(&self) -> bool {
        self.policy.on_network && self.address.is_none() && self.ended_ms.is_none()
    }

    /// The topics that it is in.
    pub(crate) fn topics(&self) -> BTreeSet<String> {
        let policy = &self.policy;
        if self.ended_ms.is_some() {
            return BTreeSet::new();
        } else if self.is_waiting() {
            return [WAITING.to_owned()].into();
        }
        let mut topics = policy.networks.clone();
        topics.extend(policy.requires.values().map(|provider| policy.topic(USERS, provider)));
        topics.extend(policy.service().map(|key| format!("{SERVICE}{key}")));
        let has_tenant = policy.on_network && !policy.tenant.is_empty();
        topics.extend(has_tenant.then(|| format!("{TENANT}{}", policy.tenant)));
        let flags = [
            (ROUTED, !policy.routed_ports.is_empty()),
            (INGRESS, policy.is_ingress),
            (PRIVATE, policy.has_private_port),
            (ISOLATED, policy.is_isolated),
        ];
        topics.extend(flags.into_iter().filter(|flag| flag.1).map(|flag| flag.0.to_owned()));
        topics
    }
}

/// Members by `<node id>/<instance id>`, or by `<node id>/ingress`.
pub(crate) const MEMBERS: Table<String, Member> = Table::new(
    "network_members",
    &[
        Index { name: BY_TOPIC, keys: |row: &Member| Vec::from_iter(row.topics()) },
        Index { name: BY_FORMER_TOPIC, keys: |row: &Member| Vec::from_iter(row.former.clone()) },
    ],
);

/// What a workload's newest spec says about the network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Definition {
    /// Its names in each of its networks, by topic.
    pub names: BTreeMap<String, BTreeSet<String>>,
    /// Those of them that are not its app's own.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub joined: BTreeSet<String>,
    pub internal: bool,
    /// The names of the ports that routes lead to.
    pub routed: BTreeSet<String>,
    pub contributes: BTreeSet<String>,
    /// Its only instance gets connections before it is healthy.
    pub serves_unhealthy: bool,
}

/// A workload on the network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ServiceRow {
    /// Absent while no virtual address is free.
    pub address: Option<Ipv4Addr>,
    pub definition: Definition,
    /// Its workload is being removed, or is leaving the network.
    pub is_leaving: bool,
    /// Logical milliseconds at which its last instance had left. The row then only holds its address.
    pub ended_ms: Option<u64>,
}

impl ServiceRow {
    pub(crate) fn topics(&self) -> Vec<String> {
        let routed = (!self.definition.routed.is_empty()).then(|| ROUTED.to_owned());
        self.definition.names.keys().cloned().chain(routed).collect()
    }

    /// Its virtual address, while names lead there.
    pub(crate) fn live_address(&self) -> Option<Ipv4Addr> {
        self.address.filter(|_| self.ended_ms.is_none())
    }
}

/// Services by [`scoped`] name.
pub(crate) const SERVICES: Table<String, ServiceRow> = Table::new(
    "network_services",
    &[
        Index { name: BY_TOPIC, keys: |row: &ServiceRow| row.topics() },
        Index {
            name: BY_ADDRESS,
            keys: |row: &ServiceRow| row.address.iter().map(ToString::to_string).collect(),
        },
    ],
);

pub(crate) fn all() -> Vec<Declared> {
    vec![
        SETTINGS.declared(),
        NODES.declared(),
        REPORTS.declared(),
        APPLIED.declared(),
        MEMBERS.declared(),
        SERVICES.declared(),
    ]
}

pub(crate) fn get<V: Serialize + DeserializeOwned>(
    table: &Table<String, V>,
    view: &View,
    key: &str,
) -> Result<Option<V>> {
    Ok(table.get(view, &key.to_owned())?.map(|row| row.value))
}

/// The keys of a table.
pub(crate) fn keys(view: &View, table: &str) -> Vec<String> {
    view.rows(table, &[], None).map(|(key, _)| String::from_utf8_lossy(key).into_owned()).collect()
}

/// The entries of an index that start with `prefix`, as index key and primary key. No row is decoded.
pub(crate) fn index_entries(
    view: &View,
    table: &str,
    index: &str,
    prefix: &str,
) -> Vec<(String, String)> {
    let (name, end) = (format!("{table}#{index}"), after_prefix(prefix.as_bytes()));
    let split = |row: &[u8]| {
        let row = String::from_utf8_lossy(row);
        row.split_once('\0').map(|(indexed, key)| (indexed.to_owned(), key.to_owned()))
    };
    view.rows(&name, prefix.as_bytes(), end.as_deref()).filter_map(|(row, _)| split(row)).collect()
}

/// Whether no row has this index key. If so, the transaction conflicts with one that takes it.
pub(crate) fn is_free<V: Serialize + DeserializeOwned + 'static>(
    tx: &mut Tx,
    table: &Table<String, V>,
    index: &str,
    key: &str,
) -> bool {
    let is_free = table.by_index_behind(tx.view(), index, key, "").next().is_none();
    if is_free {
        tx.guard_index(table, index, key);
    }
    is_free
}

/// A node's members by instance id, with those that have ended.
pub(crate) fn members_of(view: &View, node: &str) -> Result<BTreeMap<String, Member>> {
    let rows = MEMBERS.with_prefix(view, format!("{node}/").as_bytes())?.into_iter();
    Ok(rows.map(|(key, row)| (split_key(&key).1.to_owned(), row.value)).collect())
}

pub(crate) fn member_key(node: &NodeId, instance: &str) -> String {
    format!("{node}/{instance}")
}

/// The two parts of a member's or a service's key.
pub(crate) fn split_key(key: &str) -> (&str, &str) {
    key.split_once('/').unwrap_or_default()
}
