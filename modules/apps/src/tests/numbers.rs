//! The number that people see is the deploy's, and what a failed deploy leaves behind.

use palisade_workloads::known::{self, Selector};
use serde_json::json;

use super::world::{World, lines, shop, spec};

#[test]
fn instances_have_the_deploy_and_the_commit_that_last_changed_them() {
    let world = World::with_shop();
    for count in [2, 1] {
        world.run("workloads.scale", json!({"workload": "shop-web", "count": count}));
    }
    let mut second = shop("v2", "true");
    second["commit"] = json!({"id": "ab".repeat(20)});
    world.up(second);
    world.up(shop("false", "true"));
    world.pass(90);

    let app = world.app();
    let mut shown = Vec::new();
    for instance in app["instances"].as_array().unwrap() {
        shown.push(json!([instance["workload"], instance["deploy"], instance["commit"]]));
    }
    assert_eq!(
        json!(shown),
        json!([["shop-web", 2, "abababa"], ["shop-db", 1, null], ["shop-worker", 2, "abababa"]])
    );
    assert!(!world.state().contains("version"), "{}", world.state());

    let refusal = world.refusal("workloads.rollback", json!({"workload": "shop-web", "to": 5}));
    assert!(refusal.contains("to deploy 3, which did not complete"), "{refusal}");
}

#[test]
fn the_logs_of_removed_instances_have_their_deploys() {
    let world = World::with_shop();
    for count in [2, 1] {
        world.run("workloads.scale", json!({"workload": "shop-web", "count": count}));
    }
    world.up(shop("v2", "true"));
    world.pass(90);

    let found = known::find(&world.bench.view(), Selector::Workload("shop-web"), None).unwrap();
    let (oldest, newest) = (&found[0], found.last().unwrap());
    assert_eq!([oldest, newest].map(|one| one.deploy_of(one.version)), [Some(1), Some(2)]);
    assert!(oldest.removed_at_ms.is_some() && newest.version > 2, "{found:?}");
}

#[test]
fn the_log_of_an_instance_that_was_updated_in_place_has_each_deploy() {
    let world = World::new();
    let volume = json!({"task": {"mounts": [{"volume": "data", "path": "data"}]}});
    let mut times = Vec::new();
    for release in ["v1", "v2", "v3"] {
        world.up(json!({"app": "shop", "workloads": [spec("db", release, &volume)]}));
        world.pass(10);
        times.push(world.bench.view().clock().wall_ms);
        world.pass(1);
    }

    let found = known::find(&world.bench.view(), Selector::Workload("shop-db"), None).unwrap();
    let [db] = found.as_slice() else { panic!("it was replaced: {found:?}") };
    let deploys = Vec::from_iter(times.into_iter().map(|at_ms| db.deploy_of(db.version_at(at_ms))));
    assert_eq!(deploys, [Some(1), Some(2), Some(3)]);
}

#[test]
fn a_new_service_of_a_failed_deploy_does_not_start_later() {
    let world = World::with_shop();
    let waiting =
        json!({"placement": {"labels": {"zone": "later"}}, "update": {"healthDeadline": "5s"}});
    let mut document = shop("v1", "true");
    document["workloads"].as_array_mut().unwrap().push(spec("mailer", "v1", &waiting));
    world.up(document);
    world.pass(30);

    assert!(world.state().starts_with("failed"), "{}", world.state());
    assert_eq!(world.names("workloads.list"), ["shop-db", "shop-web", "shop-worker"]);
}

#[test]
fn a_limit_alone_does_not_block_an_update() {
    let world = World::new();
    for (release, limit) in [("v1", "3GiB"), ("v2", "3GiB"), ("v3", "2500MiB")] {
        let web = json!({
            "task": {"image": "web", "container": {"keepImageVolumes": true}},
            "resources": {"cpumem": {"memory-limit": limit}},
            "placement": {"includes": ["a"]},
        });
        world.up(json!({"app": "shop", "workloads": [spec("web", release, &web)]}));
        world.pass(10);
        assert_eq!(world.state(), "running", "{release}");
    }
    assert_eq!(lines(&world.app()["instances"], &["/status/phase"]), ["healthy"]);
}

#[test]
fn a_step_that_runs_for_long_is_reported() {
    let world = World::with_shop();
    world.up(shop("v2", "slow"));
    let findings = || crate::stalled::findings(&world.bench.context, &world.bench.view()).unwrap();
    assert!(findings().is_empty());

    for _ in 0..200 {
        world.bench.advance(5000);
    }
    assert!(findings()[0].message.contains("its step migrate still runs"));
}
