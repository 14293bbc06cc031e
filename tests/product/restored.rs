//! What a restored cluster does with the work that its backup had not finished.

use std::time::Duration;

use palisade_contract::node::Wanted;
use serde_json::json;

use crate::tenants::{World, admin};

fn restore(world: &World) {
    let now_ms = world.view().clock().wall_ms;
    palisade_modules::restored::prepare(world.view(), (0, now_ms), false, &mut |tx| {
        assert!(world.store.apply(tx.build().unwrap().into()).unwrap().is_applied());
        Ok(world.view())
    })
    .unwrap();
}

#[test]
fn an_unfinished_pipeline_is_cancelled_before_a_node_can_start_its_task_again() {
    let mut world = World::new();
    world.node("a", "");
    let steps = json!([{"name": "init", "task": {"command": ["init"]}}]);
    let job = world.done(&admin(), "jobs.run", &json!({"name": "p", "steps": steps}));
    world.settle();
    restore(&world);
    let job = world.done(&admin(), "jobs.get", &json!({"job": job["id"]}));
    assert_eq!(job["cancelledBy"], "the cluster restore");
    let node = world.cx.ports.nodes.get().unwrap().find(&world.view(), "a").unwrap().unwrap();
    let jobs = world.registry.modules().iter().find(|one| one.name() == "jobs").unwrap();
    let spec = jobs.node_spec(&world.cx, &world.view(), &node).unwrap();
    assert_eq!(Vec::from_iter(spec.instances.values().map(|one| one.wanted)), [Wanted::Offline]);
}

#[test]
fn a_schedule_continues_with_the_first_due_time_after_the_restore() {
    let world = World::new();
    let pipeline = json!({
        "name": "p", "schedule": {"cron": "* * * * *"}, "steps": [{"name": "bill", "task": {"command": ["bill"]}}],
    });
    world.done(&admin(), "schedules.apply", &pipeline);
    let read = || {
        world.settle();
        world.done(&admin(), "schedules.get", &json!({"name": "p"}))
    };
    world.pass(Duration::from_secs(70));
    restore(&world);
    assert_eq!(read()["lastJob"], json!(null));
    assert!(read()["message"].as_str().unwrap().contains("restored"));
    world.pass(Duration::from_secs(70));
    assert!(read()["lastJob"].is_string());
}
