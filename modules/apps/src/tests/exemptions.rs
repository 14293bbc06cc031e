//! `EXEMPT-1`: what the members of an app keep from 0.7.0.

use serde_json::{Value, json};

use super::world::{World, shop};

/// With a schedule, and with a claim that must count for nothing.
fn document(release: &str) -> Value {
    let mut document = shop(release, "true");
    let step = json!({"name": "dump", "task": {"command": ["true"]}, "exemptions": ["root"]});
    document["schedules"] =
        json!([{"name": "dump", "schedule": {"cron": "@daily"}, "steps": [step]}]);
    document["workloads"][0]["exemptions"] = json!(["root"]);
    document
}

/// Release 0.7.0 has deployed the app.
fn upgraded() -> World {
    let world = World::new();
    world.call("apps.up", document("v1"));
    world.bench.remove_field(crate::records::DEPLOYS.name(), "exempt");
    world.pass(2);
    world
}

/// Whether the web service, the schedule and the step are exempt from the default user.
fn keep_root(world: &World) -> [bool; 3] {
    let mut tx = palisade_state::Tx::new(world.bench.view());
    let row = crate::records::AppRow::read_or_new(&mut tx, "", "shop").unwrap();
    ["web", "dump", "migrate"].map(|service| {
        let member = row.members.iter().find(|member| member.service == service).unwrap();
        let spec = crate::exemptions::deployed(&world.bench.context, &mut tx, &row, member);
        spec.unwrap().unwrap().is_exempt(palisade_workloads::spec::Exemption::Root)
    })
}

#[test]
fn a_new_app_gets_no_exemption() {
    let world = World::new();
    world.up(document("v1"));
    assert_eq!(keep_root(&world), [false; 3]);
    assert_eq!(world.up(document("v1"))["change"], "unchanged");
}

#[test]
fn an_earlier_app_keeps_root_until_its_users_change_and_after_a_rollback() {
    let world = upgraded();
    assert_eq!(world.up(document("v1"))["change"], "unchanged");
    world.up(document("v2"));
    assert_eq!(keep_root(&world), [true; 3]);

    let mut named = document("v2");
    for task in ["/workloads/0/task", "/schedules/0/steps/0/task", "/steps/0/spec/task"] {
        named.pointer_mut(task).unwrap()["user"] = json!("web");
    }
    world.up(named);
    assert_eq!(keep_root(&world), [false; 3]);

    world.run("apps.rollback", json!({"app": "shop", "version": 1}));
    assert_eq!(keep_root(&world), [true; 3]);
}

#[test]
fn a_snapshot_records_what_each_member_keeps() {
    let world = upgraded();
    let mut named = document("v1");
    named["workloads"][0]["task"]["user"] = json!("web");
    world.up(named);

    let mut tx = palisade_state::Tx::new(world.bench.view());
    let row = crate::records::AppRow::read_or_new(&mut tx, "", "shop").unwrap();
    let snapshot = crate::snapshots::Snapshot::of_app(&world.bench.context, &mut tx, &row, None);
    let exempt = snapshot.unwrap().exempt;
    assert_eq!(json!(exempt.of("web")), json!(["noLimits", "nodePorts"]));
    assert_eq!(exempt.of("db"), None);
    assert_eq!(json!(exempt.of("other")), json!([]));
}
