//! `APP-12`: the values of files of variables are in no spec.

use serde_json::{Value, json};

use super::world::World;

const COMPOSE: &str = "
services:
  web:
    image: web:1
    command: [serve, '${MODE}']
    ports: ['80']
    env_file: web.env
    environment: ['URL=db://app:${PASSWORD}@db', PASSWORD, '${NAME}=own', 'LEVEL=${UNSET:-info}', PLAIN=written]
    x-palisade: {update: {minHealthy: 0s}, shutdownDelay: 0s, routes: [{host: shop.test}]}
";

fn project(app: &str, password: &str) -> Value {
    let dotenv = format!("PASSWORD={password}\nMODE=fast\nNAME=CHOSEN");
    let files = json!({"compose.yaml": COMPOSE, ".env": dotenv, "web.env": "SITE=https://shop.test/\nEMPTY="});
    json!({"app": app, "files": files})
}

#[test]
fn a_value_of_a_file_reaches_its_service_as_a_secret() {
    let (world, _keys) = World::with_keys();
    let response = world.run("apps.deploy", project("shop", "canary"));
    assert_eq!(world.state(), "running");
    assert!(!response["warnings"].to_string().contains("viewers"), "{response}");

    let task = world.task_of("shop-web");
    for (name, value) in [
        ("URL", "db://app:canary@db"),
        ("PASSWORD", "canary"),
        ("CHOSEN", "own"),
        ("SITE", "https://shop.test/"),
    ] {
        assert_eq!(world.hidden(&task["env"][name]), value);
    }
    for (name, value) in [("LEVEL", "info"), ("PLAIN", "written"), ("EMPTY", "")] {
        assert_eq!(task["env"][name], value);
    }
    assert!(!task.to_string().contains("canary"), "APP-12");
    assert_eq!(world.run("apps.deploy", project("shop", "canary"))["change"], "unchanged");
}

/// Deploys a project as 0.7.0 did, which hid no value of a file.
fn deploy_in_plain_text(world: &World, project: Value) {
    world.call("apps.deploy", project);
    world.bench.rewrite_rows(crate::records::DOCUMENTS.name(), |document| {
        let env = document["workloads"][0]["task"]["env"].as_object_mut().unwrap();
        for value in env.values_mut().filter(|value| value.is_object()) {
            *value = json!(world.hidden(value));
        }
    });
    world.pass(2);
}

#[test]
fn a_value_that_is_deployed_in_plain_text_is_hidden_only_when_it_changes() {
    let (world, _keys) = World::with_keys();
    let mut preview = project("pr", "other");
    preview["expires"] = json!("1h");
    deploy_in_plain_text(&world, project("shop", "first"));
    deploy_in_plain_text(&world, preview.clone());
    assert_eq!(world.task_of("shop-web")["env"]["PASSWORD"], "first");
    world.effects();

    for unchanged in [project("shop", "first"), preview] {
        assert_eq!(world.run("apps.deploy", unchanged)["change"], "unchanged");
    }
    assert_eq!(world.effects(), [""; 0]);

    world.run("apps.deploy", project("shop", "second"));
    assert_eq!(world.hidden(&world.task_of("shop-web")["env"]["PASSWORD"]), "second");
}

#[test]
fn a_copy_has_its_own_host_in_a_hidden_value_unless_that_was_set_for_it() {
    let (world, _keys) = World::with_keys();
    let site = |app: &str| world.hidden(&world.task_of(&format!("{app}-web"))["env"]["SITE"]);
    world.run("apps.deploy", project("shop", "live"));

    let mut preview = project("pr", "test");
    preview["expires"] = json!("1h");
    let mut staging = project("staging", "test");
    staging["from"] = json!("shop");
    for copy in [preview, staging] {
        world.run("apps.deploy", copy);
    }
    assert_eq!(site("pr"), "https://pr.shop.test/");
    assert_eq!(site("staging"), "https://staging.shop.test/");

    let set = json!({"app": "staging", "set": {"SITE": "https://shop.test/api"}});
    world.run("apps.setVariables", set);
    assert_eq!(site("staging"), "https://shop.test/api");
}
