//! Ports that another program uses, and the first second of a process.

use palisade_contract::node::{InstancePhase, InstanceStatus, NodeStatus};
use serde_json::{Value, json};

use super::{World, web, with};

fn port(world: &World, name: &str) -> u16 {
    world.told("a").spec.instances.values().next().unwrap().ports[name]
}

/// The agent reports that it cannot use a port.
fn refuse(world: &World, port: u16) {
    let told = world.told("a");
    let instances = told.spec.instances.values().map(|spec| InstanceStatus {
        id: spec.id.clone(),
        phase: InstancePhase::Failed,
        pid: 0,
        started_at_ms: 0,
        restarts: 0,
        last_exit: None,
        message: format!("port {port} (http2) is taken by another process on this node"),
        code: "PORT_IN_USE".into(),
        spec_version: 0,
    });
    let instances = instances.collect();
    world.report_as(
        "a",
        &NodeStatus { generation: told.generation, instances, ..NodeStatus::default() },
    );
    world.bench.settle();
}

fn placed(changes: &Value) -> World {
    let world = World::new(&["a"]);
    world.apply(with(web(1), changes));
    world.bench.settle();
    world
}

#[test]
fn an_automatic_port_is_replaced_and_a_fixed_one_is_a_failure() {
    let world = placed(&json!({"ports": [{"name": "http"}, {"name": "admin", "port": 9000}]}));
    let first = port(&world, "http");
    refuse(&world, first);
    let second = port(&world, "http");
    assert_ne!(first, second);
    // The same report again changes nothing.
    refuse(&world, first);
    assert_eq!(port(&world, "http"), second);
    assert_eq!(world.shown()["web-1"].1, "pending");
    assert_eq!(world.instances()[0]["ports"]["http"], second);
    refuse(&world, 9000);
    assert_eq!((port(&world, "admin"), port(&world, "http")), (9000, second));
    assert_eq!(world.instances()[0]["status"]["code"], "PORT_IN_USE");
    world.books_balance();
}

#[test]
fn the_search_for_a_port_ends() {
    let world = placed(&json!({}));
    let tries = (0..100).take_while(|_| {
        refuse(&world, port(&world, "http"));
        world.shown()["web-1"].1 == "pending"
    });
    assert_eq!(tries.count(), 32);
}

#[test]
fn only_min_healthy_zero_without_a_check_makes_a_new_process_healthy_at_once() {
    for (changes, phase) in [
        (json!({"health": null}), "healthy"),
        (json!({"health": null, "update": {}}), "starting"),
        (json!({}), "starting"),
    ] {
        let world = placed(&changes);
        world.answer(|_| InstancePhase::Starting);
        world.settle(&["a"]);
        assert_eq!(world.shown()["web-1"].1, phase, "{changes}");
    }
}
