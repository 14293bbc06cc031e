//! Pipelines: order, retries, limits, history and bad input.

use palisade_contract::{Error, node::NodePhase};
use palisade_jobs::{JobRequest, Jobs, Step, StepSpec};
use palisade_state::Tx;
use serde_json::{Value, json};

use super::world::World;

fn step(name: &str, program: &str, more: &Value) -> Value {
    let mut step = json!({"name": name, "task": {"command": [program]}});
    step.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    step
}

fn run(world: &World, steps: &[Value]) -> String {
    world.submit("jobs.run", json!({"name": "p", "slots": {"db": 2}, "steps": steps}))
}

#[test]
fn a_step_that_fails_once_is_retried() {
    let world = World::new(&["a"]);
    let id = run(
        &world,
        &[
            step("one", "true", &json!({})),
            step("two", "flaky", &json!({"after": ["one"], "retries": 2})),
            step("three", "true", &json!({"after": ["two"]})),
        ],
    );
    world.settle();
    assert_eq!(world.job(&id)["message"], "two: attempt 1 of 3 failed: flaky failed (FAILED)");
    world.pass(2);
    assert_eq!(world.result(&id), "done");
    assert_eq!(
        world.take_effects(),
        ["start p.one true", "start p.two flaky", "start p.two flaky", "start p.three true"]
    );
    world.assert_idle(0);
}

#[test]
fn a_task_with_a_client_never_runs_with_a_driver_that_would_not_wait_for_it() {
    let world = World::new(&["a"]);
    let attached = [step("task", "true", &json!({"attach": {"stdin": true}}))];
    let id = run(&world, &attached);
    world.pass(2);
    assert_eq!(world.result(&id), "failed");
    assert!(world.job(&id)["error"].as_str().unwrap().contains("cannot deliver its output"));
    assert_eq!(world.take_effects(), [""; 0]);

    world.bench.nodes.change("a", |node| node.facts.drivers.push("process.v4".to_owned()));
    let id = run(&world, &attached);
    world.pass(2);
    assert_eq!(world.result(&id), "done");
    let target = world.call("jobs.attach", json!({"job": id, "step": "task"}));
    assert!(target["transfer"].as_str().unwrap().starts_with("attach:process:in_"), "{target}");

    let id = run(&world, &[step("task", "slow", &json!({}))]);
    world.settle();
    let refusal = world.refusal("jobs.attach", json!({"job": id, "step": "task"}));
    assert!(refusal.contains("does not set `attach`"), "{refusal}");
}

#[test]
fn a_failure_cancels_what_follows_except_after_any() {
    let world = World::new(&["a"]);
    let id = run(
        &world,
        &[
            step("bad", "false", &json!({})),
            step("next", "true", &json!({"after": ["bad"]})),
            step("slow", "slow", &json!({"timeout": "1s"})),
            step("absent", "missing", &json!({})),
            step("cleanup", "true", &json!({"afterAny": ["next", "slow", "absent"]})),
        ],
    );
    world.pass(2);
    let steps = world.lines(
        "jobs.steps",
        json!({ "job": id }),
        &["/state", "/output/exitCode", "/message"],
    );
    assert_eq!(
        steps,
        [
            "failed 3 false failed (FAILED)",
            "cancelled  a dependency did not succeed",
            "failed null it exceeded its timeout",
            "failed null missing failed (FAILED)",
            "done 0 succeeded on a",
        ]
    );
    world.assert_idle(0);
}

#[test]
fn slots_capacity_and_quotas_bound_an_array() {
    let world = World::new(&["a"]);
    world.call("tenants.create", json!({"name": "acme", "quotas": {"instances": 3}}));
    let big = json!({"count": 5, "resources": {"cpumem": {"cpu-request": 4}}});
    for (tenant, more, running) in
        [("", json!({"count": 5, "slot": "db"}), 2), ("", big, 1), ("acme", json!({"count": 5}), 3)]
    {
        let pipeline = json!({"name": "p", "tenant": tenant, "slots": {"db": 2}, "steps": [step("s", "slow", &more)]});
        let id = world.submit("jobs.run", pipeline);
        world.pass(1);
        assert_eq!(world.take_effects().len(), running);
        world.call("jobs.cancel", json!({ "job": id }));
        world.settle();
        assert_eq!(world.result(&id), "cancelled");
        assert_eq!(
            world.take_effects().iter().filter(|one| one.starts_with("stop")).count(),
            running
        );
        world.assert_idle(0);
    }
}

#[test]
fn a_task_on_a_lost_node_is_retried_elsewhere() {
    let world = World::new(&["a", "b"]);
    let id = run(&world, &[step("s", "slow", &json!({"retries": 1}))]);
    world.settle();
    world.disconnect("a", NodePhase::Lost);
    world.pass(12);
    assert_eq!(
        world.lines("jobs.steps", json!({ "job": id }), &["/attempts", "/message"]),
        ["2 running on b"]
    );
}

#[test]
fn a_task_on_a_dead_machine_is_retried_only_after_the_grace_period() {
    let world = World::new(&["a", "b"]);
    let id = run(&world, &[step("s", "slow", &json!({"retries": 1}))]);
    let attempts = || world.lines("jobs.steps", json!({ "job": id }), &["/attempts"]);
    world.settle();

    world.bench.nodes.set_grace_end(world.bench.view().clock().now_ms + 8000);
    world.disconnect("a", NodePhase::Lost);
    world.pass(7);
    assert_eq!(attempts(), ["1"]);
    world.pass(18);
    assert_eq!(attempts(), ["2"]);
}

#[test]
fn history_keeps_five_after_a_day() {
    let world = World::new(&["a"]);
    for _ in 0..7 {
        run(&world, &[step("s", "true", &json!({}))]);
    }
    world.settle();
    assert_eq!(world.jobs().len(), 7);
    world.bench.store.advance(24 * 60 * 60 * 1000);
    world.bench.beat();
    world.settle();
    let view = world.bench.view();
    assert_eq!(
        ["jobs", "job_plans", "job_pages", "job_steps", "job_processes"]
            .map(|table| view.count(table)),
        [5; 5]
    );
}

#[test]
fn a_step_that_errs_or_writes_too_much_fails_alone_and_leaves_nothing() {
    let world = World::new(&["a"]);
    let (cx, jobs) = (&world.bench.context, world.bench.context.service::<Jobs>().unwrap());
    jobs.register("test.bad", |step: &mut Step<'_>, tx: &mut Tx| {
        for _ in 0..300 {
            tx.publish("test.written", "", "test".to_owned(), &json!("x".repeat(4000)));
        }
        if step.spec.id == "errs" {
            Err(Error::not_found("thing", "x"))
        } else {
            Ok(palisade_jobs::Outcome::Done)
        }
    });
    for id in ["errs", "large"] {
        let request = JobRequest::new("test", id, vec![StepSpec::new(id, "test.bad")]).unwrap();
        world.bench.commit(|tx| jobs.submit(cx, tx, request.clone()).map(drop));
    }
    run(&world, &[step("s", "true", &json!({}))]);
    world.settle();
    assert_eq!(world.jobs(), ["test errs failed", "test large failed", "pipeline p done"]);
    assert!(world.bench.view().events(1).all(|(_, event)| &*event.kind != "test.written"));
}

#[test]
fn bad_pipelines_are_refused_with_the_place_and_the_cause() {
    let world = World::new(&["a"]);
    let after = |name: &str, other: &str| step(name, "true", &json!({"after": [other]}));
    let one = |more: Value| vec![step("a", "true", &more)];
    let cases = [
        (
            vec![after("a", "c"), after("b", "a"), after("c", "b")],
            "/steps: these steps depend on each other in a cycle: a -> c -> b -> a",
        ),
        (
            vec![step("build", "true", &json!({})), after("b", "biuld")],
            r#"/steps/1/after: step "b" depends on "biuld", but no step has that id; did you mean "build"?"#,
        ),
        ([one(json!({})), one(json!({}))].concat(), "/steps/1/name: another step has the id"),
        (vec![], "at least one step"),
        (
            vec![
                step("a", "true", &json!({"count": 4000, "attach": {}})),
                step("b", "true", &json!({"count": 1000, "attach": {}})),
            ],
            "the limit is 5000",
        ),
        (
            vec![
                step("a", "true", &json!({})),
                step("b", "true", &json!({"count": 4000, "attach": {}, "after": vec!["a"; 2000]})),
            ],
            "/steps: the job has 8004000 dependencies, but the limit is 20000",
        ),
        (one(json!({"slot": "gpu"})), "/steps/0/slot: slots has no entry"),
        (one(json!({"timeout": "0s"})), "/steps/0/timeout: must be greater"),
        (one(json!({"approvals": 1})), "exactly one of task and approvals"),
        (
            vec![json!({"name": "a", "approvals": 1, "retries": 1})],
            "/steps/0/retries: applies only",
        ),
        (
            one(json!({"resources": {"cpumem": {"cpu-request": "lots"}}})),
            "/steps/0/resources/cpumem/cpu-request",
        ),
        (
            one(json!({"task": {"command": ["x"], "build": {"command": ["make"]}}})),
            "/steps/0/task/build",
        ),
    ];
    for (steps, expected) in cases {
        let refusal = world.refusal("jobs.run", json!({"name": "p", "steps": steps}));
        assert!(refusal.starts_with("INVALID_INPUT") && refusal.contains(expected), "{refusal}");
    }
    assert!(world.jobs().is_empty());
}
