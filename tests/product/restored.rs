//! What a restored cluster does with the work that its backup had not finished.

use std::time::Duration;

use palisade_contract::{node::Wanted, restored::Trust};
use serde_json::json;

use crate::tenants::{World, admin};

pub(super) fn restore(world: &World) {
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

/// `RES-3`
#[test]
fn access_that_has_ended_since_the_backup_does_not_return() {
    // The same calls give both worlds the same ids.
    let [(world, callers), (later, _)] = [(); 2].map(|()| {
        let mut world = World::new();
        let callers = ["stays", "revoked", "disabled", "unbound"].map(|name| {
            world.done(&admin(), "principals.create", &json!({"name": name}));
            world.done(
                &admin(),
                "roleBindings.create",
                &json!({"principal": name, "role": "viewer"}),
            );
            world.principals_token(name).0
        });
        (world, callers)
    });
    later.done(&admin(), "apiTokens.revoke", &json!({"token": "revoked"}));
    later.done(&admin(), "principals.update", &json!({"principal": "disabled", "disabled": true}));
    later.done(&admin(), "roleBindings.remove", &json!({"binding": "unbound.viewer"}));
    for (trust, wanted) in [
        (Trust::Backup, [true; 4]),
        (Trust::Newer(&later.view()), [true, false, false, false]),
        (Trust::Nothing, [false; 4]),
    ] {
        palisade_modules::restored::revoke((&world.view(), world.view()), trust, 0, &mut |tx| {
            assert!(world.store.apply(tx.build().unwrap().into()).unwrap().is_applied());
            Ok(world.view())
        })
        .unwrap();
        let may = callers
            .each_ref()
            .map(|one| world.call(one, "workloads.list", &json!({}), false).is_ok());
        assert_eq!(may, wanted);
    }
}
