//! `QUO-7`: an app's job does what its approvers saw.

use palisade_testing::admin;
use serde_json::{Value, json};

use super::world::{World, lines, shop, spec};

fn careful(world: World) -> World {
    world.call("approvalPolicies.set", json!({"tenant": "_", "mode": "on"}));
    world
}

fn held(world: &World) -> Value {
    let id = world.call("approvals.list", json!({"state": "held"}))[0]["id"].clone();
    world.call("approvals.get", json!({ "approval": id }))
}

/// Approves the pending request, and returns why it failed, if it did. No time passes.
fn approve(world: &World) -> String {
    let held = held(world);
    let input = json!({"approval": held["id"], "digest": held["digest"]});
    let ended =
        world.bench.request("approvals.approve", input).by(&admin("user/bob")).send().unwrap();
    ended["ended"]["why"].as_str().unwrap().to_owned()
}

#[test]
fn a_removal_deletes_no_volume_that_was_not_listed() {
    let world = careful(World::with_shop());
    let down = || world.run("apps.down", json!({"app": "shop", "volumes": true}));
    let scale =
        |count: u32| world.run("workloads.scale", json!({"workload": "shop-db", "count": count}));
    down();
    assert!(
        lines(&held(&world)["plan"], &["/subject"]).contains(&"volume/shop-db-1.data".to_owned())
    );
    scale(2);
    assert!(approve(&world).ends_with("stale: it would now also remove volume/shop-db-2.data"));
    world.pass(2);
    assert_eq!(world.names("workloads.list").len(), 3);
    let run = json!({"app": "shop", "service": "web", "command": ["true"]});
    let job = world.call("apps.run", run)["id"].clone();
    world.run("jobs.cancel", json!({ "job": job }));

    down();
    assert_eq!(approve(&world), "");
    scale(3);
    world.pass(5);
    let mut left = lines(&world.call("volumes.list", json!({})), &["/name", "/state"]);
    left.retain(|one| !one.ends_with("deleting"));
    assert_eq!(left, ["shop-db-3.data detached"]);
}

#[test]
fn a_deploy_is_stale_after_a_stop_but_not_after_a_crash_or_a_scale() {
    let world = careful(World::with_shop());
    world.up(shop("v2", "true"));
    world.crash("shop-db-1");
    world.run("workloads.scale", json!({"workload": "shop-web", "count": 2}));
    assert_eq!(approve(&world), "");
    world.pass(20);
    world.up(shop("v3", "true"));
    world.run("workloads.stop", json!({"workload": "shop-db"}));
    assert!(approve(&world).ends_with("stale: it would now also update workload/shop-db"));
}

#[test]
fn approvers_see_the_image_that_a_pull_found_and_the_values_of_a_command() {
    let web = spec("web", "v1", &json!({"task": {"image": "web:latest"}}));
    let world = World::new();
    world.up(json!({"app": "shop", "workloads": [web]}));
    let world = careful(world);
    world.tag.set(2);
    world.up(json!({"app": "shop", "workloads": [web], "pull": true}));
    assert_eq!(lines(&held(&world)["plan"][0]["fields"], &["/path"]), ["/app/digest"]);
    assert_eq!(held(&world)["plan"][0]["note"], "image web:latest");
    world.tag.set(3);
    world.effects();
    assert_eq!(approve(&world), "");
    world.pass(5);
    let effects = world.effects();
    assert!(
        effects.iter().any(|one| one.starts_with("start") && one.ends_with("@2")),
        "{effects:?}"
    );

    world.run("apps.run", json!({"app": "shop", "service": "web", "env": {"TABLE": "orders"}}));
    let field = json!({"path": "/task/env/TABLE", "after": "\"orders\""});
    assert!(held(&world)["plan"][0]["fields"].as_array().unwrap().contains(&field));
}
