//! Builds a node's plan from its members and their counterparts.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    rc::Rc,
};

use palisade_contract::{Context, Error, NodeId, Result};
use palisade_inventory::NodeQuestions;
use palisade_node_config::network::{
    self as wire, Attachment, Domain, Peer, Plan, Profile, Service,
};
use palisade_state::{View, limits::VALUE_BYTES_MAX};
use palisade_workloads::network::{Standing, is_isolated, newest_spec};
use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::{
    records::{
        BY_TOPIC, INGRESS, MEMBERS, Member, NODES, NodeRow, ONLY, Policy, SERVICE, SERVICES,
        SETTINGS, Settings, USERS, get, members_of, scoped, split_key,
    },
    service::network_name,
    topics::{self, counterparts_of},
};

/// A plan must fit into one record.
const BYTES_MAX: usize = VALUE_BYTES_MAX - 4096;
/// The limits on a service's members that are tried in turn until the plan fits.
const MEMBER_LIMITS: [usize; 4] = [256, 64, 16, 4];

/// The length of a value in JSON.
pub(crate) fn size(value: &impl Serialize) -> Result<usize> {
    Ok(serde_json::to_vec(value).map_err(Error::internal)?.len())
}

/// Why a member has no address.
pub(crate) fn refusal(settings: Option<&Settings>) -> String {
    match settings {
        None => "the cluster has no network; run `palisade network enable`".to_owned(),
        Some(settings) => format!(
            "the network's range {} has no free subnet; widen it with `palisade network enable --range CIDR`",
            settings.layout.range
        ),
    }
}

/// A node's plan if it needs one, and whether rules had to be left out of it.
pub(crate) fn of(cx: &Context, view: &View, node: &NodeId) -> Result<Option<(Plan, bool)>> {
    let Some(row) = get(&NODES, view, node.as_str())? else { return Ok(None) };
    let (settings, mut own) = (get(&SETTINGS, view, ONLY)?, members_of(view, node.as_str())?);
    own.retain(|_, member| member.ended_ms.is_none());
    let mut builder = Builder { cx, view, plan: Plan::default(), topics: BTreeMap::new() };
    if let Some(settings) = settings.as_ref().filter(|one| is_attached(one, &row)) {
        builder.attach(settings, row, &own)?;
        builder.add_peers(settings, node, &own)?;
        builder.add_ingress(node)?;
    }
    let mut plan = builder.plan;
    let waiting = own.iter().filter(|(_, member)| member.is_waiting());
    plan.refused = waiting.map(|(id, _)| (id.clone(), refusal(settings.as_ref()))).collect();
    if own.values().any(|member| member.policy.has_private_port)
        || plan.profiles.values().any(|profile| profile.isolated)
    {
        let mut nodes = cx.ports.nodes.get()?.list(view)?;
        nodes.retain(|node| node.is_member() && !node.facts.address.is_empty());
        plan.nodes = nodes.into_iter().map(|node| node.facts.address).collect();
    }
    if plan == Plan::default() {
        return Ok(None);
    }
    let is_cut = fit(&mut plan, node)?;
    Ok(Some((plan, is_cut)))
}

/// Whether a node has a subnet of the current range.
pub(crate) fn is_attached(settings: &Settings, row: &NodeRow) -> bool {
    row.serial == settings.layout.serial && !row.subnets.is_empty()
}

struct Builder<'a> {
    cx: &'a Context,
    view: &'a View,
    plan: Plan,
    /// The members of each topic that has been read, with their nodes.
    topics: BTreeMap<String, Rc<Vec<(String, Member)>>>,
}

impl Builder<'_> {
    fn members(&mut self, topic: &str) -> Result<Rc<Vec<(String, Member)>>> {
        if let Some(known) = self.topics.get(topic) {
            return Ok(known.clone());
        }
        let rows = MEMBERS.by_index(self.view, BY_TOPIC, topic)?.into_iter();
        let rows = rows.map(|(key, row)| (split_key(&key).0.to_owned(), row.value));
        Ok(self.topics.entry(topic.to_owned()).or_insert(Rc::new(rows.collect())).clone())
    }

    fn attach(
        &mut self,
        settings: &Settings,
        row: NodeRow,
        own: &BTreeMap<String, Member>,
    ) -> Result<()> {
        let (plan, layout) = (&mut self.plan, &settings.layout);
        (plan.range, plan.virtual_range) = (Some(layout.range), Some(layout.virtual_range));
        (plan.address, plan.subnets) = (row.address, row.subnets);
        (plan.port, plan.mtu, plan.check) = (settings.port, settings.mtu, settings.check);
        for (id, member) in own {
            let Some(address) = member.address else { continue };
            let policy = serde_json::to_vec(&member.policy).map_err(Error::internal)?;
            let key = hex::encode(&Sha256::digest(policy)[..12]);
            if !self.plan.profiles.contains_key(&key) {
                let profile = self.profile(&member.policy)?;
                self.plan.profiles.insert(key.clone(), profile);
            }
            self.plan.instances.insert(id.clone(), Attachment::new(address, key));
        }
        Ok(())
    }

    fn profile(&mut self, policy: &Policy) -> Result<Profile> {
        let mut profile = Profile {
            isolated: policy.is_isolated || is_isolated(self.cx, self.view, &policy.tenant)?,
            ..Default::default()
        };
        (profile.internal, profile.accepts) = (policy.internal, policy.networks.clone());
        profile.accepts.extend(policy.receivers.iter().map(|name| policy.topic(SERVICE, name)));
        if policy.service().is_some() {
            let users = policy.topic(USERS, &policy.workload);
            let members = self.members(&users)?;
            let callers = members.iter().filter(|(_, member)| !member.policy.on_network);
            let callers = callers.map(|(node, _)| node.clone()).collect();
            self.open(&mut profile, &callers, &policy.ports)?;
            profile.accepts.extend([users, policy.topic(SERVICE, &policy.workload)]);
        }
        if !policy.routed_ports.is_empty() {
            let nodes = topics::nodes_in(self.view, BY_TOPIC, INGRESS);
            self.open(&mut profile, &nodes, &policy.routed_ports)?;
        }
        for topic in &profile.accepts {
            if !self.plan.groups.contains_key(topic) {
                let group = self.members(topic)?.iter().filter_map(|one| one.1.address).collect();
                self.plan.groups.insert(topic.clone(), group);
            }
        }
        for (name, key) in self.names(policy)? {
            if self.add_service(&key)? {
                profile.names.entry(name).or_insert(key);
            }
        }
        Ok(profile)
    }

    /// Opens ports to the own addresses of nodes.
    fn open(
        &self,
        profile: &mut Profile,
        nodes: &BTreeSet<String>,
        ports: &BTreeSet<u16>,
    ) -> Result<()> {
        for node in nodes {
            profile.accepts_nodes.extend(get(&NODES, self.view, node)?.and_then(|row| row.address));
        }
        profile.node_ports.extend(ports.iter().filter(|_| !nodes.is_empty()));
        Ok(())
    }

    /// Each name with its service. If a name appears twice, the first wins. It also adds the domains of the networks.
    fn names(&mut self, policy: &Policy) -> Result<Vec<(String, String)>> {
        let key = |workload: &str| scoped(&policy.tenant, workload);
        let own = policy.service().map(|_| &policy.workload);
        let mut names = Vec::from_iter(policy.requires.iter().map(|(a, b)| (a.clone(), key(b))));
        names.extend(own.map(|workload| (workload.clone(), key(workload))));
        let tenant = if policy.tenant.is_empty() { "cluster" } else { &policy.tenant };
        for workload in policy.requires.values().chain(own) {
            names.push((format!("{workload}.{tenant}.palisade"), key(workload)));
        }

        let mut ranked = Vec::new();
        for topic in &policy.networks {
            let first = ranked.len();
            for (key, mut row) in SERVICES.by_index(self.view, BY_TOPIC, topic)? {
                // The member's own app comes first, and then the network's. A workload that replaces another takes
                // over its names, but an app that joins later takes none.
                let is_guest = row.value.definition.joined.contains(topic);
                let age = is_guest.then_some(row.stamp.created_rev);
                let rank = (is_guest, policy.joined.contains(topic), row.value.is_leaving, age);
                let known = row.value.definition.names.remove(topic).unwrap_or_default();
                ranked.extend(known.into_iter().map(|name| (rank, name, key.clone())));
            }

            ranked[first..].sort_by_key(|(rank, ..)| *rank);
            let mut domain = Domain { name: network_name(topic), ..Domain::default() };
            for (_, name, key) in &ranked[first..] {
                if self.add_service(key)? {
                    domain.names.entry(name.clone()).or_insert_with(|| key.clone());
                }
            }
            self.plan.domains.insert(topic.clone(), domain);
        }
        ranked.sort_by_key(|(rank, ..)| *rank);
        names.extend(ranked.into_iter().map(|(_, name, key)| (name, key)));
        Ok(names)
    }

    /// Returns whether the service exists.
    fn add_service(&mut self, key: &String) -> Result<bool> {
        if self.plan.services.contains_key(key) {
            return Ok(true);
        }
        let row = get(&SERVICES, self.view, key)?.unwrap_or_default();
        let Some(address) = row.live_address() else { return Ok(false) };
        let members = self.members(&format!("{SERVICE}{key}"))?;
        let members = || members.iter().map(|(_, member)| member);
        // An instance usually outlives its agent's connection, so it is better than none.
        let best = members().map(|member| member.standing).max().unwrap_or_default();
        let listed = members().filter(|member| member.standing != Standing::Unlisted);
        let listed = listed.filter_map(|member| {
            let ready = member.standing == best && best >= Standing::Unreachable;
            Some(wire::Member::new(member.number, member.address?, ready))
        });
        let mut listed: Vec<_> = listed.collect();
        listed.sort_by_key(|member| member.number);
        self.number_replicas(key, &mut listed)?;
        if let [only] = listed.as_mut_slice() {
            only.ready |= row.definition.serves_unhealthy;
        }
        self.plan.services.insert(key.clone(), Service::new(address, listed));
        Ok(true)
    }

    /// Gives the members of an app's service whose numbers exceed its count the numbers that no member has.
    fn number_replicas(&self, key: &str, members: &mut [wire::Member]) -> Result<()> {
        if members.iter().zip(1..).all(|(member, number)| member.number == number) {
            return Ok(());
        }
        let (tenant, workload) = split_key(key);
        let spec = newest_spec(self.view, tenant, workload)?.filter(|spec| spec.app.is_some());
        let count = spec.map_or(0, |spec| u64::from(spec.count));

        let taken = BTreeSet::from_iter(members.iter().map(|member| member.number));
        let free = (1..=count).filter(|number| !taken.contains(number));
        for (member, number) in members.iter_mut().filter(|one| one.number > count).zip(free) {
            member.replica = Some(number);
        }
        Ok(())
    }

    /// Opens the ingress to isolated instances, as it is open to anyone outside.
    fn add_ingress(&mut self, own_id: &NodeId) -> Result<()> {
        if !self.plan.profiles.values().any(|profile| profile.isolated) {
            return Ok(());
        }
        for (node, Member { policy, .. }) in self.members(INGRESS)?.iter() {
            // It could take them for a trusted proxy.
            if policy.ports.is_empty() {
                continue;
            }
            let (hosts, listen) = (&mut self.plan.ingress_hosts, &policy.listen);
            if listen.is_empty() || listen.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) {
                hosts.extend(get(&NODES, self.view, node)?.map(|row| row.host));
                hosts.extend((node == own_id.as_str()).then(|| Ipv4Addr::UNSPECIFIED.to_string()));
            } else {
                hosts.insert(listen.clone());
            }
            self.plan.ingress_ports.extend(&policy.ports);
        }
        Ok(())
    }

    fn add_peers(
        &mut self,
        settings: &Settings,
        own_id: &NodeId,
        own: &BTreeMap<String, Member>,
    ) -> Result<()> {
        let own: BTreeSet<String> = own.values().flat_map(Member::topics).collect();
        let (topics, view) = (counterparts_of(&own), self.view);
        let mut nodes: BTreeSet<String> =
            topics.iter().flat_map(|topic| topics::nodes_in(view, BY_TOPIC, topic)).collect();
        nodes.remove(own_id.as_str());
        for id in nodes {
            let row = get(&NODES, view, &id)?.unwrap_or_default();
            if is_attached(settings, &row) && !row.public_key.is_empty() {
                let mut peer = Peer::default();
                let hosts = [row.host].into_iter().chain(row.source.map(|ip| ip.to_string()));
                let hosts = hosts.filter(|host| !host.is_empty());
                peer.endpoints = hosts.map(|host| endpoint(&host, settings.port)).collect();
                (peer.public_key, peer.address) = (row.public_key, row.address);
                peer.subnets = row.subnets;
                self.plan.peers.insert(row.name, peer);
            }
        }
        Ok(())
    }
}

fn endpoint(host: &str, port: u16) -> String {
    match host.parse::<IpAddr>() {
        Ok(address) => SocketAddr::new(address, port).to_string(),
        Err(_) => format!("{host}:{port}"),
    }
}

/// Shortens a plan until it fits. Returns whether rules were left out, which only ever blocks traffic.
fn fit(plan: &mut Plan, node: &NodeId) -> Result<bool> {
    for limit in MEMBER_LIMITS {
        if size(plan)? <= BYTES_MAX {
            return Ok(false);
        }
        // Each node keeps other members, so that all get traffic.
        let rank = |address: Ipv4Addr| Sha256::digest(format!("{node}{address}"));
        for service in plan.services.values_mut().filter(|one| one.members.len() > limit) {
            service.members.sort_by_cached_key(|member| (!member.ready, rank(member.address)));
            service.members.truncate(limit);
        }
    }
    // Traffic matters more than further names.
    if size(plan)? > BYTES_MAX {
        plan.domains.clear();
    }
    let is_cut = size(plan)? > BYTES_MAX;
    if is_cut {
        plan.ingress_hosts.clear();
    }
    while size(plan)? > BYTES_MAX && shorten(plan) {}
    Ok(is_cut)
}

/// Drops an eighth of the peers, or else of the instances with what only they use. Returns false if none is left.
fn shorten(plan: &mut Plan) -> bool {
    fn drop_some<T>(entries: &mut BTreeMap<String, T>) -> bool {
        (0..entries.len().div_ceil(8)).filter_map(|_| entries.pop_last()).count() > 0
    }
    if drop_some(&mut plan.refused) || drop_some(&mut plan.peers) {
        return true;
    }
    let has_dropped = drop_some(&mut plan.instances);
    let used: BTreeSet<&String> = plan.instances.values().map(|one| &one.profile).collect();
    plan.profiles.retain(|key, _| used.contains(key));
    let profiles = plan.profiles.values();
    let used: BTreeSet<&String> =
        profiles.flat_map(|one| one.accepts.iter().chain(one.names.values())).collect();
    plan.groups.retain(|key, _| used.contains(key));
    plan.services.retain(|key, _| used.contains(key));
    has_dropped
}
