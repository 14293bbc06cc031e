//! What clients show of an app.

use serde_json::json;

use super::world::{World, lines, shop};

fn condition(world: &World) -> String {
    lines(&json!([world.app()["condition"]]), &["/state", "/message"]).remove(0)
}

fn power(world: &World, verb: &str, services: &[&str]) {
    for service in services {
        world.run(&format!("workloads.{verb}"), json!({"workload": format!("shop-{service}")}));
    }
    world.pass(60);
}

#[test]
fn a_stopped_app_is_not_running() {
    let world = World::with_shop();
    assert_eq!(condition(&world), "running");

    power(&world, "stop", &["web"]);
    assert_eq!(condition(&world), "partlyStopped stopped: web");
    power(&world, "stop", &["worker", "db"]);
    assert_eq!(condition(&world), "stopped");
    assert_eq!(world.call("apps.list", json!({}))[0]["condition"]["state"], "stopped");
    // `state` has no value for a stopped app.
    assert_eq!(world.state(), "running");

    power(&world, "start", &["web", "worker", "db"]);
    assert_eq!(condition(&world), "running");
}

#[test]
fn an_app_that_is_stopped_after_a_failed_deploy_says_both() {
    let world = World::with_shop();
    world.up(shop("v2", "false"));
    world.pass(30);
    assert!(condition(&world).starts_with("failed "), "{}", condition(&world));

    power(&world, "stop", &["web", "worker", "db"]);
    assert!(condition(&world).starts_with("stopped deploy 2: "), "{}", condition(&world));
}
