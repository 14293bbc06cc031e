//! `JOB-5`: each template has the same outcome and the same effects when the leader is killed at every transition.

use std::sync::{Arc, Mutex};

use palisade_jobs::{JobRequest, Jobs, Outcome, Step, StepSpec};
use palisade_state::Tx;
use serde_json::{Value, json};

use super::world::{Kills, World};

#[derive(Debug, PartialEq)]
struct Result {
    effects: Vec<String>,
    jobs: Vec<String>,
    instances: Vec<String>,
}

fn result(spec: &Value, kills: Kills, act: &dyn Fn(&World)) -> Result {
    let world = World::with_web(spec);
    world.kills.set(kills);
    act(&world);
    world.pass(7);
    assert_eq!(world.killed.get() > 0, kills != Kills::Never);
    Result { effects: world.take_effects(), jobs: world.jobs(), instances: world.instances() }
}

#[track_caller]
fn survives(spec: &Value, expected: &str, act: impl Fn(&World)) {
    let undisturbed = result(spec, Kills::Never, &act);
    assert!(undisturbed.jobs.iter().any(|job| job == expected), "{undisturbed:#?}");
    for kills in [Kills::BeforeCommit, Kills::AfterCommit] {
        assert_eq!(result(spec, kills, &act), undisturbed, "{kills:?}");
    }
}

fn operate(world: &World, operation: &str) {
    world.call(&format!("instances.{operation}"), json!({"workload": "web"}));
}

#[test]
fn power_operations() {
    let spec = json!({"shutdownDelay": "1s"});
    survives(&spec, "stop web done", |world| operate(world, "stop"));
    survives(&spec, "restart web done", |world| operate(world, "restart"));
    survives(&spec, "start web done", |world| {
        operate(world, "stop");
        operate(world, "start");
    });
}

#[test]
fn rebuilds_and_updates() {
    let spec = json!({"task": {"build": {"command": ["true"]}}, "update": {"strategy": "inPlace"}});
    survives(&spec, "rebuild-many web done", |world| operate(world, "rebuild"));
    survives(&spec, "update web-2 done", |world| drop(world.apply("v2", &spec)));
    survives(&spec, "update web-1 failed", |world| drop(world.apply("false", &spec)));
    survives(&spec, "spawn web-3 done", |world| {
        world.call("workloads.scale", json!({"workload": "web", "count": 3}));
    });
}

#[test]
fn deploys() {
    let spec = json!({"task": {"image": "app:1"}, "update": {"strategy": "inPlace"}});
    survives(&spec, "deploy web done", |world| {
        world.call(
            "workloads.deploy",
            json!({"workload": "web", "spec": World::web("v2", &spec), "approvals": 1}),
        );
        world.settle();
        world.approve().unwrap();
    });
}

#[test]
fn drains_pipelines_and_schedules() {
    survives(&json!({}), "drain a done", |world| {
        drop(world.call("nodes.drain", json!({"node": "a"})))
    });
    let mut pipeline = json!({"name": "p", "steps": [
        {"name": "a", "task": {"command": ["true"]}, "count": 2},
        {"name": "b", "task": {"command": ["flaky"]}, "after": ["a"], "retries": 1},
    ]});
    survives(&json!({}), "pipeline p done", |world| drop(world.call("jobs.run", pipeline.clone())));
    pipeline["schedule"] = json!({"cron": "*/2 * * * * *"});
    survives(&json!({}), "schedule p at 2023-11-14T22:13:24Z done", |world| {
        world.call("schedules.apply", pipeline.clone());
    });
}

#[test]
fn the_comparison_notices_a_step_that_acts_outside_its_transaction() {
    let act = |world: &World| {
        let (cx, acted) = (&world.bench.context, Arc::new(Mutex::new(Vec::new())));
        let (jobs, log) = (cx.service::<Jobs>().unwrap(), acted.clone());
        jobs.register("test.unfenced", move |_: &mut Step<'_>, _: &mut Tx| {
            log.lock().unwrap().push("act".to_owned());
            Ok(Outcome::Done)
        });
        let request =
            JobRequest::new("test", "x", vec![StepSpec::new("a", "test.unfenced")]).unwrap();
        world.bench.commit(|tx| jobs.submit(cx, tx, request.clone()).map(drop));
        world.settle();
        world.effects.borrow_mut().append(&mut acted.lock().unwrap());
    };
    assert_eq!(result(&json!({}), Kills::Never, &act).effects, ["act"]);
    assert_eq!(result(&json!({}), Kills::BeforeCommit, &act).effects, ["act", "act"]);
}
