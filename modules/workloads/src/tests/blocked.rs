//! A node whose agent cannot apply its spec.

use palisade_contract::node::{Condition, NodePhase};
use serde_json::{Value, json};

use super::{World, web, with};
use crate::NODES_KIND;

fn set_full(world: &World, node: &str, is_full: bool) {
    let problem = Condition { code: "DISK_FULL".into(), message: "its disk is full".into() };
    world.bench.nodes.set_problem(&world.node_id(node), is_full.then_some(problem));
    let phase = if is_full { NodePhase::Unhealthy } else { NodePhase::Ready };
    world.bench.change_node(node, &[NODES_KIND, "capacity.nodes"], |node| node.phase = phase);
}

fn status(world: &World, name: &str) -> Value {
    let found = world.instances().into_iter().find(|instance| instance["name"] == name);
    found.unwrap()["status"].clone()
}

#[test]
fn instances_that_never_started_move_and_running_ones_stay() {
    let world = World::new(&["a", "b"]);
    world.apply(web(2));
    world.settle(&["a", "b"]);
    world.apply(web(4));
    world.settle(&["a"]);
    assert_eq!(world.shown()["web-4"], ("b".to_owned(), "pending".to_owned()));
    set_full(&world, "b", true);
    world.settle(&["a"]);
    let shown = world.shown();
    assert_eq!(shown["web-2"], ("b".to_owned(), "healthy".to_owned()));
    assert_eq!(shown["web-4"], ("b".to_owned(), "lost".to_owned()));
    assert_eq!(shown["web-5"], ("a".to_owned(), "healthy".to_owned()));
    assert_eq!(world.phase("web"), "running");
    for name in ["web-2", "web-4"] {
        let status = status(&world, name);
        assert_eq!(status["code"], "DISK_FULL");
        assert_eq!(status["message"], "node b cannot start or stop instances: its disk is full");
    }
    set_full(&world, "b", false);
    world.settle(&["a", "b"]);
    assert_eq!(world.names(), ["web-1", "web-2", "web-3", "web-5"]);
    assert_eq!(status(&world, "web-2")["message"], "");
    world.books_balance();
}

#[test]
fn an_instance_that_fits_only_there_says_why_it_waits_and_starts_after_the_recovery() {
    let world = World::new(&["a", "b"]);
    set_full(&world, "b", true);
    world.apply(with(web(1), &json!({"placement": {"includes": ["b"]}})));
    world.settle(&["a"]);
    let waiting = status(&world, "web-1");
    assert!(waiting["message"].as_str().unwrap().contains("b: not ready (DISK_FULL"), "{waiting}");
    set_full(&world, "b", false);
    world.settle(&["a", "b"]);
    assert_eq!(world.shown()["web-1"], ("b".to_owned(), "healthy".to_owned()));
}
