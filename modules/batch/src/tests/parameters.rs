//! Schedules with variables, runs with other values, and a pipeline's deadline.

use palisade_jobs::Jobs;
use serde_json::{Value, json};

use super::world::World;
use crate::Pipeline;

fn schedule(template: &Value) -> Value {
    json!({"name": "p", "schedule": {"cron": "@daily"}, "steps": [], "template": template})
}

fn backfill() -> Value {
    schedule(&json!({
        "variables": {"program": "true", "day": "today", "retries": {"type": "number", "default": 1}},
        "steps": [{
            "name": "load",
            "retries": "${var.retries}",
            "task": {"command": ["${var.program}", "day=${var.day}"], "env": {"N": "${var.retries}"}},
        }],
    }))
}

fn run(variables: &Value) -> Value {
    json!({"name": "p", "variables": variables})
}

/// What the steps of a job share.
fn data(world: &World, job: &str) -> Value {
    let jobs = world.bench.context.service::<Jobs>().unwrap();
    jobs.plan(&world.bench.view(), job).unwrap().0
}

#[test]
fn a_run_gets_its_own_values_and_due_times_get_the_defaults() {
    let world = World::new(&["a"]);
    world.call("schedules.apply", backfill());

    let job = world.submit("schedules.run", run(&json!({"day": "a\"b: ${var.x}", "retries": "3"})));
    let step = &data(&world, &job)["steps"][0];
    assert_eq!(step["task"]["command"], json!(["true", "day=a\"b: ${var.x}"]));
    assert_eq!((&step["retries"], &step["task"]["env"]["N"]), (&json!(3), &json!("3")));

    world.bench.advance(2 * 3_600_000);
    world.settle();
    let shown = world.call("schedules.get", json!({"name": "p"}));
    assert_eq!([&shown["runs"][0]["manual"], &shown["runs"][1]["manual"]], [false, true]);
    let due = data(&world, shown["lastJob"].as_str().unwrap());
    assert_eq!(due["steps"][0]["task"]["command"][1], "day=today");
}

#[test]
fn a_rerun_keeps_the_values_and_the_deadline() {
    let world = World::new(&["a"]);
    let mut pipeline = backfill();
    pipeline["deadline"] = json!("1h");
    world.call("schedules.apply", pipeline);
    let values = json!({"program": "false", "day": "monday", "retries": "0"});
    let job = world.submit("schedules.run", run(&values));
    world.pass(2);
    assert_eq!(world.result(&job), "failed");

    let rerun = data(&world, &world.submit("jobs.rerun", json!({ "job": job })));
    assert_eq!(rerun["steps"][0]["task"]["command"], json!(["false", "day=monday"]));
    let pipeline = Pipeline::of_job("", &rerun, [].into()).unwrap();
    assert_eq!(
        pipeline.job(crate::pipeline::Layout::Sweeps, None).unwrap().deadline_ms,
        Some(3_600_000)
    );
}

#[test]
fn a_schedule_without_variables_runs_as_it_is_stored_and_keeps_its_overlap() {
    let world = World::new(&["a"]);
    let steps = json!([{"name": "s", "task": {"command": ["slow", "${var.day}"]}}]);
    let when = json!({"cron": "@daily", "overlap": "skip"});
    let pipeline = json!({"name": "p", "schedule": when, "steps": steps});
    world.call("schedules.apply", pipeline);
    world.bench.remove_field(crate::schedule::SCHEDULES.name(), "exemptions");

    assert!(world.refusal("schedules.run", run(&json!({"day": "x"}))).contains("has no variable"));
    let job = world.submit("schedules.run", json!({"name": "p", "reason": "backfill"}));
    assert_eq!(data(&world, &job)["steps"], steps);
    assert_eq!(world.job(&job)["reason"], "backfill");
    assert!(world.refusal("schedules.run", json!({"name": "p"})).contains("overlap: skip"));
    assert!(world.refusal("schedules.run", json!({"name": "q"})).starts_with("NOT_FOUND"));
}

#[test]
fn values_are_checked_and_admitted_and_cannot_change_what_all_runs_share() {
    let world = World::new(&["a"]);
    let number = json!({"type": "number", "default": 1});
    world.call(
        "schedules.apply",
        schedule(&json!({
            "variables": {
                "name": "p", "tenant": "", "cron": "@daily", "approvals": number, "retries": number,
                "resource": "cpumem", "field": "pool",
            },
            "name": "${var.name}",
            "tenant": "${var.tenant}",
            "schedule": {"cron": "${var.cron}"},
            "steps": [
                {"name": "gate", "approvals": "${var.approvals}"},
                {
                    "name": "s", "retries": "${var.retries}", "task": {"command": ["true"]},
                    "resources": {"${var.resource}": {"cpu-request": 1}}, "${var.field}": "default",
                },
            ],
        })),
    );

    for (name, value, expected) in [
        ("name", "q", "change `name`"),
        ("tenant", "acme", "change `tenant`"),
        ("cron", "@hourly", "change `schedule`"),
        ("approvals", "2", "change `approvals`"),
        ("retries", "many", "is not a number"),
        ("retries", "101", "/steps/1/retries"),
        ("resource", "unheard-of", "/steps/1/resources"),
        ("field", "app", "/steps/1/app"),
        ("typo", "x", "has no variable \"typo\""),
    ] {
        let refusal = world.refusal("schedules.run", run(&json!({ name: value })));
        assert!(refusal.contains(expected), "{name}: {refusal}");
    }
    assert!(world.jobs().is_empty());
}

#[test]
fn a_value_that_changes_a_task_takes_its_exemptions_away() {
    let world = World::new(&["a"]);
    let steps = json!([{"name": "load", "task": {"command": ["true"]}}]);
    let earlier = json!({"name": "p", "schedule": {"cron": "@daily"}, "steps": steps});
    world.call("schedules.apply", earlier);
    world.bench.remove_field(crate::schedule::SCHEDULES.name(), "exemptions");
    world.call("schedules.apply", backfill());

    for (day, expected) in [("today", Value::Null), ("monday", json!([]))] {
        let job = world.submit("schedules.run", run(&json!({ "day": day })));
        assert_eq!(data(&world, &job)["steps"][0]["exemptions"], expected, "EXEMPT-1: {day}");
    }
}

#[test]
fn what_is_shown_can_be_applied_again_but_must_agree_with_its_template() {
    let world = World::new(&["a"]);
    let mut shown = world.call("schedules.apply", backfill())["spec"].take();
    assert_eq!(world.call("schedules.apply", shown.clone())["spec"], shown);

    shown["steps"][0]["retries"] = json!(7);
    assert!(world.refusal("schedules.apply", shown).contains("/steps: differs from `template`"));
}

#[test]
fn bad_templates_are_refused() {
    let world = World::new(&["a"]);
    for (field, value, expected) in [
        ("name", json!("q"), "/name: differs"),
        ("tenant", json!("acme"), "/tenant: is required"),
        ("variables", json!({"day": null}), "no value for the variable day"),
        ("variables", json!({}), "is not declared"),
        ("steps", json!([]), "/steps"),
        ("template", json!({}), "cannot contain a template"),
    ] {
        let mut pipeline = backfill();
        pipeline["template"][field] = value;
        let refusal = world.refusal("schedules.apply", pipeline);
        assert!(refusal.contains(expected), "{field}: {refusal}");
    }

    let mut unscheduled = backfill();
    unscheduled["schedule"].take();
    assert!(world.refusal("jobs.run", unscheduled).contains("is required with `template`"));
}

fn with_deadline(deadline: &str) -> Value {
    let steps = json!([{"name": "s", "task": {"command": ["true"]}}]);
    json!({"name": "p", "deadline": deadline, "steps": steps})
}

#[test]
fn a_deadline_is_a_duration_above_zero() {
    let world = World::new(&["a"]);
    for deadline in ["0s", "soon"] {
        assert!(world.refusal("jobs.run", with_deadline(deadline)).contains("/deadline: "));
    }
}
