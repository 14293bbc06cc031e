//! Order, one-off steps, failures and rollbacks.

use serde_json::{Value, json};

use super::world::{World, changes, lines, shop, spec};

fn position(effects: &[String], prefix: &str) -> usize {
    let found = effects.iter().position(|effect| effect.starts_with(prefix));
    found.unwrap_or_else(|| panic!("no {prefix:?} in {effects:?}"))
}

#[test]
fn members_start_in_order_without_waiting_for_a_timer() {
    let world = World::new();
    let response = world.call("apps.up", shop("v1", "true"));
    assert_eq!(
        changes(&response),
        ["created shop-web", "created shop-db", "created shop-worker", "run shop-migrate"]
    );
    world.settle();
    assert_eq!(world.state(), "running");
    let effects = world.effects();
    let order = ["shop-db-1", "shop-migrate.step", "shop-web-1"]
        .map(|name| position(&effects, &format!("start {name}")));
    assert!(order.is_sorted() && effects.len() == 4, "{effects:?}");
    let app = world.app();
    let members = lines(&app["members"], &["/service", "/state"]);
    assert_eq!(members, ["web running", "db running", "worker running", "migrate done"]);
    assert_eq!(app["members"][3]["job"], response["job"]);
    assert_eq!(lines(&app["volumes"], &["/name"]), ["shop-db-1.data"]);
    let view = world.bench.view();
    let events = view
        .events(1)
        .map(|(_, event)| event.kind.to_string())
        .filter(|kind| kind.starts_with("app."));
    assert_eq!(Vec::from_iter(events), ["app.deploying", "app.deployed"]);
}

/// The shop as a CLI since 0.5.0 converts it.
fn shop_in_waves(release: &str) -> Value {
    let mut document = shop(release, "true");
    for workload in document["workloads"].as_array_mut().unwrap() {
        workload["update"]["waveSize"] = json!(10);
    }
    document
}

#[test]
fn waves_arrive_with_the_first_change_after_an_upgrade() {
    let world = World::with_shop();
    assert_eq!(world.up(shop_in_waves("v1"))["change"], "unchanged");
    assert!(world.effects().is_empty());

    assert_eq!(changes(&world.up(shop_in_waves("v2")))[1], "unchanged shop-db");
    let web = world.call("workloads.get", json!({"workload": "shop-web"}));
    assert_eq!(web["spec"]["update"]["waveSize"], 10);
    assert_eq!(world.up(shop("v2", "true"))["change"], "unchanged", "a spec without waves");
}

#[test]
fn independent_services_are_proven_at_the_same_time() {
    let world = World::with_shop();
    let mut document = shop_in_waves("v2");
    for position in [0, 2] {
        document["workloads"][position]["update"]["minHealthy"] = json!("10s");
    }
    world.up(document);
    world.pass(11);
    assert_eq!(world.state(), "running");
}

#[test]
fn an_unchanged_up_writes_nothing_and_repairs_what_was_changed_by_hand() {
    let world = World::with_shop();
    world.run("workloads.scale", json!({"workload": "shop-web", "count": 2}));
    let (before, mut same) = (world.bench.view().revision(), shop("v1", "true"));
    same["workloads"][0]["stopGrace"] = "10000ms".into();
    let response = world.call("apps.up", same);
    assert_eq!((&response["change"], &response["job"]), (&json!("unchanged"), &Value::Null));
    assert_eq!(world.bench.view().revision(), before);

    world.run("workloads.remove", json!({"workload": "shop-worker"}));
    assert!(world.state().starts_with("degraded workload shop-worker is missing"));
    assert_eq!(changes(&world.up(shop("v1", "true")))[2], "created shop-worker");
    assert_eq!(world.state(), "running");

    // What was removed by hand and from the document is no longer missed.
    world.run("workloads.remove", json!({"workload": "shop-worker"}));
    let mut smaller = shop("v1", "true");
    smaller["workloads"].as_array_mut().unwrap().pop();
    world.up(smaller);
    assert_eq!(world.state(), "running");
}

#[test]
fn a_failed_step_changes_nothing_that_serves() {
    let world = World::with_shop();
    let job = world.up(shop("v2", "false"))["job"].as_str().unwrap().to_owned();
    assert_eq!(world.effects(), ["start shop-migrate.step false"]);
    let state = world.state();
    assert!(
        state.starts_with("failed") && state.contains(&format!("job logs {job} migrate")),
        "{state}"
    );

    // The same document is tried again, because its deploy did not succeed.
    assert_eq!(world.up(shop("v2", "false"))["version"], 3);
    world.effects();
    world.up(shop("v2", "true"));
    let effects = world.effects();
    assert_eq!(
        (world.state().as_str(), effects[0].as_str()),
        ("running", "start shop-migrate.step true")
    );
    assert_eq!(effects.len(), 5, "{effects:?}");
}

#[test]
fn a_new_leader_after_every_commit_repeats_nothing() {
    let sorted = |world: &World| {
        world.up(shop("v2", "true"));
        assert_eq!(world.state(), "running");
        let mut effects = world.effects();
        effects.sort();
        effects
    };
    let disturbed = World::with_shop();
    disturbed.kills_leaders.set(true);
    assert_eq!(sorted(&disturbed), sorted(&World::with_shop()));
}

#[test]
fn a_second_up_joins_the_first_or_is_refused() {
    let world = World::with_shop();
    let job = world.up(shop("v2", "slow"))["job"].clone();
    let again = world.call("apps.up", shop("v2", "slow"));
    assert_eq!((&again["change"], &again["job"]), (&json!("running"), &job));
    let refusal = world.refusal("apps.up", shop("v3", "true"));
    assert!(refusal.starts_with("CONFLICT app shop is busy with version 2"), "{refusal}");
    world.bench.request("apps.up", shop("v3", "true")).dry_run(true).send().unwrap();

    // The next deploy waits until the cancelled one has stopped its step.
    world.call("jobs.cancel", json!({ "job": job }));
    world.up(shop("v3", "true"));
    let effects = world.effects();
    assert_eq!(
        effects[..3],
        ["start shop-migrate.step slow", "stop shop-migrate.step", "start shop-migrate.step true"]
    );
    assert_eq!(
        lines(&world.app()["history"], &["/version", "/state"]),
        ["3 done", "2 cancelled", "1 done"]
    );
}

#[test]
fn started_does_not_wait_for_health_and_the_deploy_gives_up_at_the_deadline() {
    let world = World::new();
    let sick = spec("db", "sick", &json!({"update": {"healthDeadline": "5s"}}));
    let workloads = [sick, spec("web", "v1", &json!({})), spec("api", "v1", &json!({}))];
    world.up(json!({"app": "shop", "workloads": workloads, "after": {"web": {"db": "started"}, "api": {"db": "healthy"}}}));
    assert_eq!(world.effects(), ["start shop-db-1 sick", "start shop-web-1 v1"]);
    assert!(world.state().starts_with("deploying"));
    world.pass(6);
    assert!(world.state().contains("shop-db-1 has not become healthy"), "{}", world.state());
    assert_eq!(world.names("workloads.list"), ["shop-db", "shop-web"]);
}

#[test]
fn a_service_that_exits_with_success_neither_fails_nor_holds_a_deploy() {
    let world = World::new();
    for release in ["1", "2"] {
        let seed = spec(
            "seed",
            "true",
            &json!({"restart": {"mode": "never"}, "task": {"args": [release]}}),
        );
        world.up(json!({"app": "shop", "workloads": [seed]}));
        world.pass(4);
        assert_eq!((world.state().as_str(), world.effects().len()), ("running", 1));
    }
    world.up(json!({"app": "shop", "workloads": [spec("seed", "false", &json!({"restart": {"mode": "never"}}))]}));
    assert!(world.state().contains("exited with code 3"), "{}", world.state());
}

#[test]
fn a_halted_rollout_fails_the_deploy_and_a_rollback_restores_the_whole() {
    let world = World::with_shop();
    let mut bad = shop("v2", "true");
    bad["workloads"][0] = spec("web", "false", &json!({"update": {"autoRevert": false}}));
    bad["workloads"].as_array_mut().unwrap().push(spec("cache", "v2", &json!({})));
    world.up(bad);
    world.pass(4);
    assert!(world.state().contains("halted"), "{}", world.state());
    world.effects();

    let response = world.run("apps.rollback", json!({"app": "shop"}));
    let expected = [
        "removed shop-cache",
        "updated shop-web",
        "unchanged shop-db",
        "updated shop-worker",
        "unchanged shop-migrate",
    ];
    assert_eq!(changes(&response), expected);
    assert_eq!(
        lines(&response["members"][1]["differences"], &["/path", "/after"]),
        [r#"/task/command ["v1"]"#, "/update/autoRevert null"]
    );
    assert_eq!(world.state(), "running");
    assert!(world.effects().iter().all(|effect| !effect.contains("migrate")));
    assert_eq!(world.app()["deploy"]["cause"], "rollback to 1");
    assert_eq!(world.call("apps.up", shop("v1", "true"))["change"], "unchanged");
}

#[test]
fn the_history_is_bounded_and_keeps_the_last_success() {
    let world = World::with_shop();
    for _ in 0..12 {
        world.call("apps.up", shop("v2", "false"));
        world.settle();
    }
    let versions = lines(&world.app()["history"], &["/version"]);
    assert_eq!((versions.len(), versions.last().unwrap().as_str()), (11, "1"));
    assert_eq!(world.bench.view().count("app_documents"), 11);
    let refusal = world.refusal("apps.rollback", json!({"app": "shop", "version": 2}));
    assert!(refusal.starts_with("NOT_FOUND"), "{refusal}");
}

#[test]
fn short_names_lead_to_the_apps_own_services() {
    let world = World::new();
    let db = spec("My_DB.1", "db", &json!({"ports": [{"name": "pg"}], "provides": ["postgres"]}));
    let requires = json!(["My_DB.1", {"name": "postgres", "local": true}, {"name": "alias", "from": "My_DB.1"}, "outside"]);
    let web = spec(
        "web",
        "v1",
        &json!({"requires": requires, "placement": {"affinity": [{"near": "My_DB.1"}]}}),
    );
    for app in ["shop", "staging"] {
        world.up(json!({"app": app, "workloads": [db, web]}));
    }
    let stored = world.call("workloads.get", json!({"workload": "shop-web"}))["spec"].clone();
    assert_eq!(stored["placement"]["affinity"][0]["near"], "shop-my-db-1");
    let mut links = Vec::new();
    for node in world.node_specs() {
        let plan = json!(node.spec.host_config.get("plan"));
        for (id, _) in node.spec.instances.iter().filter(|(_, one)| one.workload == "staging-web") {
            let own = plan["instances"][id.as_str()]["links"].as_object().unwrap().iter();
            links.extend(
                own.map(|(name, link)| format!("{name}={}", link["service"].as_str().unwrap())),
            );
        }
    }
    let db = ["My_DB.1", "alias", "postgres"].map(|name| format!("{name}=staging-my-db-1."));
    assert!(db.iter().all(|link| links.contains(link)), "{links:?}");
    assert!(
        links.contains(&"web=staging-web.".to_owned()) && links.contains(&"outside=".to_owned()),
        "{links:?}"
    );
}

#[test]
fn a_rollback_lifts_no_protection_or_maintenance_unasked() {
    let world = World::new();
    let routed = |name: &str, program: &str, route: Value| {
        spec(name, program, &json!({"ports": [{"name": "http"}], "routes": [route]}))
    };
    let up = |workloads: &[Value]| world.up(json!({"app": "shop", "workloads": workloads}));
    let web = || world.call("workloads.get", json!({"workload": "shop-web"}))["spec"].take();
    up(&[routed("web", "v1", json!({"host": "a.test"}))]);
    up(&[routed("web", "v1", json!({"host": "a.test", "allow": ["::1"]}))]);
    let open =
        json!({"app": "shop", "workloads": [routed("web", "v1", json!({"host": "a.test"}))]});
    let refusal = world.refusal("apps.up", open);
    assert!(refusal.contains("does not protect a.test/ with `allow`"), "{refusal}");
    for input in [json!({"app": "shop"}), json!({"app": "shop", "version": 1})] {
        world.run("apps.rollback", input);
        assert_eq!(web()["routes"][0]["allow"], json!(["::1"]));
    }
    world.run_opening("apps.rollback", json!({"app": "shop", "version": 1}));
    assert!(web()["routes"][0]["allow"].is_null());

    // A service that leaves with its host opens nothing.
    let admin = routed("admin", "v1", json!({"host": "b.test", "allow": ["::1"]}));
    up(&[routed("web", "v2", json!({"host": "a.test", "maintenance": true})), admin]);
    world.run("apps.rollback", json!({"app": "shop"}));
    assert_eq!(lines(&json!([web()]), &["/task/command/0", "/routes/0/maintenance"]), ["v1 true"]);
}

#[test]
fn a_rollback_keeps_the_protection_of_a_service_that_it_removes_also_after_down() {
    let routed = |name: &str, route: Value| {
        spec(name, "v1", &json!({"ports": [{"name": "http"}], "routes": [route]}))
    };
    // An app that is down is kept only while it has a volume.
    let mut web = routed("web", json!({"host": "a.test"}));
    web["task"]["mounts"] = json!([{"volume": "data", "path": "data"}]);
    let admin = routed("admin", json!({"host": "a.test", "path": "/admin", "allow": ["::1"]}));
    for is_down in [false, true] {
        let world = World::new();
        world.up(json!({"app": "shop", "workloads": [web]}));
        world.up(json!({"app": "shop", "workloads": [web, admin]}));
        if is_down {
            world.run("apps.down", json!({"app": "shop"}));
            world.pass(5);
        }
        world.run("apps.rollback", json!({"app": "shop", "version": 1}));
        world.pass(5);
        let stored = world.call("workloads.get", json!({"workload": "shop-web"}));
        assert_eq!(stored["spec"]["routes"][1]["allow"], json!(["::1"]), "{is_down}");
    }
}

#[test]
fn a_size_that_is_not_in_force_fails_the_deploy() {
    let world = World::with_shop();
    world.remark.set(palisade_node_config::instance::RESIZE_FAILED_TEXT);
    world.settle();
    world.up(shop("v1", "true"));
    world.pass(20);
    let state = world.state();
    assert!(state.starts_with("failed") && state.contains("CPU or memory"), "{state}");
    assert!(world.effects().is_empty());
}

#[test]
fn a_deploy_warns_of_paths_that_a_wildcard_stops_serving() {
    let world = World::new();
    let routed = |name: &str, host: &str, path: &str| {
        let routes = json!([{"host": host, "path": path}]);
        spec(name, "v1", &json!({"ports": [{"name": "http"}], "routes": routes}))
    };
    world.up(json!({"app": "all", "workloads": [routed("web", "*.w.test", "/")]}));
    let api = routed("api", "x.w.test", "/api");
    let whole = json!({"app": "shop", "workloads": [api, routed("web", "x.w.test", "/")]});
    let part = json!({"app": "shop", "workloads": [api]});
    let plan = |document| world.bench.request("apps.up", document).dry_run(true).send().unwrap();
    let warns = |response: Value| response.to_string().contains("will return 404");
    assert!(!warns(plan(whole)));
    assert!(warns(plan(part.clone())));
    assert!(warns(world.up(part)));
}
