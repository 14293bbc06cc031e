//! `up` after a secret has got a new value.

use serde_json::{Value, json};

use super::world::{World, changes, spec};

fn document() -> Value {
    let user = json!({"task": {"env": {"KEY": {"secret": "key"}}}});
    let workloads =
        [spec("web", "web", &user), spec("worker", "worker", &user), spec("db", "db", &json!({}))];
    json!({"app": "shop", "workloads": workloads})
}

fn with_secrets() -> (World, tempfile::TempDir) {
    let (world, keys) = World::with_keys();
    for node in ["a", "b"] {
        world.connect(node, &["process.secrets"]);
    }
    (world, keys)
}

fn set(world: &World, value: &str) {
    world.run("secrets.set", json!({"secret": "key", "value": value}));
}

#[test]
fn up_updates_the_services_that_have_an_older_value_once() {
    let (world, _keys) = with_secrets();
    set(&world, "first");
    set(&world, "second");
    world.up(document());
    assert_eq!(world.up(document())["change"], "unchanged");

    set(&world, "third");
    let app = world.app();
    assert_eq!(app["condition"]["state"], "running");
    let message = app["condition"]["message"].as_str().unwrap();
    assert!(message.starts_with("web: it has an older value of the secret key"), "{message}");
    assert!(message.contains("worker: ") && !message.contains("db: "), "{message}");

    world.effects();
    let response = world.call("apps.up", document());
    assert_eq!(
        changes(&response),
        ["updated shop-web", "updated shop-worker", "unchanged shop-db"]
    );
    assert_eq!(response["members"][0]["summary"], json!(["secrets replaced: key (version 3)"]));
    assert_eq!(world.call("apps.up", document())["job"], response["job"]);

    world.pass(30);
    let starts = world.effects().into_iter().filter(|effect| effect.starts_with("start"));
    assert_eq!(starts.count(), 2);
    assert_eq!(world.app()["condition"]["message"], "");
    assert_eq!(world.up(document())["change"], "unchanged");
}

#[test]
fn a_service_that_a_deploy_leaves_alone_keeps_its_value_until_the_next() {
    let (world, _keys) = with_secrets();
    set(&world, "first");
    world.up(document());
    set(&world, "second");

    let mut part = document();
    part["part"] = json!({"only": ["web", "db"], "keep": ["web"]});
    assert_eq!(world.up(part)["change"], "unchanged");
    assert_eq!(world.up(document())["change"], "updated");
}
