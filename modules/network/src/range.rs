//! Chooses the network's range, and decides whether it may change.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use palisade_contract::{Code, Context, Error, Result, node::Node};
use palisade_inventory::NodeQuestions;
use palisade_node_config::network::{Cidr, DEFAULT_PORT};
use palisade_state::{Tx, View};

use crate::{
    layout::{self, Layout, PREFIXES},
    records::{MEMBERS, NODES, NodeRow, ONLY, REPORTS, SERVICES, SETTINGS, Settings, get},
    topics::{self, EVERY_NODE},
};

/// Addresses that a node could no longer reach if the range had them, and their description.
type Obstacle = (Cidr, String);

/// The addresses of replicas. Nodes report those of host names among their routes.
fn replicas(cx: &Context) -> Vec<Obstacle> {
    let mut all = Vec::new();
    for member in cx.store.status().members {
        for text in [&member.api_addr, &member.peer_addr] {
            let address = text.parse::<SocketAddrV4>().map(|address| *address.ip());
            all.extend(
                address.map(|ip| (Cidr::new(ip, 32), format!("replica {} at {ip}", member.id))),
            );
        }
    }
    all.dedup();
    all
}

/// A problem for each replica that got an address in the range after that was chosen.
pub(crate) fn hidden_replicas(cx: &Context, range: Cidr) -> impl Iterator<Item = String> {
    replicas(cx).into_iter().filter(move |one| one.0.overlaps(range)).map(move |(_, replica)| {
        format!("nodes on the network cannot reach {replica}, which is in the range {range}; give it another address")
    })
}

fn obstacles(cx: &Context, view: &View, current: Option<Cidr>) -> Result<Vec<Obstacle>> {
    let mut all = replicas(cx);
    // A caller in the current range is one of the network's own containers.
    if let Some(IpAddr::V4(caller)) = cx.caller_address()
        && current.is_none_or(|range| !range.contains(caller))
    {
        all.push((Cidr::new(caller, 32), format!("your own address {caller}")));
    }
    for node in cx.ports.nodes.get()?.list(view)? {
        if node.is_member() {
            all.extend(routes_of(view, &node)?);
        }
    }
    Ok(all)
}

fn routes_of(view: &View, node: &Node) -> Result<Vec<Obstacle>> {
    let mut routes = get(&REPORTS, view, node.id.as_str())?.unwrap_or_default().report.routes;
    // A VPN covers the default route with a few wide ones, which hide nothing.
    routes.retain(|route| route.prefix() >= *PREFIXES.start());
    routes.extend(node.facts.address.parse::<Ipv4Addr>().map(|address| Cidr::new(address, 32)));
    Ok(routes.into_iter().map(|route| (route, format!("{route} on node {}", node.name))).collect())
}

/// Turns the network on in a new cluster, which has no node yet.
pub(crate) fn start_provisional(tx: &mut Tx) -> Result<()> {
    let key = ONLY.to_owned();
    if tx.get(&SETTINGS, &key)?.is_some() {
        return Ok(());
    }
    let [range, ..] = layout::default_ranges();
    let settings = Settings::new(Layout::new(range, 0), DEFAULT_PORT);
    Ok(tx.put(&SETTINGS, &key, &Settings { is_provisional: true, ..settings })?)
}

/// Replaces a provisional range that would hide addresses from this node, unless it is in use. If every default range
/// would, it stays, and the node reports what it cannot reach.
pub(crate) fn give_way(cx: &Context, tx: &mut Tx, node: &Node) -> Result<()> {
    let key = ONLY.to_owned();
    let Some(mut settings) = tx.get(&SETTINGS, &key)?.filter(|found| found.is_provisional) else {
        return Ok(());
    };
    let overlaps = |all: &[Obstacle], range: Cidr| all.iter().any(|one| one.0.overlaps(range));
    let own = [replicas(cx), routes_of(tx.view(), node)?].concat();
    if !overlaps(&own, settings.layout.range) || is_used(tx)? {
        return Ok(());
    }

    let all = obstacles(cx, tx.view(), None)?;
    if let Some(range) = layout::default_ranges().into_iter().find(|range| !overlaps(&all, *range))
    {
        settings.layout = Layout::new(range, settings.layout.serial + 1);
        tx.put(&SETTINGS, &key, &settings)?;
        topics::wake_members(tx, EVERY_NODE)?;
    }
    Ok(())
}

/// The range that was asked for, or else the first default, unless it has an obstacle.
fn choose(obstacles: &[Obstacle], asked: Option<Cidr>) -> Result<Cidr> {
    let candidates = asked.map_or_else(|| layout::default_ranges().to_vec(), |range| vec![range]);
    let mut conflicts = Vec::new();
    for range in candidates {
        match obstacles.iter().find(|one| one.0.overlaps(range)) {
            Some((_, what)) => conflicts.push(format!("{range} overlaps {what}")),
            None => return Ok(range),
        }
    }
    Err(Error::new(Code::Conflict, conflicts.join("; "))
        .hint("choose a range that has no address that the nodes must reach, with --range"))
}

/// Whether any address is in use, or held.
fn is_used(tx: &mut Tx) -> Result<bool> {
    tx.guard_table(&SERVICES);
    tx.guard_table(&MEMBERS);
    let mut is_used = SERVICES.all(tx.view())?.iter().any(|(_, row)| row.value.address.is_some());
    for row in MEMBERS.behind(tx.view(), "") {
        is_used = is_used || row?.1.value.address.is_some();
    }
    Ok(is_used)
}

/// The layout of a network that is being turned on. Subnets from before a `network disable` are not valid in it.
pub(crate) fn first_layout(cx: &Context, tx: &mut Tx, asked: Option<Cidr>) -> Result<Layout> {
    let range = choose(&obstacles(cx, tx.view(), None)?, asked)?;
    // `MESH-2`
    if is_used(tx)? {
        let detail = "nodes may still have rules from before the network was turned off";
        return Err(Error::new(Code::InvalidState, detail).hint(
            "wait a minute; if `palisade node ls` shows a lost node, bring it back or remove it",
        ));
    }
    let rows = NODES.all(tx.view())?.into_iter().filter(|(_, row)| !row.value.subnets.is_empty());
    Ok(Layout::new(range, rows.map(|(_, row)| row.value.serial + 1).max().unwrap_or(0)))
}

/// The layout after a change of the range.
pub(crate) fn next_layout(
    cx: &Context,
    tx: &mut Tx,
    before: &Layout,
    range: Cidr,
) -> Result<Layout> {
    choose(&obstacles(cx, tx.view(), Some(before.range))?, Some(range))?;
    if !is_used(tx)? {
        return Ok(Layout::new(range, before.serial + 1));
    }
    if range.prefix() < before.range.prefix() && range.overlaps(before.range) {
        return Ok(before.widened(range));
    }
    let fits = |row: &NodeRow| {
        let mut all = row.subnets.iter().map(|subnet| subnet.first()).chain(row.address);
        row.serial != before.serial || all.all(|address| range.contains(address))
    };
    if let Some(narrower) = before.narrowed(range)
        && tx.scan(&NODES, &[])?.iter().all(|(_, row)| fits(row))
    {
        return Ok(narrower);
    }
    let wider = Cidr::new(before.range.first(), before.range.prefix() - 1);
    let detail = format!("the range {} is in use, so it can only be widened", before.range);
    Err(Error::new(Code::InvalidState, detail).hint(format!(
        "choose a range that contains it, such as {wider}; or remove all that `palisade network addresses` lists, \
         and wait a minute"
    )))
}
