//! The fleet: a map with each node's instances as blocks.

use maud::{Markup, html};
use serde_json::{Value, json};

use super::{Page, load::Load, totals};
use crate::{
    format::{self, Fields as _, command},
    visit::{Fetched, Visit},
    widgets::{
        card, card_with, link, nothing, or_no_match, pager, problem, scanned, search, status, tone,
    },
};

/// Nodes on a page.
const NODES_MAX: usize = 24;
/// Blocks of a node.
const BLOCKS_MAX: usize = 40;

pub(super) fn badges(node: &Value) -> Markup {
    let cordon = if node.has("/drain") { "draining" } else { "cordoned" };
    html! {
        (status(node.text("/status/phase")))
        @if !node.is("/schedulable") { " " (status(cordon)) }
        @if node.items("/fileSystems").iter().any(|one| one.is("/low")) { " " (status("disk-low")) }
    }
}

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let (phase, pool) = (visit.at.param("phase"), visit.at.param("pool"));
    let input = json!({ "limit": NODES_MAX, "phase": phase, "pool": pool });
    let list = visit.list("nodes.list", input, "name").await;
    let may_scan = visit.may_list(totals::NODES.method);
    let totals =
        if may_scan { totals::NODES.latest(visit).await } else { list.clone().map(|_| None)? };
    let load = Load::latest(visit).await;
    let mut tiles = vec![];
    for node in list.iter().flat_map(|list| list.items("/items")) {
        let input = json!({ "node": node["id"], "limit": BLOCKS_MAX });
        tiles.push(tile(node, &load, visit.get_if_allowed("instances.list", input).await));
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
                p.figure { (format::count(totals.number("/count"))) }
                (totals::phases(totals, |phase| visit.link(&["nodes"], &[("phase", phase)])))
            })))
            (card("Resources", scanned(visit, totals.as_ref(), |totals| load.of_fleet(totals))))
        }
        (card_with("Map", search(visit, "Name, or labels.rack = r1"), map))
    };
    Ok(Page::new("Nodes", command(&["node", "ls"], &[]), body))
}

fn tile(node: &Value, load: &Load, instances: Option<Fetched>) -> Markup {
    html! {
        div.node {
            div.title { (link("nodes", node.text("/name"), node.text("/tenant"))) span { (badges(node)) } }
            (load.of_node(node))
            @match &instances {
                Some(Ok(list)) => (blocks(list)),
                Some(Err(why)) => (problem(why)),
                None => {},
            }
            @if node.has("/drain") { p.footnote { (node.text("/drain/message")) } }
            p.footnote { (node.number("/allocations")) " allocated · pool " (node.text("/pool")) }
        }
    }
}

fn blocks(list: &Value) -> Markup {
    let instances = list.items("/items");
    let healthy = instances.iter().filter(|one| one.text("/status/phase") == "healthy").count();
    html! {
        div.blocks role="img" aria-label={ (healthy) " of " (instances.len()) " instances shown are healthy" } {
            @for instance in instances {
                @let phase = instance.text("/status/phase");
                i.(tone(phase)) title={ (instance.text("/name")) ": " (phase) } {}
            }
            @if list.has("/nextCursor") { "…" }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_draining_node_says_what_it_waits_for() {
        let mut node = json!({"name": "a", "schedulable": false, "status": {"phase": "ready"}});
        assert!(tile(&node, &Load::default(), None).into_string().contains("cordoned"));
        node["drain"] = json!({"job": "jb_1", "message": "db-1: it holds volume db-1.data"});
        let tile = tile(&node, &Load::default(), None).into_string();
        assert!(tile.contains("draining") && tile.contains("it holds volume"), "{tile}");
    }
}
