//! The rules that keep node ports private to the cluster's nodes. They need no cluster network.

use std::{collections::BTreeSet, net::IpAddr, path::Path};

use palisade_node_config::instance::Settings;
use palisade_proto::agent::InstanceSpec;
use palisade_router::discovery::hash;

use super::{
    rules::ENGINE_BRIDGES,
    table::{Family, Table, TableId},
};
use crate::system::links::BRIDGE_PREFIX;

/// A protocol and a port on the node.
pub(super) type Port = (&'static str, u32);

pub(super) fn ports_of(spec: &InstanceSpec, settings: &Settings) -> BTreeSet<Port> {
    let is_udp = |name| settings.ports.get(name).is_some_and(|port| port.udp);
    let private = spec.ports.iter().filter(|port| settings.private_ports.contains(&port.name));
    private.map(|port| (if is_udp(&port.name) { "udp" } else { "tcp" }, port.port)).collect()
}

/// Each agent on a machine has a table of its own.
pub(super) fn table_id(data_dir: &Path) -> TableId {
    let name = format!("palisade_ports_{:016x}", hash(&[&data_dir.to_string_lossy()]));
    TableId { family: Family::Inet, name }
}

/// It filters before the engine's NAT, after which a packet would bypass input rules.
pub(super) fn table(id: TableId, ports: &BTreeSet<Port>, nodes: &BTreeSet<IpAddr>) -> Table {
    let mut table = Table::new(id);
    let ports = ports.iter().map(|(protocol, port)| format!("{protocol} . {port}"));
    table.set("ports", "inet_proto . inet_service", ports);
    table.set("nodes", "ipv4_addr", nodes.iter().filter(|address| address.is_ipv4()));
    table.set("nodes6", "ipv6_addr", nodes.iter().filter(|address| address.is_ipv6()));
    let enter =
        "meta l4proto . th dport @ports ct direction original fib daddr type local goto private";
    table.chain("enter", "filter hook prerouting priority -150", enter);
    let local = format!(
        "iifname \"lo\" accept
         iifname {ENGINE_BRIDGES} accept
         iifname \"{BRIDGE_PREFIX}*\" accept"
    );
    let private = format!("{local}\n ip saddr @nodes accept\n ip6 saddr @nodes6 accept\n drop");
    table.chain("private", "", &private);
    // Before version 28, Docker lets a neighbour reach a published port at the container's own address.
    let forward = format!(
        "{local}\n oifname {ENGINE_BRIDGES} ct direction original ct status & dnat == 0 drop"
    );
    table.chain("forward", "filter hook forward priority -10", &forward);
    table
}
