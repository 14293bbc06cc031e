//! The reconciler that keeps a node's row and its members current, and gives out its addresses (`MESH-1`).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use futures::future::BoxFuture;
use palisade_contract::{
    Context, NodeId, ReconcileContext, Reconciler, Result, Run, ShardBy,
    node::{Capability, Node},
    node_spec::invalidate,
    rebuild::Rebuild,
};
use palisade_inventory::NodeQuestions;
use palisade_state::{Tx, View, planted};
use palisade_workloads::{
    apps::access::is_in_isolated_app,
    directory::{Discovery, endpoints_changed},
    network::{self, Occupant},
    routing::Routing,
};

use crate::{
    layout::{self, Layout},
    range, reclaim,
    records::{
        self, APPLIED, BY_ADDRESS, BY_KEY, BY_TOPIC, INGRESS, MEMBERS, Member, NETWORK, NODES,
        NodeRow, ONLY, Policy, REPORTS, ROUTED, SERVICE, SERVICES, SETTINGS, get, is_free,
        member_key, members_of, scoped,
    },
    service,
    topics::{self, NODE_LIST, counterparts_of},
};

/// Its keys are node ids.
pub(crate) const KIND: &str = "network.nodes";

/// The most members that one transaction changes, and about the most bytes. The next run does the rest.
const BATCH_MAX: usize = 200;
const BATCH_BYTES: usize = 64 * 1024;

fn policy(cx: &Context, view: &View, node: &Node, occupant: &Occupant) -> Result<Policy> {
    let (spec, discovery) = (&*occupant.spec, cx.optional_service::<dyn Discovery>());
    let mut policy = Policy {
        tenant: spec.tenant.clone(),
        workload: occupant.number.map(|_| spec.name.clone()).unwrap_or_default(),
        on_network: spec.is_on_network(),
        has_private_port: !spec.private_ports().is_empty()
            || !spec.ports_closed_on(node).is_empty(),
        ..Policy::default()
    };
    for requirement in spec.requirements() {
        let bound =
            discovery.as_ref().map(|one| one.provider(view, &node.id, spec, &requirement.name));
        let bound = bound.transpose()?.flatten();
        let provider = requirement.from.or(bound).unwrap_or_else(|| requirement.name.clone());
        for name in spec.link_names(&requirement.name) {
            policy.requires.insert(name.to_ascii_lowercase(), provider.clone());
        }
        policy
            .receivers
            .extend(spec.contributes.contains_key(&requirement.name).then_some(provider));
    }
    if policy.on_network {
        let ports = spec.network_ports(&occupant.ports);
        let routed = spec.routes.iter().filter_map(|route| ports.get(spec.port_of(route)));
        policy.routed_ports = routed.copied().collect();
        policy.ports = ports.into_values().collect();
        // `REBUILD-2`
        policy.internal = spec.is_internal() || Rebuild::is_rehearsal(view)?;
        policy.is_isolated = is_in_isolated_app(cx, view, spec)?;
        let networks = spec.network_ids();
        policy.networks = networks.iter().map(|id| service::network_topic(spec, id)).collect();
        policy.joined = service::joined_topics(spec);
    }
    Ok(policy)
}

/// The members that a node should have, without addresses.
fn wanted(cx: &Context, view: &View, node: &Node, is_on: bool) -> Result<BTreeMap<String, Member>> {
    let mut all = BTreeMap::new();
    for occupant in network::occupants(cx, view, &node.id)? {
        let policy = policy(cx, view, node, &occupant)?;
        let mut member = Member { policy, ..Member::default() };
        if member.policy.on_network {
            (member.number, member.standing) = (occupant.number.unwrap_or(0), occupant.standing);
        }
        if is_on || member.policy.on_network || member.policy.has_private_port {
            all.insert(occupant.id.key(), member);
        }
    }
    if let Some(routing) = cx.optional_service::<dyn Routing>().filter(|_| is_on)
        && routing.is_ingress(view, node)?
    {
        let mut policy = Policy { is_ingress: true, ..Policy::default() };
        if let Some((address, ports)) = routing.listener(view, node)? {
            (policy.listen, policy.ports) = (address, ports.into());
        }
        all.insert(INGRESS.to_owned(), Member { policy, ..Member::default() });
    }
    Ok(all)
}

/// Whether any of these members talks to an instance on the network. The transaction conflicts with a change of the
/// services that they use, whose wake-up could not find a member that is not stored yet.
fn uses_network(tx: &mut Tx, members: &BTreeMap<String, Member>) -> Result<bool> {
    let (mut keys, mut uses) = (BTreeSet::new(), false);
    for policy in members.values().map(|member| &member.policy) {
        keys.extend(policy.service());
        keys.extend(policy.requires.values().map(|name| scoped(&policy.tenant, name)));
        uses |= policy.on_network;
        // An earlier version may have routes that the newest lacks.
        uses |= policy.is_ingress
            && !(is_free(tx, &SERVICES, BY_TOPIC, ROUTED)
                && is_free(tx, &MEMBERS, BY_TOPIC, ROUTED));
    }
    for key in &keys {
        uses |= tx.get(&SERVICES, key)?.is_some();
    }
    Ok(uses)
}

/// Copies what peers need from the node and its report.
fn identify(tx: &mut Tx, id: &NodeId, node: Option<&Node>, row: &mut NodeRow) -> Result<()> {
    let Some(node) = node else {
        for (other, _) in REPORTS.by_index(tx.view(), BY_KEY, &row.public_key)? {
            tx.enqueue(KIND, &other)?;
        }
        (row.host, row.source, row.public_key) = Default::default();
        return Ok(());
    };
    let reported = get(&REPORTS, tx.view(), id.as_str())?.unwrap_or_default();
    (row.name, row.host) = (node.name.clone(), node.facts.address.clone());
    row.source = reported.source.filter(|ip| !ip.is_loopback() && ip.to_string() != row.host);
    // WireGuard tells peers apart by key, so a second node with this key would take over the first one's traffic.
    let key = reported.report.public_key;
    let is_own = key == row.public_key || is_free(tx, &NODES, BY_KEY, &key);
    row.public_key = if is_own { key } else { String::new() };
    Ok(())
}

/// Adds a subnet, unless the range has run out.
fn grow(tx: &mut Tx, layout: &Layout, id: &NodeId, row: &mut NodeRow) -> bool {
    let mut is_unused = |key: String| is_free(tx, &NODES, BY_ADDRESS, &key);
    let address = row
        .address
        .or_else(|| layout.node_addresses(id.as_str()).find(|one| is_unused(one.to_string())));
    let subnet = layout
        .subnets(id.as_str())
        .find(|one| !row.subnets.contains(one) && is_unused(one.to_string()));
    let Some((address, subnet)) = address.zip(subnet) else { return false };
    row.address = Some(address);
    row.subnets.push(subnet);
    true
}

/// One run for one node.
struct Converge<'a> {
    cx: &'a Context,
    id: &'a NodeId,
    row: NodeRow,
    /// Absent if the node gets no more addresses.
    layout: Option<Layout>,
    taken: BTreeSet<Ipv4Addr>,
}

impl Converge<'_> {
    fn allocate(&mut self, tx: &mut Tx) -> Option<Ipv4Addr> {
        loop {
            let layout = self.layout.as_ref()?;
            let last = self.row.last_given.filter(|_| !planted::named("address-given-twice"));
            let mut hosts = layout::hosts(&self.row.subnets, last).into_iter();
            if let Some(address) = hosts.find(|address| self.taken.insert(*address)) {
                self.row.last_given = Some(address);
                return Some(address);
            }
            if !grow(tx, layout, self.id, &mut self.row) {
                self.layout = None;
            }
        }
    }

    /// A member after this run.
    fn next(&mut self, tx: &mut Tx, before: Option<&Member>, wanted: Option<Member>) -> Member {
        let now_ms = tx.view().clock().now_ms;
        let before = before.cloned().unwrap_or(Member { since_ms: now_ms, ..Member::default() });
        let mut after = match wanted {
            Some(wanted) => Member { address: before.address, since_ms: before.since_ms, ..wanted },
            None => Member { ended_ms: before.ended_ms.or(Some(now_ms)), ..before.clone() },
        };
        if after.is_waiting() {
            after.address = self.allocate(tx);
        }
        let mut former = before.topics();
        former.extend(before.former);
        former.retain(|topic| !topics::counterparts(topic).is_empty());
        after.former = &former - &after.topics();
        after
    }

    /// Stores a member that has changed, and wakes those whom that concerns.
    fn store(
        &self,
        tx: &mut Tx,
        name: &str,
        before: Option<&Member>,
        after: &Member,
    ) -> Result<()> {
        tx.put(&MEMBERS, &member_key(self.id, name), after)?;
        let mut topics = after.topics();
        topics.extend(before.iter().flat_map(|before| before.topics()));
        let is_standing_only = before
            .is_some_and(|before| Member { standing: after.standing, ..before.clone() } == *after);
        if is_standing_only {
            topics.retain(|topic| topic.starts_with(SERVICE) || topic.starts_with(NETWORK));
        }
        counterparts_of(&topics).iter().try_for_each(|topic| topics::wake_plans(tx, topic))?;
        let policy = &after.policy;
        if policy.is_ingress {
            topics::wake_plans(tx, NODE_LIST)?;
        }
        match policy.service() {
            Some(key) if after.ended_ms.is_some() => {
                let service = get(&SERVICES, tx.view(), &key)?;
                if service.is_some_and(|row| row.is_leaving) {
                    tx.enqueue(service::KIND, &key)?;
                }
            }
            Some(_) if before.and_then(|before| before.address) != after.address => {
                endpoints_changed(self.cx, tx, &policy.tenant, &policy.workload)?;
            }
            _ => {}
        }
        invalidate(tx, self.id)
    }

    fn members(
        &mut self,
        tx: &mut Tx,
        stored: &BTreeMap<String, Member>,
        mut wanted: BTreeMap<String, Member>,
    ) -> Result<()> {
        let names: BTreeSet<String> = stored.keys().chain(wanted.keys()).cloned().collect();
        let (mut changed, mut bytes, mut has_ended) = (0, 0, false);
        for name in &names {
            if changed == BATCH_MAX || bytes > BATCH_BYTES {
                tx.enqueue(KIND, self.id.as_str())?;
                break;
            }
            let (before, wanted) = (stored.get(name), wanted.remove(name));
            let after = self.next(tx, before, wanted);
            has_ended |= after.ended_ms.is_some();
            if before != Some(&after) {
                self.store(tx, name, before, &after)?;
                (changed, bytes) = (changed + 1, bytes + crate::plan::size(&after)?);
            }
        }
        if has_ended && (changed > 0 || tx.view().work(reclaim::KIND, self.id.as_str()).is_none()) {
            tx.enqueue_after(reclaim::KIND, self.id.as_str(), reclaim::HOLD_MS)?;
        }
        Ok(())
    }
}

fn converge(cx: &Context, tx: &mut Tx, id: &NodeId) -> Result<()> {
    let (view, key) = (tx.view().clone(), id.key());
    let node = cx.ports.nodes.get()?.find(&view, &key)?;
    let is_removed = node.as_ref().is_none_or(|node| !node.is_member());
    if is_removed && planted::named("removed-node-stays-peer") {
        return Ok(());
    }
    let node = node.filter(|_| !is_removed);
    if let Some(node) = &node {
        range::give_way(cx, tx, node)?;
    }
    let layout = tx.get(&SETTINGS, &ONLY.to_owned())?.map(|settings| settings.layout);
    let wanted = node.as_ref().map(|node| wanted(cx, &view, node, layout.is_some()));
    let (wanted, stored) = (wanted.transpose()?.unwrap_or_default(), members_of(&view, &key)?);
    // Each run that gives out an address writes this row, so two runs cannot give out the same one.
    let before = tx.get(&NODES, &key)?;
    let mut row = before.clone().unwrap_or_default();
    identify(tx, id, node.as_ref(), &mut row)?;
    if let Some(layout) = layout.as_ref().filter(|layout| layout.serial != row.serial) {
        (row.serial, row.address, row.subnets) = (layout.serial, None, Vec::new());
    }
    let is_capable = node.iter().any(|node| node.supports(Capability::Network));
    if let Some(layout) = &layout
        && uses_network(tx, &wanted)?
        && is_capable
        && row.subnets.is_empty()
    {
        grow(tx, layout, id, &mut row);
    }
    let held = stored.values().filter(|_| !planted::named("address-given-twice"));
    let taken = held.filter_map(|member| member.address).collect();
    let mut run = Converge { cx, id, row, layout, taken };
    run.members(tx, &stored, wanted)?;
    if is_removed {
        forget(tx, &key)?;
    }
    if before.as_ref() == Some(&run.row) {
        return Ok(());
    }
    tx.put(&NODES, &key, &run.row)?;
    announce(tx, id, before, run.row, &stored)
}

/// Deletes what a removed node reported. Its row goes once no plan has its subnets.
fn forget(tx: &mut Tx, key: &String) -> Result<()> {
    tx.delete(&REPORTS, key)?;
    tx.delete(&APPLIED, key)?;
    Ok(tx.enqueue_after(reclaim::KIND, key, reclaim::HOLD_MS)?)
}

/// Wakes the nodes that a change of a node's row concerns.
fn announce(
    tx: &mut Tx,
    id: &NodeId,
    before: Option<NodeRow>,
    after: NodeRow,
    members: &BTreeMap<String, Member>,
) -> Result<()> {
    if before.as_ref().is_none_or(|before| before.host != after.host) {
        topics::wake_plans(tx, NODE_LIST)?;
    }
    let before = NodeRow { last_given: after.last_given, ..before.unwrap_or_default() };
    if before == after || (before.subnets.is_empty() && after.subnets.is_empty()) {
        return Ok(());
    }
    let topics: BTreeSet<String> = members.values().flat_map(Member::topics).collect();
    counterparts_of(&topics).iter().try_for_each(|topic| topics::wake_plans(tx, topic))?;
    invalidate(tx, id)
}

pub(crate) struct Members;

impl Reconciler for Members {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Node
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        Ok(records::keys(view, NODES.name()))
    }

    fn is_settled(&self, cx: &Context, view: &View, key: &str) -> Result<bool> {
        let mut trial = Tx::new(view.clone());
        NodeId::parse(key).map_or(Ok(()), |id| converge(cx, &mut trial, &id))?;
        Ok(trial.is_empty())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            if let Some(id) = NodeId::parse(key) {
                cx.finish(|tx| converge(&cx.context, tx, &id)).await?;
            }
            Ok(Run::Done)
        })
    }
}
