//! Nodes that fail every task, and nodes that fall silent.

use palisade_contract::{Module, node::NodePhase};
use serde_json::{Value, json};

use super::world::World;

/// Three nodes, of which `b` runs this program in place of any other.
fn with_bad_node(world: fn(&[&'static str]) -> World, program: &'static str) -> World {
    let world = world(&["a", "b", "c"]);
    world.broken.set(Some(("b", program)));
    world
}

/// Runs a step whose tasks need half a node each.
fn run(world: &World, program: &str, more: &Value) -> String {
    let mut step = json!({"name": "t", "task": {"command": [program]}, "resources": {"cpumem": {"cpu-request": 2}}});
    step.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    let job = world.submit("jobs.run", json!({"name": "p", "steps": [step]}));
    world.settle();
    job
}

fn first_step(world: &World, job: &str) -> Value {
    world.call("jobs.steps", json!({ "job": job }))[0].clone()
}

#[test]
fn a_bad_node_fails_few_copies_and_is_named() {
    let world = with_bad_node(World::with_runners, "false");
    world.pace.set(Some(1));
    let job = run(&world, "true", &json!({"count": 600}));
    world.pass(90);

    assert_eq!(world.result(&job), "failed");
    let sweep = &world.job(&job)["sweeps"][0];
    let failed = sweep["copies"]["failed"].as_u64().unwrap();
    assert!((3..=12).contains(&failed), "{sweep}");
    assert_eq!(sweep["failingNodes"], json!([{"node": "b", "failed": failed, "succeeded": 0}]));
    let findings =
        palisade_jobs::JobsModule::default().self_check(&world.bench.context, &world.bench.view());
    let finding = findings.unwrap().pop().unwrap();
    assert!(finding.message.contains("on node b"), "{}", finding.message);
    world.assert_idle(0);
}

#[test]
fn doctor_names_a_node_that_fails_separate_jobs() {
    let world = with_bad_node(World::new, "false");
    let findings = || {
        let module = palisade_jobs::JobsModule::default();
        module.self_check(&world.bench.context, &world.bench.view()).unwrap()
    };
    for _ in 0..3 {
        run(&world, "true", &json!({"placement": {"includes": ["b"]}}));
    }
    assert!(findings().is_empty(), "the program may be at fault");

    run(&world, "true", &json!({"placement": {"includes": ["a"]}}));
    assert!(findings()[0].message.contains("3 attempts failed on node b"));
}

#[test]
fn one_retry_outlasts_a_bad_node_and_a_missing_program_needs_none() {
    for world in [World::with_runners, World::new] {
        for (program, retries) in [("false", 1), ("missing", 0)] {
            let world = with_bad_node(world, program);
            world.pace.set(Some(1));
            let job =
                run(&world, "true", &json!({"count": 60, "retries": retries, "retryDelay": "1s"}));
            world.pass(30);
            assert_eq!(world.result(&job), "done", "{program}");
            world.assert_idle(0);
        }
    }
}

#[test]
fn a_repaired_node_gets_its_share_again() {
    let world = with_bad_node(World::with_runners, "false");
    world.pace.set(Some(1));
    let job = run(&world, "true", &json!({"count": 600, "retries": 1}));
    world.pass(5);
    assert_eq!(world.job(&job)["sweeps"][0]["failingNodes"][0]["node"], "b");

    world.broken.set(None);
    world.pass(15);
    assert_eq!(world.job(&job)["sweeps"][0]["failingNodes"], Value::Null);
    assert_eq!(world.sent_to("b").len(), 2);
}

#[test]
fn a_program_that_fails_everywhere_is_not_slowed_down() {
    let world = World::with_runners(&["a", "b", "c"]);
    let job = run(&world, "false", &json!({"count": 600}));
    assert_eq!(world.result(&job), "failed");
    assert_eq!(world.job(&job)["sweeps"][0]["copies"]["failed"], 600);
    assert_eq!(world.job(&job)["sweeps"][0]["failingNodes"], Value::Null);
}

#[test]
fn a_program_that_starts_nowhere_fails_its_step_early() {
    let world = World::with_runners(&["a", "b", "c", "d"]);
    let job = run(&world, "missing", &json!({"count": 600}));
    world.pass(5);
    assert_eq!(world.result(&job), "failed");
    assert!(world.take_effects().len() < 100);

    let job = run(&world, "missing", &json!({}));
    assert_eq!(world.result(&job), "failed");
    assert_eq!(first_step(&world, &job)["attempts"], 3);
    world.assert_idle(0);
}

#[test]
fn a_retry_tries_each_node_before_it_returns_to_one() {
    let world = World::new(&["a", "b", "c"]);
    let job = run(&world, "false", &json!({"retries": 3, "retryDelay": "1s"}));
    world.pass(10);
    assert_eq!(world.result(&job), "failed");
    let step = first_step(&world, &job);
    assert_eq!(
        (&step["attempts"], &step["output"]["failedOn"]),
        (&json!(4), &json!({"a": 1, "b": 1, "c": 1}))
    );
}

#[test]
fn a_retry_waits_for_another_node_only_while_one_takes_work() {
    let world = World::new(&["a", "b"]);
    run(
        &world,
        "slow",
        &json!({"resources": {"cpumem": {"cpu-request": 4}}, "placement": {"includes": ["a"]}}),
    );
    world.pass(1);
    let job = run(&world, "flaky", &json!({"retries": 1, "retryDelay": "1s"}));
    world.pass(10);
    assert_eq!(world.job(&job)["finishedAt"], Value::Null);

    world.bench.nodes.change("a", |node| node.schedulable = false);
    world.pass(35);
    assert_eq!(world.result(&job), "done", "JOB-8");
}

#[test]
fn a_task_on_a_silent_node_is_given_up_after_as_long_as_it_had_run() {
    for (retries, patience_seconds) in [(1, 100), (0, 600)] {
        let world = World::new(&["a"]);
        let job = run(&world, "slow", &json!({ "retries": retries }));
        world.pass(100);
        world.disconnect("a", NodePhase::Lost);

        world.pass(patience_seconds - 10);
        let message = || first_step(&world, &job)["message"].as_str().unwrap().to_owned();
        assert!(message().contains("it may still run there"), "JOB-9: {}", message());
        world.pass(30);
        assert!(!message().contains("it may still run there"), "{}", message());
    }
}

#[test]
fn a_sweep_stops_when_its_outputs_are_full() {
    let world = World::with_runners(&["a"]);
    let line = format!("key={}", "x".repeat(1000));
    let steps = json!([
        {"name": "t", "count": 3000, "retries": 2, "task": {"command": ["write", line]}},
        {"name": "next", "after": ["t"], "task": {"command": ["true"]}},
    ]);
    world.pace.set(Some(5));
    let job = world.submit("jobs.run", json!({"name": "p", "steps": steps}));
    world.pass(10);

    assert_eq!(world.result(&job), "failed");
    assert!(world.take_effects().len() < 300);
    world.assert_idle(0);
}

#[test]
fn a_small_sweep_without_requests_gets_one_runner_for_each_cpu_unless_it_has_a_slot() {
    for (slot, runners) in [(Value::Null, 4), (json!("all"), 20)] {
        let world = World::with_runners(&["a"]);
        let step = json!({"name": "t", "count": 20, "slot": slot, "task": {"command": ["slow"]}});
        world.submit("jobs.run", json!({"name": "p", "slots": {"all": 20}, "steps": [step]}));
        world.pass(10);
        assert_eq!(world.sent_to("a").len(), runners);
    }
}
