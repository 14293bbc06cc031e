//! The guarantees of the instance lifecycle where workloads, jobs and tenants meet.

use palisade_contract::node::NodePhase;
use serde_json::{Value, json};

use super::world::World;

fn operate(world: &World, operation: &str, instance: &str) -> String {
    let job = world.submit(&format!("instances.{operation}"), json!({"instances": [instance]}));
    world.pass(3);
    world.result(&job)
}

fn one_stopped() -> World {
    let world = World::with_web(&json!({"count": 1}));
    assert_eq!(operate(&world, "stop", "web-1"), "done");
    world.take_effects();
    world
}

#[test]
fn a_stopped_instance_stays_stopped_whatever_replaces_it() {
    let ways: [&dyn Fn(&World); 3] = [
        &|world| _ = world.submit("nodes.drain", json!({"node": "a"})),
        &|world| world.disconnect("a", NodePhase::Lost),
        &|world| _ = world.apply("v2", &json!({"count": 1, "placement": {"includes": ["b"]}})),
    ];
    for replace in ways {
        let world = one_stopped();
        replace(&world);
        world.pass(5);
        assert_eq!(world.take_effects(), [""; 0], "SAFE-4");
        assert!(
            world.instances().iter().any(|one| one.contains(" b ") && one.ends_with("stopped"))
        );
        assert_eq!(world.status()["phase"], "stopped");
    }
}

#[test]
fn a_start_during_a_halted_rollout_runs_the_last_good_version() {
    let world = World::with_web(&json!({}));
    operate(&world, "stop", "web-1");
    for program in ["v2", "false"] {
        world.apply(program, &json!({}));
        world.pass(6);
    }
    assert_eq!(world.status()["rollout"]["state"], "halted");
    world.take_effects();
    assert_eq!(operate(&world, "start", "web-1"), "done");
    assert_eq!(world.take_effects(), ["start web-1 v2"]);
}

#[test]
fn a_start_of_a_failed_instance_tries_it_and_reports_the_truth() {
    let world = World::new(&["a"]);
    world.apply("false", &json!({"count": 1}));
    world.pass(1);
    world.take_effects();
    assert_eq!(operate(&world, "start", "web-1"), "failed", "SAFE-8");
    assert_eq!(world.take_effects()[0], "start web-1 false");
}

fn of_tenant(quotas: Value) -> World {
    let world = World::new(&["a", "b"]);
    world.call("tenants.create", json!({"name": "acme", "quotas": quotas}));
    world
}

#[test]
fn instances_that_are_slow_to_stop_count_against_the_quota() {
    let world = of_tenant(json!({"instances": 1}));
    for program in ["v1", "v2", "v3"] {
        world.apply(program, &json!({"tenant": "acme", "count": 1, "shutdownDelay": "20s"}));
        world.pass(3);
    }
    assert_eq!(world.take_effects(), ["start web-1 v1", "start web-2 v2"], "SAFE-6");
    assert!(
        world.status()["message"].to_string().contains("web-3 waits, because"),
        "{}",
        world.status()
    );
    world.pass(25);
    assert_eq!(world.take_effects()[..2], ["stop web-1", "start web-3 v3"]);
}

#[test]
fn an_unfinished_rollout_frees_no_quota() {
    let world = of_tenant(json!({"cpu": 0.5}));
    let sized = |name, cpu| json!({"name": name, "tenant": "acme", "count": 1, "resources": {"cpumem": {"cpu-request": cpu}}});
    world.apply("v1", &sized("web", 0.5));
    world.pass(1);
    world.apply("sick", &sized("web", 0.01));
    world.pass(1);
    let refusal = world.refusal("workloads.apply", World::web("v1", &sized("other", 0.49)));
    assert!(refusal.starts_with("QUOTA_EXCEEDED"), "{refusal}");
}

#[test]
fn an_automatic_revert_does_not_take_a_tenant_over_its_quota() {
    let world = of_tenant(json!({"cpu": 0.3}));
    let sized = |count, cpu| {
        json!({"tenant": "acme", "count": count, "resources": {"cpumem": {"cpu-request": cpu}},
            "update": {"autoRevert": true, "minHealthy": "1s", "healthDeadline": "5s"}})
    };
    let healthy = || world.instances().iter().filter(|one| one.ends_with(" healthy")).count();
    world.apply("v1", &sized(1, 0.2));
    world.pass(3);
    world.apply("sick", &sized(1, 0.1));
    world.call("workloads.scale", json!({"workload": "web", "tenant": "acme", "count": 3}));
    world.pass(20);
    assert_eq!(healthy(), 1, "SAFE-6: {:?}", world.instances());

    world.call("tenants.update", json!({"tenant": "acme", "quotas": {"cpu": 0.6}}));
    world.pass(10);
    assert_eq!(healthy(), 3, "{:?}", world.instances());
}

#[test]
fn a_node_that_joins_does_not_take_a_tenant_over_its_quota() {
    let world = of_tenant(json!({"instances": 1}));
    let cordon = |on: bool| {
        let kinds = [palisade_workloads::NODES_KIND, palisade_capacity::NODES_KIND];
        world.bench.change_node("b", &kinds, |node| node.schedulable = !on);
    };
    cordon(true);
    world.apply("v1", &json!({"tenant": "acme", "count": 1, "mode": "perNode"}));
    world.pass(1);
    cordon(false);
    world.pass(1);
    assert_eq!(world.take_effects(), ["start web-1 v1"], "SAFE-6");
    world.call("tenants.update", json!({"tenant": "acme", "quotas": {"instances": 2}}));
    world.pass(6);
    assert_eq!(world.take_effects(), ["start web-2 v1"]);
}

fn run(world: &World, step: Value) -> String {
    let job = world.submit("jobs.run", json!({"name": "p", "steps": [step]}));
    world.pass(1);
    job
}

#[test]
fn the_runs_of_a_task_take_turns_on_one_volume() {
    let world = World::new(&["a", "b"]);
    let step = json!({"name": "dump", "task": {"command": ["dump"], "mounts": [{"volume": "out", "path": "out"}]}});
    let (first, second) = (run(&world, step.clone()), run(&world, step));
    assert_eq!(world.take_effects(), ["start p.dump dump"], "SAFE-1");
    let volumes = || world.lines("volumes.list", json!({}), &["/name", "/nodeName", "/state"]);
    assert_eq!(volumes(), ["p.dump.out a attached"]);
    let refusal = world.refusal("volumes.remove", json!({"volume": "p.dump.out", "force": true}));
    assert!(refusal.contains("in use by task p.dump"), "{refusal}");
    world.call("jobs.cancel", json!({ "job": first }));
    world.pass(3);
    assert_eq!(world.take_effects(), ["stop p.dump", "start p.dump dump"]);

    world.disconnect("a", NodePhase::Lost);
    world.pass(10);
    let message = world.lines("jobs.steps", json!({ "job": second }), &["/message"]).concat();
    assert!(message.contains("palisade node rm a"), "{message}");
    world.disconnect("a", NodePhase::Retired);
    world.pass(6);
    assert_eq!(
        (world.result(&second), volumes()),
        ("failed".into(), vec!["p.dump.out a unavailable".into()])
    );
}

#[test]
fn the_retry_of_an_exclusive_task_waits_until_the_lost_attempt_must_have_stopped() {
    for (exclusive, starts) in [(false, 2), (true, 1)] {
        let world = World::new(&["a", "b"]);
        for node in ["a", "b"] {
            world.bench.nodes.change(node, |node| node.facts.drivers.push("process.v3".into()));
        }
        let task = json!({"command": ["work"]});
        run(
            &world,
            json!({"name": "s", "task": task, "retries": 1, "stopGrace": "1s", "exclusive": exclusive}),
        );
        world.disconnect("a", NodePhase::Lost);
        world.pass(44);
        assert_eq!(world.effects.borrow().len(), starts, "SAFE-1");
        world.pass(16);
        assert_eq!(world.effects.borrow().len(), 2);
    }
}

#[test]
fn a_stopped_instance_outlasts_the_failed_surge_of_a_halted_rollout() {
    let world = World::new(&["a", "b", "c"]);
    world.apply("v1", &json!({}));
    world.pass(1);
    assert_eq!(operate(&world, "stop", "web-1"), "done");
    world.apply("false", &json!({"ports": [{"name": "http"}]}));
    world.pass(6);
    assert_eq!(world.status()["rollout"]["state"], "halted");
    // The failed instance loses its predecessor, so the workload has one instance too many.
    world.disconnect("b", NodePhase::Lost);
    world.pass(6);
    world.apply("v3", &json!({"ports": [{"name": "admin"}]}));
    world.pass(10);
    let all = world.instances();
    let count = |phase| all.iter().filter(|one| one.ends_with(phase)).count();
    assert_eq!((count("healthy"), count("stopped")), (1, 1), "SAFE-4: {all:?}");
}

#[test]
fn a_task_does_not_wait_for_ever_for_room_on_the_node_of_its_volume() {
    let world = World::new(&["a"]);
    let task = json!({"command": ["dump"], "mounts": [{"volume": "out", "path": "out"}]});
    let first = run(&world, json!({"name": "dump", "task": task}));
    world.call("jobs.cancel", json!({ "job": first }));
    world.pass(3);
    let resources = json!({"cpumem": {"cpu-request": 500}});
    let second =
        run(&world, json!({"name": "dump", "task": task, "resources": resources, "timeout": "5s"}));
    world.pass(7);
    let error = world.job(&second)["error"].to_string();
    assert!(error.contains("palisade volume move p.dump.out"), "{error}");
}
