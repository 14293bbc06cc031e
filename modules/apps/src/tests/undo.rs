//! `APP-4`, `APP-5` and `APP-10`: deploys that are cancelled or fail.

use serde_json::{Value, json};

use super::world::{World, lines, shop, spec};

/// The program in each workload's spec.
fn programs(world: &World) -> Vec<String> {
    let all = world.call("workloads.list", json!({}));
    let mut programs = lines(&all, &["/name", "/spec/task/command/0"]);
    programs.sort();
    programs
}

const FIRST: [&str; 3] = ["shop-db db", "shop-web v1", "shop-worker v1"];

/// A second release with this program for `web`, which starts once `worker` and the new `cache` are healthy.
fn release(web: &str) -> Value {
    let mut document = shop("v2", "true");
    document["workloads"][0] = spec("web", web, &json!({}));
    document["workloads"].as_array_mut().unwrap().push(spec("cache", "v2", &json!({})));
    document["after"]["web"] = json!({"worker": "healthy", "cache": "healthy"});
    document
}

fn up_atomic(world: &World, mut document: Value) {
    document["atomic"] = true.into();
    world.up(document);
    world.pass(12);
}

fn cancel(world: &World) {
    world.call("jobs.cancel", json!({"job": world.app()["deploy"]["job"]}));
    world.pass(8);
}

#[track_caller]
fn assert_says(world: &World, text: &str) {
    let state = world.state();
    assert!(state.starts_with("failed") && state.contains(text), "{state}");
}

#[test]
fn a_cancel_takes_every_service_back_also_under_new_leaders() {
    for kills_leaders in [false, true] {
        let world = World::with_shop();
        world.up(release("sick"));
        world.kills_leaders.set(kills_leaders);
        cancel(&world);

        assert_eq!(programs(&world), FIRST);
        assert_says(&world, "web, worker: taken back, on deploy 1");
        assert_eq!(lines(&world.app()["history"], &["/state"]), ["cancelled", "done"]);
        assert_eq!(world.app()["restored"], json!({"version": 1, "state": "running"}));
        assert!(!world.effects().contains(&"stop shop-web-1".to_owned()));

        world.up(release("v2"));
        assert_eq!(world.state(), "running");
    }
}

#[test]
fn a_cancel_keeps_a_scale_and_can_skip_the_way_back() {
    let world = World::with_shop();
    world.up(release("sick"));
    world.run("workloads.scale", json!({"workload": "shop-worker", "count": 2}));
    cancel(&world);
    assert_eq!(programs(&world), FIRST);
    assert_eq!(world.call("workloads.get", json!({"workload": "shop-worker"}))["count"], 2);

    let job = world.up(release("sick"))["job"].take();
    world.run("jobs.cancel", json!({"job": job, "skipCleanup": true}));
    assert!(programs(&world).contains(&"shop-worker v2".to_owned()));
}

#[test]
fn a_newer_deploy_or_a_removal_follows_a_cancel_at_once() {
    let world = World::with_shop();
    let job = world.up(release("sick"))["job"].take();
    world.call("jobs.cancel", json!({ "job": job }));
    world.up(shop("v3", "true"));
    world.pass(4);
    assert_eq!(programs(&world), ["shop-db db", "shop-web v3", "shop-worker v3"]);

    world.up(release("sick"));
    world.run("apps.down", json!({"app": "shop"}));
    world.pass(4);
    assert!(programs(&world).is_empty());
}

#[test]
fn a_failed_deploy_says_what_runs_and_its_advice_works() {
    let world = World::with_shop();
    world.up(release("false"));
    world.pass(6);
    assert_says(
        &world,
        "db: on deploy 1; worker, cache: on deploy 2; web: taken back, on deploy 1",
    );
    assert_says(&world, "; `palisade app rollback shop` returns the whole app to deploy 1");

    // The broken spec of version 2 is no place to go back to.
    world.up(release("sick"));
    cancel(&world);
    assert_says(&world, "worker, cache: on deploy 2; web: taken back, on deploy 1");

    assert!(world.app()["restored"].is_null());
    world.run("apps.rollback", json!({"app": "shop"}));
    assert_eq!(programs(&world), FIRST);
}

#[test]
fn an_atomic_deploy_does_not_wait_for_the_others_once_a_service_has_failed() {
    let (world, mut document) = (World::with_shop(), shop("sick", "true"));
    document["workloads"][0] = spec("web", "false", &json!({}));
    up_atomic(&world, document);
    assert_eq!(programs(&world), FIRST);
    assert_says(&world, "web, worker: taken back, on deploy 1");
    assert!(!world.state().contains("app rollback"));
}

#[test]
fn a_service_that_has_run_on_its_volume_is_not_downgraded() {
    let (world, mut document) = (World::with_shop(), release("false"));
    document["workloads"][1]["task"]["command"] = json!(["db2"]);
    up_atomic(&world, document);
    assert_eq!(programs(&world), ["shop-db db2", "shop-web v1", "shop-worker v1"]);
    assert!(!world.effects().contains(&"start shop-db-1 db".to_owned()));
    assert_says(&world, "db: on deploy 2, not taken back because the new version may already");
    assert_says(&world, "if the older version of db can read the newer data");
}

#[test]
fn the_deploy_after_a_cancelled_one_starts_no_older_version_on_the_way() {
    let world = World::new();
    let data = json!({"task": {"mounts": [{"volume": "data", "path": "data"}]}});
    let up = |program| world.up(json!({"app": "shop", "workloads": [spec("db", program, &data)]}));
    up("v1");
    up("sick");
    cancel(&world);
    world.effects();

    up("v3");
    world.pass(8);
    let mut starts = world.effects();
    starts.retain(|effect| effect.starts_with("start "));
    assert_eq!(starts, ["start shop-db-1 v3"]);
    assert_eq!(world.state(), "running");
}

#[test]
fn a_first_deploy_that_is_taken_back_leaves_only_its_volumes() {
    let world = World::new();
    up_atomic(&world, shop("v1", "false"));
    assert!(programs(&world).is_empty());
    assert_eq!(lines(&world.app()["volumes"], &["/name"]), ["shop-db-1.data"]);
    up_atomic(&world, shop("v1", "true"));
    assert_eq!(world.state(), "running");
}

#[test]
fn a_displaced_service_returns_unless_its_successor_had_its_volume() {
    let volume = json!({"task": {"mounts": [{"volume": "data", "shared": true, "path": "data"}]}});
    let port = json!({"ports": [{"name": "pg", "port": 5432}], "placement": {"includes": ["a"]}});
    for (more, left) in [(port, "shop-old v1"), (volume, "shop-new sick")] {
        let world = World::new();
        world.up(json!({"app": "shop", "workloads": [spec("old", "v1", &more)]}));
        world.up(json!({"app": "shop", "workloads": [spec("new", "sick", &more)]}));
        cancel(&world);
        assert_eq!(programs(&world), [left]);
    }
}

#[test]
fn a_late_cancel_restores_schedules_and_pruned_services() {
    let world = World::new();
    let schedules = |name: &str| {
        let step = json!({"name": "dump", "task": {"command": ["true"]}});
        json!([{"name": name, "schedule": {"cron": "@daily"}, "steps": [step]}])
    };
    let (old, new) =
        (spec("old", "v1", &json!({"shutdownDelay": "5s"})), spec("new", "v2", &json!({})));
    world.up(json!({"app": "shop", "workloads": [old], "schedules": schedules("first")}));
    world.call(
        "apps.up",
        json!({"app": "shop", "workloads": [new], "schedules": schedules("second")}),
    );
    world.settle_until(|| world.names("schedules.list") == ["shop-second"]);

    cancel(&world);
    assert_eq!(programs(&world), ["shop-old v1"]);
    assert_eq!(world.names("schedules.list"), ["shop-first"]);
}

#[test]
fn a_route_that_has_moved_returns() {
    let world = World::new();
    let bare = json!({"ports": [{"name": "http"}]});
    let route = json!({"ports": [{"name": "http"}], "routes": [{"host": "shop.example.com"}]});
    let holders = || lines(&world.call("routes.list", json!({})), &["/workload"]);
    world.up(json!({"app": "shop", "workloads": [spec("web", "v1", &route)]}));
    let workloads =
        [spec("web", "v1", &bare), spec("front", "v2", &route), spec("api", "sick", &json!({}))];
    world.up(json!({"app": "shop", "workloads": workloads}));
    world.pass(3);
    assert_eq!(holders(), ["shop-front"]);

    cancel(&world);
    assert_eq!(holders(), ["shop-web"]);
    assert_eq!(programs(&world), ["shop-web v1"]);
}

#[test]
fn an_atomic_request_does_not_join_a_deploy_that_is_not_atomic() {
    let (world, mut document) = (World::with_shop(), release("sick"));
    world.up(document.clone());
    document["atomic"] = true.into();
    assert!(world.refusal("apps.up", document).starts_with("CONFLICT app shop is busy"));
}

#[test]
fn a_cancelled_deploy_of_one_workload_goes_back_too() {
    let in_place = json!({"update": {"strategy": "inPlace"}});
    let volume = json!({"task": {"mounts": [{"volume": "data", "path": "data"}]}});
    for (more, left, message) in [
        (json!({}), "web v1", "undo: web is taken back"),
        (in_place, "web v1", "undo: web is taken back"),
        (volume, "web sick", "undo: web is not taken back"),
    ] {
        let world = World::new();
        let mut first = spec("web", "v1", &more);
        first["workload"] = "web".into();
        world.run("workloads.apply", first);
        let input = json!({"workload": "web", "spec": spec("web", "sick", &more)});
        let job = json!({"job": world.run("workloads.deploy", input)["id"]});
        world.run("jobs.cancel", job.clone());
        world.pass(4);

        assert_eq!(programs(&world), [left]);
        let job = world.call("jobs.get", job);
        assert_eq!(job["state"], "cancelled");
        assert!(job["message"].as_str().unwrap().starts_with(message), "{job}");
    }
}

#[test]
fn a_service_that_has_reverted_by_itself_needs_no_rollback() {
    let world = World::new();
    let reverting = json!({"update": {"autoRevert": true, "healthDeadline": "2s"}});
    for program in ["v1", "sick"] {
        world.up(json!({"app": "shop", "workloads": [spec("web", program, &reverting)]}));
    }
    world.pass(8);
    assert_says(&world, "web: taken back, on deploy 1");
    assert!(!world.state().contains("app rollback"), "{}", world.state());
}

fn only_web(program: &str, more: &Value) -> Value {
    json!({"app": "shop", "workloads": [spec("web", program, more)]})
}

#[test]
fn all_instances_of_a_failed_update_go_back_unless_the_spec_forbids_it() {
    for (auto_revert, left) in [(Value::Null, "shop-web v1"), (json!(false), "shop-web v2")] {
        let world = World::new();
        let more = json!({"count": 3, "update": {"minHealthy": "3s", "autoRevert": auto_revert}});
        world.up(only_web("v1", &more));
        world.up(only_web("v2", &more));
        world.pass(3);

        let mut starts = world.effects();
        starts.retain(|effect| effect.ends_with(" v2"));
        assert_eq!(starts.len(), 2, "one instance is updated, and the next is on trial");
        world.crash(starts[1].split(' ').nth(1).unwrap());
        world.pass(20);

        assert_eq!(programs(&world), [left]);
        let status = world.call("workloads.get", json!({"workload": "shop-web"}))["status"].take();
        assert_eq!(status["upToDate"] == 3, auto_revert.is_null(), "{status}");
    }
}

#[test]
fn an_update_that_did_not_fit_does_not_start_after_its_deploy_has_failed() {
    let world = World::new();
    let large =
        json!({"resources": {"cpumem": {"cpu-request": 3}}, "update": {"healthDeadline": "3s"}});
    world.run("workloads.apply", spec("other", "other", &large));
    world.up(only_web("v1", &large));
    world.up(only_web("v2", &large));
    world.pass(8);
    world.effects();

    world.run("workloads.remove", json!({"workload": "other"}));
    world.pass(8);
    assert_eq!(world.effects(), ["stop other-1"]);
    assert_says(&world, "web: taken back, on deploy 1");

    let warnings = world.run("apps.rollback", json!({"app": "shop"}))["warnings"].to_string();
    assert!(warnings.contains("all run as in deploy 1; to go further back"), "{warnings}");
}

#[test]
fn a_rollback_to_a_deploy_whose_migration_failed_is_refused() {
    let world = World::with_shop();
    world.up(shop("v2", "false"));
    world.up(shop("v3", "true"));

    let refusal = world.refusal("apps.rollback", json!({"app": "shop", "version": 2}));
    assert_eq!(refusal, "INVALID_STATE deploy 2 of app shop did not succeed");
}
