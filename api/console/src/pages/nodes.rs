//! The fleet: a map with each node's instances as blocks.

use maud::{Markup, html};
use palisade_contract::node::InstancePhase;
use palisade_inventory::api::{LIST_NODES, ListNodes, NodeResponse};
use palisade_workloads::api::{InstanceResponse, LIST_INSTANCES, ListInstances};

use super::{Page, load::Load, totals};
use crate::{
    format::{self, command},
    visit::{Fetched, Visit},
    widgets::{
        card, card_with, fetched, link, nothing, or_no_match, pager, problem, scanned, search,
        status, status_of, tone,
    },
};

/// Nodes on a page.
const NODES_LIMIT: (&str, &str) = ("limit", "24");
/// Blocks of a node.
const BLOCKS_LIMIT: (&str, &str) = ("limit", "40");

type Instances = palisade_contract::Page<InstanceResponse>;

pub(super) fn badges(node: &NodeResponse) -> Markup {
    html! {
        (status_of(&node.node.status.phase))
        @for condition in node.conditions() { " " (status(condition)) }
    }
}

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    // The method checks the URL's values.
    let options =
        [NODES_LIMIT, ("phase", visit.at.param("phase")), ("pool", visit.at.param("pool"))];
    let list = visit.page_with(LIST_NODES, &ListNodes::default(), "name", &options).await;
    let may_scan = visit.may_list(totals::NODES.method);
    let totals =
        if may_scan { totals::NODES.latest(visit).await } else { list.clone().map(|_| None)? };
    let load = Load::latest(visit).await;
    let mut tiles = vec![];
    for node in list.iter().flat_map(|list| &list.items) {
        let request = ListInstances { node: Some(node.node.id.to_string()), ..Default::default() };
        let instances = if visit.may_call(LIST_INSTANCES, &request) {
            fetched(&visit.query_with(LIST_INSTANCES, &request, &[BLOCKS_LIMIT]).await, blocks)
        } else {
            html! {}
        };
        tiles.push(tile(node, &load, &instances));
    }
    let empty = or_no_match(
        visit,
        "No nodes yet. `palisade join-token create` prints the command that joins one.",
    );
    let map = html! {
        @match &list {
            Err(why) => (problem(why)),
            Ok(_) if tiles.is_empty() => (nothing(empty)),
            Ok(list) => { div.map { @for tile in &tiles { (tile) } } (pager(visit, list)) },
        }
    };
    let body = html! {
        div.columns #totals {
            (card("Fleet", scanned(visit, totals.as_ref(), |totals| html! {
                p.figure { (format::count(totals.count)) }
                (totals::phases(totals, |phase| visit.link(&["nodes"], &[("phase", phase)])))
            })))
            (card("Resources", scanned(visit, totals.as_ref(), |totals| load.of_fleet(totals))))
        }
        (card_with("Map", search(visit, "Name, or labels.rack = r1"), map))
    };
    Ok(Page::new("Nodes", command(&["node", "ls"], &[]), body))
}

fn tile(found: &NodeResponse, load: &Load, instances: &Markup) -> Markup {
    let node = &found.node;
    html! {
        div.node {
            div.title { (link("nodes", &node.name, &node.tenant)) span { (badges(found)) } }
            (load.of_node(node))
            (instances)
            @if let Some(message) = found.drain_message() { p.footnote { "Drain: " (message) } }
            p.footnote { (node.allocations) " allocated · pool " (node.pool) }
        }
    }
}

fn blocks(list: &Instances) -> Markup {
    let healthy =
        list.items.iter().filter(|one| one.status.condition() == InstancePhase::Healthy).count();
    html! {
        div.blocks role="img" aria-label={ (healthy) " of " (list.items.len()) " instances shown are healthy" } {
            @for instance in &list.items {
                @let phase = format::word(&instance.status.condition());
                i.(tone(&phase)) title={ (instance.name) ": " (phase) } {}
            }
            @if list.next_cursor.is_some() { "…" }
        }
    }
}
