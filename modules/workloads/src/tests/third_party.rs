//! A third party's driver gets the instances that it says it can run.

use super::*;

/// The driver's name at each level below that of settings.
const LEVELS: &[&str] = &["microvm", "microvm.secrets", "microvm.v2", "microvm.v3"];

/// Fail-over needs two.
const NODES: [&str; 2] = ["a", "b"];

fn offer(world: &World, entries: &[&str]) {
    let entries = entries.iter().map(|entry| (*entry).to_owned());
    for name in NODES {
        world.change_node(name, |node| node.facts.drivers.extend(entries.clone()));
    }
    world.settle(&NODES);
}

fn guest(more: &Value) -> Value {
    let task = json!({"image": "guest:1"});
    let plain =
        json!({"name": "guest", "driver": "microvm", "task": task, "update": {"minHealthy": "0s"}});
    with(plain, more)
}

/// Shows that a spec waits for this reason on nodes with some entries, and runs once they have one more.
fn waits_for(spec: &Value, offered: &[&str], reason: &str, missing: &str) {
    let world = World::new(&NODES);
    offer(&world, offered);
    world.apply(guest(spec));
    world.settle(&NODES);
    let message = world.instances()[0]["status"]["message"].to_string();
    assert!(message.contains(reason), "{spec}: {message}");

    offer(&world, &[missing]);
    assert_eq!(world.phase("guest"), "running", "{spec}");
}

#[test]
fn sidecars_and_shared_mounts_need_a_driver_that_takes_settings() {
    let mounts = json!([{"volume": "data", "path": "/data", "shared": true}]);
    for spec in [
        json!({"sidecars": [{"name": "proxy", "image": "proxy:2"}]}),
        json!({"task": {"image": "guest:1", "mounts": mounts}}),
    ] {
        let reason = "its driver microvm does not support the settings in this spec";
        waits_for(&spec, LEVELS, reason, "microvm.v4");
    }
}

#[test]
fn failover_needs_a_driver_whose_instances_a_watchdog_can_kill() {
    let task = json!({"image": "guest:1", "mounts": [{"volume": "data", "path": "/data"}]});
    waits_for(
        &json!({"task": task, "failover": true}),
        &["microvm", "microvm.v2", "failover.v1"],
        "its driver microvm does not support failover",
        "microvm.v3",
    );
}

#[test]
fn an_instance_is_resized_only_if_its_driver_says_that_it_can() {
    for (entry, change) in [("other.resize", "replace"), ("microvm.resize", "resize")] {
        let world = World::new(&NODES);
        offer(&world, &["microvm", entry]);
        let sized = |cpus: u32| guest(&json!({"resources": {"cpumem": {"cpu-request": cpus}}}));
        world.apply(sized(1));
        world.settle(&NODES);
        assert_eq!(world.apply(sized(2))["plan"][change], json!(["guest-1"]), "{entry}");
    }
}
