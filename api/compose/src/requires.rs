//! Lets services reach each other by name without a cluster network: each requires the others on its networks, with a
//! local address.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use crate::{
    network::{self, Alias},
    ports,
    service::{Context, Kind, Service, Target},
    to_name,
};

const REQUIRES_MAX: usize = 32;
/// Ports of one host that count for one service.
const MENTIONS_MAX: usize = 32;

/// Each host name, and the position of the service that has it.
type Names = BTreeMap<String, usize>;

pub(crate) fn connect(
    context: &Context,
    services: &mut [Service],
    networks: &[BTreeSet<&str>],
    aliases: &[Alias],
) {
    let peers_of = |one: usize| -> Vec<usize> {
        let is_peer =
            |other: &usize| *other != one && !networks[one].is_disjoint(&networks[*other]);
        (0..networks.len()).filter(is_peer).collect()
    };
    let peers: Vec<_> = (0..services.len()).map(peers_of).collect();
    if networks.iter().flatten().collect::<BTreeSet<_>>().len() > 1 {
        let message =
            "decide which names a service resolves, but block no traffic without a cluster network";
        context.root.child("networks").warn(message);
    }
    let names = names(context.target, services, aliases);
    for (service, peers) in services.iter_mut().zip(&peers) {
        if !peers.is_empty() && service.kind == Kind::Workload {
            ports::add_usual(service);
            service.ports.open_to_peers(context.target);
        }
    }
    for (position, peers) in peers.iter().enumerate() {
        check_mentions(context.target, services, (position, peers), &names);
    }
    for (position, peers) in peers.iter().enumerate() {
        note_ports(context.target, &services[position], !peers.is_empty());
        relate(context.target, services, (position, peers), &names);
    }
}

fn own_name<'s>(target: Target, service: &'s Service) -> &'s str {
    if target.is_app() { service.key } else { &service.name }
}

fn names(target: Target, services: &[Service], aliases: &[Alias]) -> Names {
    let own = |(position, one): (usize, &Service)| (own_name(target, one).to_owned(), position);
    let mut names: Names = services.iter().enumerate().map(own).collect();
    let mut owners: Names =
        services.iter().enumerate().map(|(position, one)| (one.name.clone(), position)).collect();
    for alias in aliases {
        let name = to_name(alias.name);
        let problem = if !target.is_app() && !name.eq_ignore_ascii_case(alias.name) {
            "outside an app, a host name can have only letters, digits and hyphens"
        } else if *owners.entry(name.clone()).or_insert(alias.owner) != alias.owner {
            "another service has this name"
        } else {
            names.insert(if target.is_app() { alias.name.to_owned() } else { name }, alias.owner);
            continue;
        };
        let message =
            format!("{problem}; connect to {} instead", own_name(target, &services[alias.owner]));
        if alias.is_needed {
            alias.node.refuse(message);
        } else {
            alias.node.warn(format!("is no host name for other services: {message}"));
        }
    }
    names
}

/// Looks in a service's settings for `HOST:PORT`. An app opens that port; other workloads get a warning.
fn check_mentions(
    target: Target,
    services: &mut [Service],
    (position, peers): (usize, &[usize]),
    names: &Names,
) {
    let mut found = BTreeMap::<String, BTreeSet<u16>>::new();
    for text in network::texts(&services[position]) {
        // In `user:1234@host`, the number is a password.
        for word in text.split(|c: char| !c.is_ascii_alphanumeric() && !"_.-:@".contains(c)) {
            if let Some((host, port)) = word.rsplit('@').next().and_then(|one| one.split_once(':'))
                && let Ok(port @ 1..) = port.parse()
            {
                found.entry(host.to_owned()).or_default().insert(port);
            }
        }
    }
    let node = services[position].node.clone();
    for (host, ports) in found {
        let owner =
            names.get(&host).copied().or_else(|| services.iter().position(|one| one.key == host));
        let Some(owner) = owner.filter(|owner| peers.contains(owner)) else { continue };
        let peer = &mut services[owner];
        for port in ports.into_iter().take(MENTIONS_MAX) {
            if !names.contains_key(&host) && !host.eq_ignore_ascii_case(&peer.name) {
                let message =
                    format!("mentions {host}:{port}, which is a valid host name only in an app");
                node.refuse(format!("{message}; use `palisade up`, or write {}:{port}", peer.name));
            } else if target.is_app() && peer.kind == Kind::Workload {
                peer.ports.reach(port);
            } else if !peer.ports.has(port) {
                let message = format!("mentions {host}:{port}, which it cannot reach");
                node.warn(format!("{message}; add {port} to `expose` of {}", peer.key));
            }
        }
    }
}

fn note_ports(target: Target, service: &Service, has_peers: bool) {
    if has_peers && service.kind == Kind::Workload && service.ports.is_empty() {
        service.node.warn(
            "has no known port, so other services cannot reach it; if they must, list its ports in `expose`",
        );
    }
    let numbers: Vec<String> =
        service.ports.left_open(&service.routes).map(|port| port.to_string()).collect();
    if !numbers.is_empty() {
        service.node.warn(format!(
            "{} will be open to everyone who can reach its node, under another port number",
            numbers.join(", ")
        ));
    }
    if !target.is_app() && !service.key.eq_ignore_ascii_case(&service.name) {
        let name = &service.name;
        service.node.warn(format!("is named {name}, and other services must use that host name"));
    }
}

/// Sets `requires` and `provides`.
fn relate(
    target: Target,
    services: &mut [Service],
    (position, peers): (usize, &[usize]),
    names: &Names,
) {
    let (mut requires, mut provides) = (Vec::new(), Vec::new());
    for (name, &owner) in names {
        let provider = &services[owner];
        let own = own_name(target, provider);
        if owner == position && name != own && provider.kind == Kind::Workload {
            provides.push(name);
        }
        // Outside an app, the router resolves a workload's own name.
        let is_self = owner == position && target.is_app() && !peers.is_empty();
        if (is_self || peers.contains(&owner))
            && provider.kind == Kind::Workload
            && !provider.ports.is_empty()
        {
            let mut requirement = json!({"name": name, "local": true});
            if name != own {
                requirement["from"] = json!(own);
            }
            requires.push(requirement);
        }
        if requires.len().max(provides.len()) > REQUIRES_MAX {
            return services[position].node.refuse(format!(
                "has or reaches more than {REQUIRES_MAX} names; deploy it as an app on a cluster \
                 network, or put services that do not talk to each other on separate networks"
            ));
        }
    }
    for (field, list) in [("requires", json!(requires)), ("provides", json!(provides))] {
        if list != json!([]) {
            services[position].spec[field] = list;
        }
    }
}
