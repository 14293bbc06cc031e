//! Nodes that fail and return.

use palisade_contract::node::NodePhase;
use serde_json::json;

use super::{World, web};
use crate::NODES_KIND;

fn set_phase(world: &World, node: &str, phase: NodePhase) {
    world.bench.change_node(node, &[NODES_KIND], |node| node.phase = phase);
}

fn phases(world: &World) -> Vec<String> {
    world
        .shown()
        .into_iter()
        .map(|(name, (node, phase))| format!("{name} {node} {phase}"))
        .collect()
}

fn running(count: u32) -> World {
    let world = World::new(&["a", "b"]);
    world.apply(web(count));
    world.settle(&["a", "b"]);
    world
}

/// Both nodes are lost, so no replacement can be placed.
fn all_lost() -> World {
    let world = running(4);
    set_phase(&world, "a", NodePhase::Lost);
    set_phase(&world, "b", NodePhase::Lost);
    world.settle(&[]);
    assert_eq!(world.names().len(), 8);
    world
}

#[test]
fn instances_are_unhealthy_soon_after_their_agent_left_and_healthy_on_its_return() {
    let world = running(2);
    let b = world.node_id("b");
    world.bench.nodes.set_agent_left(&b, Some(world.bench.view().clock().now_ms));
    set_phase(&world, "b", NodePhase::Unhealthy);
    world.settle(&["a"]);
    assert_eq!(phases(&world), ["web-1 a healthy", "web-2 b healthy"], "it may be restarting");
    world.bench.advance(2000);
    world.settle(&["a"]);
    assert_eq!(phases(&world), ["web-1 a healthy", "web-2 b unhealthy"]);
    assert!(world.instances().iter().any(|one| one["status"]["code"] == "NODE_UNREACHABLE"));
    assert_eq!(world.workload("web")["status"]["healthy"], 1);
    assert_eq!(world.phase("web"), "degraded");
    assert!(world.events().contains(&"instance.unhealthy".to_owned()));
    world.bench.nodes.set_agent_left(&b, None);
    set_phase(&world, "b", NodePhase::Ready);
    world.settle(&["a", "b"]);
    assert_eq!(phases(&world), ["web-1 a healthy", "web-2 b healthy"]);
    assert_eq!(world.phase("web"), "running");
}

#[test]
fn a_session_that_ended_with_its_replica_leaves_instances_healthy() {
    let world = running(2);
    set_phase(&world, "b", NodePhase::Unhealthy);
    world.bench.advance(20_000);
    world.settle(&["a"]);
    assert_eq!(phases(&world), ["web-1 a healthy", "web-2 b healthy"]);
}

#[test]
fn instances_without_a_replacement_are_kept_when_their_nodes_return() {
    let world = all_lost();
    let specs = || [world.told("a").generation, world.told("b").generation];
    let before = specs();
    assert_eq!(world.told("a").spec.instances.len(), 2);
    // A node that has just returned takes no new instances.
    world.bench.nodes.change("a", |node| node.schedulable = false);
    set_phase(&world, "a", NodePhase::Ready);
    world.settle(&["a"]);
    assert_eq!((world.ready(), world.names().len()), (2, 6));
    set_phase(&world, "b", NodePhase::Ready);
    world.settle(&["a", "b"]);
    let kept = ["web-1 a healthy", "web-2 b healthy", "web-3 a healthy", "web-4 b healthy"];
    assert_eq!(phases(&world), kept);
    assert_eq!(specs(), before, "no agent was told to stop anything");
    assert_eq!(world.count("capacity_demands"), 4);
    world.books_balance();
}

#[test]
fn no_more_are_kept_than_the_workload_wants_by_then() {
    let world = all_lost();
    world.call("workloads.scale", json!({"workload": "web", "count": 1})).unwrap();
    world.settle(&[]);
    for node in ["b", "a"] {
        set_phase(&world, node, NodePhase::Ready);
        world.settle(&[node]);
    }
    world.settle(&["a", "b"]);
    assert_eq!(phases(&world), ["web-2 b healthy"]);
    world.books_balance();
}

#[test]
fn removing_the_workload_takes_kept_instances_out_of_their_nodes_specs() {
    let world = all_lost();
    world.call("workloads.remove", json!({"workload": "web"})).unwrap();
    world.settle(&[]);
    assert_eq!(world.count("workloads"), 0);
    assert!(world.told("a").spec.instances.is_empty());
}
