//! Staging copies, and routes that a copy of Traefik's labels would open.

use std::collections::BTreeMap;

use palisade_contract::rebuild::Rebuild;
use palisade_node_config::disks::WAIT_LABEL;
use serde_json::{Value, json};

use super::world::{World, spec};

fn app(name: &str, more: &Value) -> Value {
    json!({"app": name, "copyOf": "shop", "workloads": [spec("web", "serve", more)]})
}

#[test]
fn a_staging_copy_gives_up_only_what_its_original_has() {
    let (world, _keys) = World::with_keys();
    let settings = |own_path: &str| {
        json!({
            "ports": [{"name": "http", "port": 8080}],
            "routes": [{"host": "shop.test"}],
            "task": {
                "image": "web",
                "env": {"SITE": "https://shop.test/"},
                "mounts": [{"hostPath": "/srv/shop", "path": "/a"}, {"hostPath": own_path, "path": "/b"}],
            },
        })
    };
    world.up(app("shop", &settings("/srv/one")));
    world.up(app("staging", &settings("/srv/two")));

    let document = || world.call("apps.document", json!({"app": "staging"}))["workloads"][0].take();
    let web = document();
    assert_eq!(web["routes"][0]["host"], "staging.shop.test");
    assert_eq!(web["task"]["env"]["SITE"], "https://staging.shop.test/");
    assert!(
        web["ports"][0]["port"].is_null() && web["task"]["mounts"][0]["hostPath"].is_null(),
        "{web}"
    );
    assert_eq!(web["task"]["mounts"][1]["hostPath"], "/srv/two");

    world.run("apps.down", json!({"app": "shop"}));
    world.pass(30);
    world.up(app("staging", &settings("/srv/two")));
    assert_eq!(document(), web);
}

#[test]
fn neither_app_gets_the_others_database_without_consent() {
    let (world, _keys) = World::with_keys();
    let with = |name: &str, database: &str| {
        app(
            name,
            &json!({"task": {"env": {"DATABASE_URL": format!("postgres://db.example.test/{database}")}}}),
        )
    };
    world.up(with("shop", "production"));
    let mut preview = with("pr", "production");
    preview["expires"] = json!("1h");
    world.up(with("staging", "scratch"));

    for document in [preview, with("staging", "production"), with("shop", "scratch")] {
        let refusal = world.refusal("apps.up", document);
        assert!(
            refusal.contains("both have the same DATABASE_URL") && !refusal.contains("postgres:"),
            "{refusal}"
        );
    }
}

#[test]
fn an_open_route_over_an_unknown_middleware_needs_consent() {
    let (world, _keys) = World::with_keys();
    let deploy = |route: Value| {
        let labels = ["rule=Host(`a.test`)", "middlewares=auth@file"]
            .map(|label| format!("traefik.http.routers.r.{label}"));
        let web = json!({"image": "web", "expose": [80], "labels": labels, "x-palisade": {"routes": [route]}});
        json!({"app": "shop", "files": {"compose.yaml": json!({"services": {"web": web}}).to_string()}})
    };

    assert!(
        world
            .refusal("apps.deploy", deploy(json!({"host": "a.test"})))
            .contains("--allow open-route")
    );
    assert_eq!(
        world.call("apps.deploy", deploy(json!({"host": "other.test"})))["change"],
        "created"
    );
}

#[test]
fn a_rehearsal_starts_nothing_that_a_clone_refuses_for_reaching_its_node() {
    let world = World::new();
    let mut rebuild = Rebuild::default();
    rebuild.rehearsal_users = Some(BTreeMap::new());
    world.bench.commit(|tx| rebuild.write(tx));

    let tasks = [
        ("plain", json!({"container": {}})),
        ("privileged", json!({"container": {"privileged": true}})),
        ("pid", json!({"container": {"hostPid": true}})),
        ("ipc", json!({"container": {"hostIpc": true}})),
        ("capability", json!({"container": {"capAdd": ["SYS_ADMIN"]}})),
        ("hook", json!({"container": {"postStart": [{"command": ["x"], "privileged": true}]}})),
        ("device", json!({"container": {"devices": ["/dev/fuse"]}})),
        ("socket", json!({"mounts": [{"hostPath": "/run/docker.sock", "path": "/engine"}]})),
    ];
    let workloads = tasks.map(|(name, mut task)| {
        task["image"] = json!("web");
        task["container"]["noNetwork"] = json!(true);
        spec(name, "serve", &json!({"task": task}))
    });
    world.up(json!({"app": "shop", "workloads": workloads}));

    let instances =
        world.node_specs().into_iter().flat_map(|told| told.spec.instances.into_values());
    let (waiting, started): (Vec<_>, Vec<_>) =
        instances.partition(|instance| instance.labels.contains_key(WAIT_LABEL));
    assert_eq!(Vec::from_iter(started.iter().map(|instance| &instance.name)), ["shop-plain-1"]);
    assert_eq!(waiting.len(), 7, "REBUILD-2");
}
