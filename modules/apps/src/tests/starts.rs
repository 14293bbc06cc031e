//! `up` of an app whose services are down.

use serde_json::json;

use super::world::{World, changes, shop, spec};

#[test]
fn up_starts_only_what_has_crashed_without_a_new_version_or_a_step() {
    for mode in ["never", "always"] {
        let (world, mut document) = (World::new(), shop("v1", "true"));
        document["workloads"][0] =
            spec("web", "v1", &json!({"count": 2, "restart": {"mode": mode}}));
        world.up(document.clone());
        world.crash("shop-web-1");
        world.effects();
        let response = world.up(document.clone());
        assert_eq!(changes(&response)[..2], ["started shop-web", "unchanged shop-db"]);
        let effects = world.effects();
        assert!(effects.len() == 1 && effects[0].starts_with("start shop-web-"), "{effects:?}");
        assert_eq!((world.state().as_str(), &world.app()["version"]), ("running", &json!(1)));
        assert_eq!(world.up(document)["change"], "unchanged");
    }
}

#[test]
fn up_starts_stopped_instances_whether_it_updates_them_or_not() {
    let world = World::with_shop();
    for release in ["v1", "v2"] {
        world.run("instances.stop", json!({"workload": "shop-web"}));
        world.run("workloads.stop", json!({"workload": "shop-db"}));
        world.up(shop(release, "true"));
        assert_eq!((world.state().as_str(), &world.app()["healthy"]), ("running", &json!(3)));
    }
}

#[test]
fn a_service_that_has_exited_runs_once_in_each_up() {
    let world = World::new();
    let seed = spec("seed", "true", &json!({"restart": {"mode": "never"}}));
    for _ in 0..2 {
        world.up(json!({"app": "shop", "workloads": [seed]}));
        assert_eq!((world.state().as_str(), world.effects().len()), ("running", 1));
    }
}

#[test]
fn a_service_that_starts_later_is_not_reported_as_missing() {
    let world = World::new();
    let db = spec("db", "sick", &json!({"requires": ["web", "outside"]}));
    let workloads = [db, spec("web", "v1", &json!({}))];
    world.up(json!({"app": "shop", "workloads": workloads, "after": {"web": {"db": "healthy"}}}));

    let record = world.call("workloads.get", json!({"workload": "shop-db"}));
    let unresolved = record["status"]["unresolved"].to_string();
    assert!(unresolved.contains("nothing provides outside"), "{unresolved}");
    assert!(!unresolved.contains("shop-web"), "{unresolved}");
}

#[test]
fn a_fix_takes_over_from_an_up_that_only_starts() {
    let world = World::with_shop();
    world.crash("shop-web-1");
    assert_eq!(world.call("apps.up", shop("v1", "true"))["change"], "started");
    world.up(shop("v2", "true"));
    assert_eq!(world.state(), "running");
}

#[test]
fn a_database_whose_update_needs_a_new_instance_and_fails_comes_back() {
    let (world, mut bad) = (World::with_shop(), shop("v1", "true"));
    bad["workloads"][1]["task"]["command"] = json!(["false"]);
    bad["workloads"][1]["resources"] = json!({"cpumem": {"cpu-request": "200m"}});
    world.up(bad);
    world.pass(4);
    assert_eq!(world.effects(), ["stop shop-db-1", "start shop-db-1 false", "start shop-db-1 db"]);
    let state = world.state();
    assert!(state.starts_with("failed") && !state.contains("going back"), "{state}");
}

#[test]
fn a_stop_of_a_service_that_is_starting_ends_the_deploy() {
    let world = World::new();
    let workloads = [spec("db", "sick", &json!({})), spec("web", "v1", &json!({}))];
    world.up(json!({"app": "shop", "workloads": workloads, "after": {"web": {"db": "healthy"}}}));
    world.effects();

    world.run("workloads.stop", json!({"workload": "shop-db"}));
    world.pass(4);

    let effects = world.effects();
    assert!(!effects.iter().any(|effect| effect.starts_with("start")), "{effects:?}");
    assert!(world.state().contains("shop-db was stopped during the deploy"), "{}", world.state());
}
