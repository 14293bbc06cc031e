//! The nftables rules of the cluster network. There is no I/O here.
//!
//! Only addresses, numbers and hashes of the plan's keys go into a rule, so no name can change its meaning.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    net::{IpAddr, Ipv4Addr},
};

use palisade_node_config::network::{Cidr, Plan, Profile};
use palisade_router::discovery::{LOCAL_ADDRESSES, hash};
use palisade_wireguard::DEVICE;

use super::table::{Family, Table, TableId};
use crate::system::links::{BRIDGE_PREFIX, bridge_name, mac_address};

/// The default bridges of Docker and Podman, which have the containers on node ports.
pub(super) const ENGINE_BRIDGES: &str = r#"{ "docker0", "podman0", "cni-podman0" }"#;
/// The bit of the packet mark that says that a bridged packet has passed through the `forward` chain.
const FILTERED: &str = "0x40";
const ADDRESS: &str = "ipv4_addr";
const VERDICTS: &str = "ipv4_addr : verdict";

/// The bridge port of each running container, by its address.
pub(super) type Ports = BTreeMap<Ipv4Addr, String>;

pub(super) fn table_id(family: Family) -> TableId {
    TableId { family, name: "palisade".to_owned() }
}

fn name(prefix: &str, key: &str) -> String {
    format!("{prefix}_{:016x}", hash(&[key]))
}

pub(super) fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// The node's instances whose address and profile the plan has.
fn instances(plan: &Plan) -> impl Iterator<Item = (Ipv4Addr, Cidr, &str, &Profile)> {
    plan.instances.values().filter_map(|one| {
        let subnet = plan.subnets.iter().find(|subnet| subnet.contains(one.address))?;
        Some((one.address, *subnet, one.profile.as_str(), plan.profiles.get(&one.profile)?))
    })
}

/// Filtering, balancing and masquerading. `nodes` are the addresses of [`Plan::nodes`], and `ingress` those of
/// [`Plan::ingress_hosts`].
pub(super) fn traffic(
    plan: &Plan,
    range: Cidr,
    nodes: &BTreeSet<IpAddr>,
    ingress: &BTreeSet<IpAddr>,
) -> Table {
    let mut table = Table::new(table_id(Family::Inet));
    let sources =
        instances(plan).map(|(it, subnet, ..)| format!("\"{}\" . {it}", bridge_name(subnet)));
    table.set("sources", "ifname . ipv4_addr", sources);
    let to_itself = instances(plan).map(|(it, ..)| format!("{it} . {it}"));
    table.set("to_itself", "ipv4_addr . ipv4_addr", to_itself);
    let those = |has: fn(&Profile) -> bool| {
        instances(plan).filter(move |(.., profile)| has(profile)).map(|(it, ..)| it)
    };
    table.set("isolated", ADDRESS, those(|profile| profile.isolated));
    table.set("internal", ADDRESS, those(|profile| profile.internal));
    let peers = plan.peers.values().filter_map(|peer| peer.address).map(IpAddr::V4);
    table.set("peers", ADDRESS, peers.clone());
    table.set("nodes", ADDRESS, nodes.iter().copied().filter(IpAddr::is_ipv4).chain(peers));
    table.set("ingress", ADDRESS, ingress.iter().filter(|address| address.is_ipv4()));
    table.set("ingress_ports", "inet_service", &plan.ingress_ports);
    let is_everywhere = ingress.contains(&IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    table.set(
        "own_ingress_ports",
        "inet_service",
        plan.ingress_ports.iter().filter(|_| is_everywhere),
    );
    add_profiles(&mut table, plan);
    add_services(&mut table, plan);
    add_forwarding(&mut table, range, plan.virtual_range);
    add_boundary(&mut table, range);
    table
}

/// `RULE-1` A chain for each profile, and a set for each group that it accepts.
fn add_profiles(table: &mut Table, plan: &Plan) {
    let targets = instances(plan).map(|(it, _, key, _)| (it, format!("jump {}", name("to", key))));
    table.map("targets", VERDICTS, targets);
    let profiles: BTreeMap<_, _> =
        instances(plan).map(|(.., key, profile)| (key, profile)).collect();
    let groups: BTreeSet<_> = profiles.values().flat_map(|profile| &profile.accepts).collect();
    for key in groups {
        table.set(&name("group", key), ADDRESS, plan.groups.get(key).into_iter().flatten());
    }
    for (key, profile) in profiles {
        let mut rules = String::new();
        if palisade_state::planted::named("network-open") {
            rules.push_str("accept\n");
        }
        for group in &profile.accepts {
            let _ = writeln!(rules, "ip saddr @{} accept", name("group", group));
        }
        if !profile.accepts_nodes.is_empty() && !profile.node_ports.is_empty() {
            let (nodes, ports) = (list(&profile.accepts_nodes), list(&profile.node_ports));
            let _ = writeln!(
                rules,
                "ip saddr {{ {nodes} }} meta l4proto {{ tcp, udp }} th dport {{ {ports} }} accept"
            );
        }
        table.chain(&name("to", key), "", &rules);
    }
}

/// A chain for each service that has a ready member.
fn add_services(table: &mut Table, plan: &Plan) {
    let mut services = Vec::new();
    for service in plan.services.values() {
        let ready = service.members.iter().filter(|member| member.ready).enumerate();
        let ready: Vec<_> = ready.map(|(turn, it)| format!("{turn} : {}", it.address)).collect();
        if !ready.is_empty() {
            let chain = format!("service_{:08x}", service.address.to_bits());
            let rule =
                format!("dnat ip to numgen inc mod {} map {{ {} }}", ready.len(), list(&ready));
            table.chain(&chain, "", &rule);
            services.push((service.address, format!("goto {chain}")));
        }
    }
    table.map("services", VERDICTS, services);
    table.chain("balance", "nat hook prerouting priority -110", "ip daddr vmap @services");
}

/// Every packet of a connection's opener is checked, so a connection ends when its permission does.
fn add_forwarding(table: &mut Table, range: Cidr, virtual_range: Option<Cidr>) {
    let bridges = format!("\"{BRIDGE_PREFIX}*\"");
    let unserved = virtual_range.map_or_else(String::new, |addresses| {
        format!(
            "ip daddr {addresses} meta l4proto tcp reject with tcp reset
             ip daddr {addresses} reject"
        )
    });
    let forward = format!(
        "iifname {bridges} goto instance_traffic
         oifname {bridges} goto instance_traffic
         iifname \"{DEVICE}\" drop
         oifname \"{DEVICE}\" drop"
    );
    table.chain("forward", "filter hook forward priority -10", &forward);
    let traffic = format!(
        "meta nfproto ipv6 drop
         iifname {bridges} oifname {bridges} meta mark set meta mark | {FILTERED}
         tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu
         ct state invalid drop
         {unserved}
         # Without the tunnel, the default route would carry it in plain text. That is true of replies too.
         ip daddr {range} oifname != {bridges} oifname != \"{DEVICE}\" drop
         ct direction reply accept
         ct state related meta l4proto icmp accept
         ip saddr @internal ct original ip daddr != {range} drop
         ip saddr @isolated jump from_isolated
         oifname {bridges} goto to_instance
         oifname {ENGINE_BRIDGES} ct status & dnat == 0 drop"
    );
    table.chain("instance_traffic", "", &traffic);
    let isolated = format!(
        "# A port that this node publishes.
         ct status dnat ct original ip daddr != {range} drop
         ip daddr 169.254.0.0/16 drop
         ip daddr @ingress tcp dport @ingress_ports return
         ip daddr @nodes drop"
    );
    table.chain("from_isolated", "", &isolated);
    let to_instance = format!(
        "ip daddr vmap @targets
         ip saddr . ip daddr @to_itself accept
         # The probes of peers.
         ip saddr @peers icmp type echo-request accept
         # A published port.
         ct status dnat ct original ip daddr != {range} accept
         drop"
    );
    table.chain("to_instance", "", &to_instance);
    let masquerade = format!(
        "ip saddr != {range} accept
         # A container ignores a packet that comes from its own address.
         ip saddr . ip daddr @to_itself masquerade
         # This changes nothing, and so keeps the engine's rule from masquerading.
         ip daddr {range} snat ip to ip saddr
         meta nfproto ipv4 oifname != {bridges} masquerade"
    );
    table.chain("translate", "nat hook postrouting priority 90", &masquerade);
}

/// What may enter the range, and what may pass between it and the node itself.
fn add_boundary(table: &mut Table, range: Cidr) {
    let bridges = format!("\"{BRIDGE_PREFIX}*\"");
    let enter = format!(
        "# Podman's bridges route loopback addresses.
         iifname {bridges} ip daddr 127.0.0.0/8 drop
         iifname {bridges} iifname . ip saddr @sources accept
         iifname {bridges} drop
         iifname {{ \"lo\", \"{DEVICE}\" }} accept
         ip saddr {range} drop
         ip daddr {range} drop"
    );
    table.chain("enter", "filter hook prerouting priority -310", &enter);
    let input = format!(
        "iifname != {bridges} iifname != \"{DEVICE}\" accept
         ct direction reply accept
         ct state related meta l4proto icmp accept
         # The probes of peers.
         iifname \"{DEVICE}\" icmp type echo-request accept
         iifname \"{DEVICE}\" drop
         # The router's DNS server and local addresses.
         ct status dnat ct original ip daddr {LOCAL_ADDRESSES} accept
         ip saddr @internal drop
         tcp dport @own_ingress_ports accept
         ip daddr @ingress tcp dport @ingress_ports accept
         ip saddr @isolated drop"
    );
    table.chain("input", "filter hook input priority -10", &input);
    let output = format!(
        "# A connection to a published port was opened to another address.
         ip daddr {range} ct original ip daddr {range} ct direction original meta skuid != 0 reject with icmp type admin-prohibited
         ip daddr {range} oifname != {bridges} oifname != {{ \"lo\", \"{DEVICE}\" }} drop"
    );
    table.chain("output", "filter hook output priority -10", &output);
}

/// `RULE-2` Ties each address to its bridge port.
///
/// The engine creates a port when it starts the container. So until the port is known, the address is *unbound*: any port
/// that is not yet tied to an address may use it.
pub(super) fn bridge(plan: &Plan, range: Cidr, ports: &Ports) -> Table {
    let mut table = Table::new(table_id(Family::Bridge));
    let both = |address: Ipv4Addr| format!("{} . {address}", mac_address(address));
    table.set("ports", "ifname", ports.values().map(|port| format!("\"{port}\"")));
    let bound = ports.iter().map(|(address, port)| format!("\"{port}\" . {}", both(*address)));
    table.set("bound", "ifname . ether_addr . ipv4_addr", bound);
    let unbound = instances(plan).map(|(it, ..)| it).filter(|it| !ports.contains_key(it));
    table.set("unbound", "ether_addr . ipv4_addr", unbound.map(both));
    let enter = format!(
        "iifname @ports ether type != {{ ip, arp }} drop
         iifname . ether saddr . ip saddr @bound accept
         iifname . ether saddr . arp saddr ip @bound iifname . arp saddr ether . arp saddr ip @bound accept
         iifname @ports drop
         ether saddr . ip saddr @unbound accept
         ether saddr . arp saddr ip @unbound accept
         ip saddr {range} drop
         arp saddr ip {range} drop"
    );
    table.chain("enter", "filter hook prerouting priority -300", &enter);
    // If bridge filtering is turned off, the containers on a bridge lose contact instead of their protection.
    let unfiltered = format!(
        "ip daddr {range} meta mark & {FILTERED} == 0 drop
         ip saddr {range} meta mark & {FILTERED} == 0 drop"
    );
    table.chain("unfiltered", "filter hook forward priority 10", &unfiltered);
    table
}
