//! `FLEET-3`: drain, reboot, uncordon.

use serde_json::{Value, json};

use crate::world::{Kills, World, failed, succeeded};

fn boot(world: &World, node: &str) {
    world.bench.nodes.change(node, |node| node.facts.boot_id = "next".to_owned());
    world.pass(1);
}

#[test]
fn a_node_is_cordoned_until_it_has_a_new_boot_id() {
    for kills in [Kills::Never, Kills::BeforeCommit, Kills::AfterCommit] {
        let world = World::new(2);
        world.kills.set(kills);
        world.bench.nodes.change("n1", |node| node.schedulable = false);
        let id = world.submit("fleet.reboot", json!({}));
        for node in ["n0", "n1"] {
            assert_eq!(
                world.answer(node, &succeeded(Value::Null)).payload,
                json!({"bootId": null})
            );
            assert_eq!(world.answer(node, &succeeded(Value::Null)).payload, json!({"bootId": ""}));
            world.pass(2);
            assert!(!world.node(node).schedulable && world.busy().is_empty(), "FLEET-3");
            boot(&world, node);
        }
        assert_eq!(world.ended(&id), ["done", "n0,n1 succeeded"]);
        assert!(world.node("n0").schedulable && !world.node("n1").schedulable, "each is as it was");
        assert_eq!(world.deliveries.take().len(), 4, "FLEET-2, {kills:?}");
    }
}

#[test]
fn only_a_node_that_may_be_rebooting_stays_cordoned_after_a_failure() {
    let world = World::new(3);
    let id = world
        .submit("fleet.reboot", json!({"bootTimeoutSeconds": 9, "pace": {"maxFailures": "3"}}));
    world.answer("n0", &failed("NOT_ALLOWED"));
    assert_eq!(world.call("jobs.list", json!({})).as_array().unwrap().len(), 1, "no drain");
    world.answer("n1", &succeeded(Value::Null));
    world.answer("n1", &failed("REBOOT_FAILED"));
    world.answer("n2", &succeeded(Value::Null));
    world.pass(9);
    let ended =
        ["done", "n0 failed NOT_ALLOWED", "n1 failed REBOOT_FAILED", "n2 failed BOOT_TIMED_OUT"];
    assert_eq!(world.ended(&id), ended);
    assert_eq!(["n0", "n1", "n2"].map(|name| world.node(name).schedulable), [true, true, false]);
}

#[test]
fn a_node_whose_drain_fails_or_is_cancelled_is_not_rebooted() {
    let world = World::new(1);
    let spec =
        json!({"name": "web", "task": {"command": ["server"]}, "placement": {"includes": ["n0"]}});
    world.call("workloads.apply", spec);
    world.pass(1);
    for is_cancelled in [false, true] {
        let id = world.submit("fleet.reboot", json!({"drainDeadlineSeconds": 3}));
        world.answer("n0", &succeeded(Value::Null));
        assert!(!world.node("n0").schedulable);
        world.pass(1);
        let message = world.get(&id)["message"].to_string();
        assert!(message.contains("n0 is draining: 1 instance left; web-1"), "{message}");
        if is_cancelled {
            world.call("jobs.cancel", json!({ "job": id }));
            world.settle();
        }
        world.pass(3);
        assert!(world.busy().is_empty(), "FLEET-3");
        let ended = if is_cancelled {
            ["cancelled", "n0 skipped"]
        } else {
            ["failed", "n0 failed DRAIN_FAILED"]
        };
        assert_eq!(world.ended(&id), ended);
        assert!(world.node("n0").schedulable);
    }
}

#[test]
fn a_node_that_is_alone_reboots_in_place_only_with_consent() {
    let world = World::new(1);
    world.bench.nodes.change("other", |node| node.pool = "spare".to_owned());
    let spec =
        json!({"name": "web", "task": {"command": ["server"]}, "placement": {"includes": ["n0"]}});
    world.call("workloads.apply", spec);
    world.pass(1);

    let target = json!({"nodes": ["n0"]});
    let blocked = world.call("fleet.reboot", json!({"drainDeadlineSeconds": 3, "target": target}));
    assert_eq!(blocked["downtime"], json!([{"node": "n0", "instances": ["web-1"]}]));
    world.settle();
    world.answer("n0", &succeeded(Value::Null));
    world.pass(3);
    assert_eq!(world.ended(blocked["id"].as_str().unwrap()), ["failed", "n0 failed DRAIN_FAILED"]);

    let id = world.submit("fleet.reboot", json!({"inPlace": true}));
    world.answer("n0", &succeeded(Value::Null));
    assert_eq!(world.answer("n0", &succeeded(Value::Null)).payload, json!({"bootId": ""}));
    boot(&world, "n0");
    assert_eq!(world.ended(&id), ["done", "n0 succeeded"]);
    assert!(world.node("n0").schedulable);
}

#[test]
fn an_instance_without_data_stays_only_if_it_was_announced() {
    let world = World::new(1);
    world.bench.nodes.change("other", |node| node.pool = "spare".to_owned());
    let deploy = |name: &str| {
        let placement = json!({"includes": ["n0"]});
        world.call(
            "workloads.apply",
            json!({"name": name, "task": {"command": ["server"]}, "placement": placement}),
        );
        world.pass(1);
    };

    deploy("announced");
    let id = world.submit("fleet.reboot", json!({"inPlace": true, "drainDeadlineSeconds": 3}));
    deploy("later");
    world.answer("n0", &succeeded(Value::Null));
    world.pass(3);
    assert_eq!(world.ended(&id), ["failed", "n0 failed DRAIN_FAILED"]);
}

/// Runs `web-1` with this port on one of two nodes, and names that node.
fn serving(port: &Value) -> (World, String) {
    let world = World::new(1);
    let spec = json!({"name": "web", "task": {"command": ["server"]}, "ports": [port]});
    world.call("workloads.apply", spec);
    world.pass(1);
    let instance = palisade_workloads::placed::find(&world.bench.view(), "web-1", None).unwrap();
    (world, instance.node_name)
}

#[test]
fn an_instance_with_a_published_fixed_port_stays_at_its_address() {
    let (world, node) = serving(&json!({"name": "http", "port": 8080}));
    let plan = || world.call("nodes.drainPlan", json!({"node": node}));
    let before = plan();
    assert_eq!(before["items"][0]["action"], "move", "{before}");
    assert!(before["notes"][0].to_string().contains("web-1 publishes port 8080"), "{before}");

    let reboot = world.call("fleet.reboot", json!({"inPlace": true, "target": {"nodes": [node]}}));
    assert_eq!(reboot["downtime"], json!([{"node": node, "instances": ["web-1"]}]));
    world.settle();
    world.answer(&node, &succeeded(Value::Null));
    assert_eq!(world.answer(&node, &succeeded(Value::Null)).payload, json!({"bootId": ""}));
    boot(&world, &node);
    assert_eq!(world.ended(reboot["id"].as_str().unwrap())[1], format!("{node} succeeded"));
    assert_eq!(
        plan()["items"][0]["id"],
        before["items"][0]["id"],
        "the same instance is still there"
    );
}

#[test]
fn an_assigned_port_does_not_tie_an_instance_to_its_node() {
    let (world, node) = serving(&json!({"name": "http"}));
    assert_eq!(world.call("nodes.drainPlan", json!({"node": node}))["notes"], json!([]));

    let reboot = world.call("fleet.reboot", json!({"inPlace": true, "target": {"nodes": [node]}}));
    assert_eq!(reboot["downtime"], Value::Null);
}
