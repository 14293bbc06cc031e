//! Workloads with counted resources.

use serde_json::{Value, json};

use super::{World, web, with};

const NODES: [&str; 2] = ["a", "b"];

/// Only `b` has GPUs.
fn world(gpus: &Value) -> World {
    let world = World::new(&NODES);
    offer(&world, gpus);
    world
}

fn offer(world: &World, gpus: &Value) {
    world.call("nodes.setCapacity", json!({"node": "b", "resources": {"gpu": gpus}})).unwrap();
}

fn training(program: &str, gpus: u32) -> Value {
    let update = json!({"minHealthy": "0s"});
    with(
        web(1),
        &json!({"task": {"command": [program]}, "resources": {"gpu": gpus}, "update": update}),
    )
}

/// Applies a spec, and returns the program and the GPUs of each instance on `b`.
fn run(world: &World, spec: Value) -> Vec<String> {
    world.apply(spec);
    world.settle(&NODES);
    world.books_balance();
    let sent = world.told("b").spec;
    let gpus = |id: &str| &sent.devices[id]["counted"]["gpu"];
    let line = |one: &palisade_contract::node::InstanceSpec| {
        format!("{} {}", one.command[0], gpus(one.id.as_str()))
    };
    sent.instances.values().map(line).collect()
}

#[test]
fn an_update_needs_no_spare_gpu() {
    let world = world(&json!([0]));
    assert_eq!(run(&world, training("v1", 1)), [r#"v1 ["0"]"#]);
    assert_eq!(run(&world, training("v2", 1)), [r#"v2 ["0"]"#]);
}

#[test]
fn another_count_replaces_the_instance() {
    let world = world(&json!(2));
    assert_eq!(run(&world, training("v1", 1)), [r#"v1 ["0"]"#]);
    assert_eq!(run(&world, training("v1", 2)), [r#"v1 ["0","1"]"#]);
}

#[test]
fn a_successor_does_not_get_a_gpu_that_was_withdrawn() {
    let world = world(&json!([0, 1]));
    let update = json!({"update": {"maxSurge": 0, "maxUnavailable": 1, "minHealthy": "0s"}});
    let stopping_first = |program| with(training(program, 1), &update);
    assert_eq!(run(&world, stopping_first("v1")), [r#"v1 ["0"]"#]);
    offer(&world, &json!([1]));
    assert_eq!(run(&world, stopping_first("v2")), [r#"v2 ["1"]"#]);
}

#[test]
fn a_higher_priority_takes_the_gpu() {
    let world = world(&json!([0]));
    run(&world, training("low", 1));
    let urgent = with(training("high", 1), &json!({"name": "urgent", "priority": 5}));
    assert_eq!(run(&world, urgent), [r#"high ["0"]"#]);
}

#[test]
fn a_misspelt_name_is_refused() {
    let world = world(&json!([0]));
    let refusal = world.refusal(&with(web(1), &json!({"resources": {"gpus": 1}})));
    assert!(refusal.contains("/resources/gpus") && refusal.contains("did you mean"), "{refusal}");
}
