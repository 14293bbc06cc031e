//! Cleanup steps, and reruns of pipelines that did not succeed.

use palisade_contract::{Module, node::NodePhase, node_spec, removal::Removable};
use palisade_state::Tx;
use serde_json::{Value, json};

use super::world::{Kills, World};

fn step(name: &str, program: &str, mut more: Value) -> Value {
    (more["name"], more["task"]) = (name.into(), json!({"command": [program]}));
    more
}

fn cleanup(name: &str, program: &str) -> Value {
    step(name, program, json!({"cleanup": true}))
}

fn run(world: &World, steps: &[Value]) -> String {
    let id = world.submit("jobs.run", json!({"name": "p", "slots": {"db": 1}, "steps": steps}));
    world.settle();
    id
}

fn cancel(world: &World, job: &str, skips_cleanup: bool) {
    world.call("jobs.cancel", json!({"job": job, "skipCleanup": skips_cleanup}));
    world.settle();
}

fn rerun(world: &World, job: &str) -> String {
    let id = world.submit("jobs.rerun", json!({ "job": job }));
    world.settle();
    id
}

#[test]
fn cleanup_runs_after_a_cancel_once_every_task_has_stopped() {
    for kills in [Kills::Never, Kills::BeforeCommit, Kills::AfterCommit] {
        let world = World::new(&["a"]);
        let steps = [
            cleanup("tidy", "true"),
            step("work", "slow", json!({"count": 2})),
            step("report", "true", json!({"afterAny": ["work"]})),
            step("undo", "true", json!({"cleanup": true, "after": ["report"]})),
        ];
        let id = run(&world, &steps);
        world.take_effects();
        world.kills.set(kills);
        cancel(&world, &id, false);
        let effects = world.take_effects();
        assert_eq!(effects.len(), 3, "{effects:?}");
        assert_eq!(effects[2], "start p.tidy true");
        assert_eq!(world.result(&id), "cancelled");
        assert_eq!(world.steps(&id)[3..], ["report cancelled", "tidy done", "undo cancelled"]);
        world.assert_idle(0);
    }
}

#[test]
fn a_cancelled_job_needs_what_its_cleanup_needs_until_that_is_skipped() {
    let world = World::new(&["a"]);
    let id = run(&world, &[step("work", "slow", json!({})), cleanup("tidy", "slow")]);
    let users = || {
        let (cx, mut tx) = (&world.bench.context, Tx::new(world.bench.view()));
        crate::BatchModule.dependents(cx, &mut tx, Removable::Pool("default")).unwrap().len()
    };
    for _ in 0..2 {
        cancel(&world, &id, false);
        assert_eq!(world.steps(&id), ["work cancelled", "tidy running"]);
    }
    assert_eq!(users(), 1, "SAFE-7");
    cancel(&world, &id, true);
    assert_eq!(world.steps(&id), ["work cancelled", "tidy cancelled"]);
    assert_eq!(users(), 0);
    world.assert_idle(0);
}

#[test]
fn a_job_that_never_started_is_not_cleaned_up() {
    let world = World::new(&["a"]);
    let steps = [step("work", "slow", json!({"slot": "db"})), cleanup("tidy", "true")];
    let [_, queued] = [(); 2].map(|()| run(&world, &steps));
    cancel(&world, &queued, false);
    assert_eq!(world.steps(&queued), ["work cancelled", "tidy cancelled"]);
}

#[test]
fn bad_cleanup_steps_are_refused() {
    let world = World::new(&["a"]);
    let cases = [
        (
            vec![cleanup("tidy", "true"), step("a", "true", json!({"after": ["tidy"]}))],
            "/steps/1/after: \"tidy\" is a cleanup step",
        ),
        (vec![step("a", "true", json!({"cleanup": true, "count": 2}))], "/steps/0/count: does not"),
        (vec![json!({"name": "a", "approvals": 1, "cleanup": true})], "/steps/0/cleanup: applies"),
        ((0..17).map(|at| cleanup(&format!("c{at}"), "true")).collect(), "the limit is 16"),
    ];
    for (steps, expected) in cases {
        let refusal = world.refusal("jobs.run", json!({"name": "p", "steps": steps}));
        assert!(refusal.contains(expected), "{refusal}");
    }
}

#[test]
fn a_rerun_repeats_only_what_did_not_succeed_and_the_cleanup() {
    let world = World::new(&["a"]);
    let steps = [
        step("zero", "true", json!({})),
        step("one", "true", json!({"slot": "db", "count": 2})),
        step("two", "false", json!({"after": ["one"]})),
        step("three", "true", json!({"after": ["two"]})),
        cleanup("tidy", "true"),
    ];
    let first = run(&world, &steps);
    let second = rerun(&world, &first);
    world.take_effects();
    let third = rerun(&world, &second);
    assert_eq!(world.take_effects(), ["start p.two false", "start p.tidy true"]);
    let shown = world.lines("jobs.steps", json!({"job": third}), &["/output/exitCode", "/message"]);
    assert_eq!(
        shown[..2],
        [format!("0 succeeded in job {first}"), format!(" succeeded in job {first}")]
    );
    assert_eq!(world.result(&third), "failed");
    world.assert_idle(0);
}

#[test]
fn a_rerun_of_a_scheduled_job_keeps_its_id_and_due_time_and_respects_overlap() {
    let world = World::new(&["a", "b"]);
    let steps = [step("s", "slow", json!({}))];
    let schedule = json!({"cron": "*/2 * * * * *", "overlap": "skip"});
    world.call("schedules.apply", json!({"name": "p", "schedule": schedule, "steps": steps}));
    world.pass(2);
    let paused = world.call("schedules.pause", json!({"name": "p"}));
    let first = paused["lastJob"].as_str().unwrap();
    world.disconnect("a", NodePhase::Lost);
    world.pass(612);
    assert_eq!(world.result(first), "failed");
    let second = rerun(&world, first);
    let (view, nodes) = (world.bench.view(), world.bench.context.ports.nodes.get().unwrap());
    let node = nodes.find(&view, "b").unwrap().unwrap().id;
    let spec = node_spec::read(&view, node.as_str()).unwrap().unwrap().spec;
    let env = &spec.instances.values().next().unwrap().env;
    let names = ["PALISADE_JOB", "PALISADE_RERUN", "PALISADE_SCHEDULED_AT"];
    assert_eq!(names.map(|name| env[name].as_str()), [first, &second, "2023-11-14T22:13:22.000Z"]);
    cancel(&world, &second, false);
    world.submit("schedules.run", json!({"name": "p"}));
    assert!(world.refusal("jobs.rerun", json!({"job": second})).contains("overlap: skip"));
}

#[test]
fn a_rerun_of_an_earlier_job_does_not_repeat_what_a_later_one_has_completed() {
    let world = World::new(&["a"]);
    let steps = [step("one", "true", json!({})), step("two", "false", json!({"after": ["one"]}))];
    let first = world.submit("jobs.run", json!({"name": "p", "steps": steps}));
    cancel(&world, &first, false);
    world.take_effects();
    let second = rerun(&world, &first);
    assert_eq!(world.take_effects(), ["start p.one true", "start p.two false"]);
    assert_eq!(world.call("jobs.get", json!({"job": first}))["rerun"], second);

    let third = world.submit("jobs.rerun", json!({"job": first}));
    let refusal = world.refusal("jobs.rerun", json!({"job": first}));
    assert!(refusal.contains(&format!("by job {third}, which has not ended")), "{refusal}");
    world.settle();
    assert_eq!(world.take_effects(), ["start p.two false"]);
}

#[test]
fn only_a_pipeline_that_ended_without_success_is_rerun() {
    let world = World::with_web(&json!({}));
    let [done, running] = ["true", "slow"].map(|one| run(&world, &[step("s", one, json!({}))]));
    // It fails at once, because these agents cannot attach a client.
    let attached = run(&world, &[step("s", "slow", json!({"attach": {}}))]);
    let restart = world.submit("instances.restart", json!({"workload": "web"}));
    for (input, expected) in [
        (json!({ "job": done }), "succeeded, so it cannot be rerun"),
        (json!({ "job": running }), "has not ended"),
        (json!({ "job": attached }), "needs a client"),
        (json!({ "job": restart }), "is not a pipeline"),
        (json!({ "job": done, "tenant": "acme" }), "NOT_FOUND"),
    ] {
        let refusal = world.refusal("jobs.rerun", input);
        assert!(refusal.contains(expected), "{refusal}");
    }
}
