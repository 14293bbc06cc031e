//! Pruning, renaming, `down` and the removal of a tenant.

use serde_json::{Value, json};

use super::world::{World, changes, lines, shop, spec};

fn volume_ids(world: &World) -> Vec<String> {
    lines(&world.app()["volumes"], &["/id"])
}

#[test]
fn a_pruned_service_keeps_its_data_and_finds_it_again() {
    let world = World::with_shop();
    let (before, only_web) =
        (volume_ids(&world), json!({"app": "shop", "workloads": [spec("web", "v1", &json!({}))]}));
    let expected = [
        "removed shop-db",
        "removed shop-worker",
        "removed shop-migrate",
        "kept shop-db-1.data",
        "unchanged shop-web",
    ];
    assert_eq!(changes(&world.up(only_web.clone())), expected);
    assert_eq!(world.names("workloads.list"), ["shop-web"]);
    assert_eq!(world.call("apps.up", only_web)["change"], "unchanged");
    assert_eq!(world.up(shop("v1", "true"))["warnings"], json!([]));
    assert_eq!(
        (volume_ids(&world), &world.app()["volumes"][0]["state"]),
        (before, &json!("attached"))
    );
}

#[test]
fn a_failed_deploy_prunes_nothing() {
    let world = World::with_shop();
    world.up(json!({"app": "shop", "steps": [{"spec": spec("migrate", "false", &json!({}))}]}));
    assert_eq!(world.names("workloads.list").len(), 3);
}

#[test]
fn a_renamed_service_takes_over_its_route_once_it_is_healthy() {
    let world = World::new();
    let route = json!({"ports": [{"name": "http"}], "routes": [{"host": "shop.example.com"}]});
    let holder = || lines(&world.call("routes.list", json!({})), &["/workload"]);
    world.up(json!({"app": "shop", "workloads": [spec("web", "v1", &route)]}));
    let job = world.up(json!({"app": "shop", "workloads": [spec("front", "sick", &route)]}))["job"]
        .clone();
    assert_eq!(holder(), ["shop-web"]);
    world.run("jobs.cancel", json!({ "job": job }));
    world.up(json!({"app": "shop", "workloads": [spec("front", "v2", &route)]}));
    world.pass(2);
    assert_eq!((holder(), world.state()), (vec!["shop-front".to_owned()], "running".to_owned()));
    assert_eq!(lines(&world.app()["urls"], &["/service"]), ["front"]);
}

#[test]
fn a_replacement_never_has_its_open_route_without_its_protected_one() {
    let admin = json!({"host": "a.test", "path": "/admin", "allow": ["192.0.2.1"]});
    let volume = json!([{"volume": "data", "shared": true, "path": "data"}]);
    for (mounts, holder) in [(volume, "shop-new"), (json!([]), "shop-old")] {
        let world = World::new();
        let up = |name: &str, program: &str, routes: &Value| {
            let more =
                json!({"ports": [{"name": "http"}], "task": {"mounts": mounts}, "routes": routes});
            world.up(json!({"app": "shop", "workloads": [spec(name, program, &more)]}))["job"]
                .clone()
        };
        let holders = || lines(&world.call("routes.list", json!({})), &["/workload"]);
        let both = json!([{"host": "a.test"}, admin]);
        up("old", "v1", &json!([admin]));
        let job = up("new", "sick", &both);
        world.pass(3);
        let stored = world.call("workloads.get", json!({"workload": "shop-new"}));
        assert_eq!(stored["spec"]["routes"][1]["allow"], admin["allow"]);
        assert_eq!(holders(), ["shop-new", holder]);
        world.run("jobs.cancel", json!({ "job": job }));
        up("new", "v2", &both);
        world.pass(3);
        assert_eq!(holders(), ["shop-new", "shop-new"]);
        assert_eq!(world.state(), "running");
    }
}

#[test]
fn a_route_neither_opens_nor_moves_before_the_paths_below_it_are_served() {
    let routed = |name: &str, program: &str, path: &str, is_guarded: bool| {
        let mut route = json!({"host": "a.test", "path": path});
        if is_guarded {
            route["allow"] = json!(["192.0.2.1"]);
        }
        spec(name, program, &json!({"ports": [{"name": "http"}], "routes": [route]}))
    };
    for (root, below) in [("web", "admin"), ("front", "web")] {
        let world = World::new();
        world.up(json!({"app": "shop", "workloads": [routed("web", "v1", "/", true)]}));
        let up = |program: &str| {
            let workloads =
                [routed(root, "v1", "/", false), routed(below, program, "/admin", true)];
            let after = json!({below: {root: "healthy"}});
            let document = json!({"app": "shop", "workloads": workloads, "after": after});
            let job = world.run_opening("apps.up", document);
            world.pass(3);
            let stored = world.call("workloads.get", json!({"workload": format!("shop-{root}")}));
            let route = &stored["spec"]["routes"][0];
            (job["job"].clone(), route.is_object() && route["allow"].is_null())
        };
        let (job, is_open) = up("sick");
        assert!(!is_open, "{root}");
        world.run("jobs.cancel", json!({ "job": job }));
        assert!(up("v2").1, "{root}");
        assert_eq!(world.state(), "running");
    }
}

#[test]
fn a_service_that_stays_keeps_its_route_until_another_can_serve_it() {
    let bare = json!({"ports": [{"name": "http"}]});
    let route = json!({"ports": [{"name": "http"}], "routes": [{"host": "shop.example.com"}]});
    for after in [json!({}), json!({"front": {"web": "healthy"}})] {
        let world = World::new();
        let holder = || lines(&world.call("routes.list", json!({})), &["/workload"]);
        let up = |front: &str| {
            let workloads = [spec("web", "v1", &bare), spec("front", front, &route)];
            world.up(json!({"app": "shop", "workloads": workloads, "after": after}))["job"].clone()
        };
        world.up(json!({"app": "shop", "workloads": [spec("web", "v1", &route)]}));
        let job = up("sick");
        assert_eq!(holder(), ["shop-web"]);
        world.run("jobs.cancel", json!({ "job": job }));
        up("v2");
        world.pass(3);
        assert_eq!(
            (holder(), world.state()),
            (vec!["shop-front".to_owned()], "running".to_owned())
        );
        assert_eq!(lines(&world.app()["urls"], &["/service"]), ["front"]);
    }
}

#[test]
fn a_renamed_service_never_runs_beside_its_predecessor_on_a_volume_or_a_port() {
    let volume = json!({"task": {"mounts": [{"volume": "data", "shared": true, "path": "data"}]}});
    let port = json!({"ports": [{"name": "pg", "port": 5432}], "placement": {"includes": ["a"]}});
    for more in [volume, port] {
        let world = World::new();
        for name in ["db", "postgres"] {
            world.up(json!({"app": "shop", "workloads": [spec(name, "v1", &more)]}));
        }
        assert_eq!(
            world.effects(),
            ["start shop-db-1 v1", "stop shop-db-1", "start shop-postgres-1 v1"]
        );
        assert_eq!(world.state(), "running");
    }
}

#[test]
fn two_services_that_stop_first_can_swap_their_ports() {
    let publishing = |name: &str, port: u16| {
        let ports = json!([{"name": "http", "port": port}]);
        let mut member =
            spec(name, "v1", &json!({"ports": ports, "placement": {"includes": ["a"]}}));
        member["update"]["strategy"] = json!("inPlace");
        member
    };
    let world = World::new();
    for (web, proxy) in [(8080, 8081), (8081, 8080)] {
        world.up(json!({"app": "shop", "workloads": [publishing("web", web), publishing("proxy", proxy)]}));
        world.pass(4);
        assert_eq!(world.state(), "running");
    }
}

fn with_schedule() -> Value {
    let mut document = shop("v1", "true");
    let step = json!({"name": "dump", "task": {"command": ["true"]}, "requires": ["db"]});
    document["schedules"] =
        json!([{"name": "nightly", "schedule": {"cron": "@daily"}, "steps": [step]}]);
    document
}

#[test]
fn down_removes_in_reverse_order_and_keeps_volumes_unless_asked() {
    let world = World::with_shop();
    world.up(with_schedule());
    assert_eq!(world.call("apps.up", with_schedule())["change"], "unchanged");
    let mut stored = world.call("schedules.get", json!({"name": "shop-nightly"}))["spec"].clone();
    assert_eq!(stored["steps"][0]["requires"][0]["name"], "shop-db");
    stored["steps"][0].as_object_mut().unwrap().remove("app");
    assert!(world.refusal("schedules.apply", stored).contains("belongs to app shop"));
    let before = volume_ids(&world);
    world.effects();

    world.run("apps.down", json!({"app": "shop"}));
    assert_eq!(world.effects().last().unwrap(), "stop shop-db-1");
    assert!(world.state().starts_with("down") && volume_ids(&world) == before);
    assert!(world.names("workloads.list").is_empty() && world.names("schedules.list").is_empty());
    assert_eq!(world.call("apps.down", json!({"app": "shop"}))["change"], "unchanged");
    assert_eq!(world.up(shop("v1", "true"))["change"], "created");
    assert_eq!(volume_ids(&world), before);

    let response = world.run("apps.down", json!({"app": "shop", "volumes": true}));
    assert_eq!(changes(&response).last().unwrap(), "removed shop-db-1.data");
    assert_eq!(lines(&world.call("volumes.list", json!({})), &["/state"]), ["deleting"]);
    for table in ["apps", "app_deploys", "app_documents"] {
        assert_eq!(world.bench.view().count(table), 0, "{table}");
    }
}

#[test]
fn down_cancels_a_running_deploy() {
    let world = World::with_shop();
    world.up(shop("v2", "slow"));
    world.run("apps.down", json!({"app": "shop", "volumes": true}));
    assert!(world.effects().iter().all(|effect| !effect.contains("v2")));
    assert!(world.names("apps.list").is_empty() && world.names("workloads.list").is_empty());
}

#[test]
fn a_running_deploy_keeps_its_volumes_from_being_removed() {
    let world = World::with_shop();
    world.run("apps.down", json!({"app": "shop"}));
    let mut document = shop("v2", "slow");
    document["after"] = json!({"db": {"migrate": "completed"}});
    world.up(document);
    let refusal = world.refusal("volumes.remove", json!({"volume": "shop-db-1.data"}));
    assert!(refusal.contains("needed by app/shop"), "{refusal}");
    world.is_slow_done.set(true);
    world.pass(1);
    assert_eq!(world.state(), "running");
}

#[test]
fn a_removed_tenant_takes_its_apps_and_leaves_those_of_the_same_name() {
    let world = World::with_shop();
    world.call("tenants.create", json!({"name": "acme"}));
    let document =
        json!({"app": "shop", "tenant": "acme", "workloads": [spec("web", "v1", &json!({}))]});
    world.up(document);
    let refusal = world.refusal("tenants.remove", json!({"tenant": "acme"}));
    assert!(refusal.contains("1 app (shop)"), "{refusal}");
    world.run("tenants.remove", json!({"tenant": "acme", "force": true}));
    world.pass(5);
    assert_eq!(lines(&world.call("apps.list", json!({})), &["/id", "/state"]), ["/shop running"]);
    assert_eq!(world.bench.view().count("app_documents"), 1);
}
