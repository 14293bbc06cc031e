//! Conversions that take effect when a service next changes.

use serde_json::{Value, json};

use super::world::World;
use crate::records::DOCUMENTS;

const COMPOSE: &str = "
x-box: &box
  image: box:1
  command: [serve]
  labels: {tier: front}
  configs: [{source: site, uid: '7'}]
  x-palisade: {update: {minHealthy: 0s}}
services:
  web: {<<: *box, environment: {MODE: first}, depends_on: {migrate: {condition: service_completed_successfully}}}
  db: {<<: *box, secrets: [{source: key, gid: '8'}]}
  cache: {<<: *box, configs: [site], environment: {SIZE: '${SIZE:-1}'}}
  migrate: {<<: *box, command: ['true'], x-palisade: {}}
  dump: {<<: *box, command: ['true'], x-palisade: {schedule: {cron: '@daily'}}}
configs: {site: {content: text}}
secrets: {key: {file: key.txt}}
";

fn remove(value: &mut Value, fields: &[&str]) {
    match value {
        Value::Object(object) => {
            object.retain(|name, _| !fields.contains(&name.as_str()));
            if let Some(Value::Object(container)) = object.get_mut("container") {
                container.remove("labels");
            }
            object.values_mut().for_each(|inner| remove(inner, fields));
        }
        Value::Array(items) => items.iter_mut().for_each(|inner| remove(inner, fields)),
        _ => {}
    }
}

impl World {
    fn deploy_compose(&self, compose: &str, key: &str) -> Value {
        let files = json!({"compose.yaml": compose, "key.txt": key});
        self.run("apps.deploy", json!({"app": "shop", "files": files}))
    }

    /// Deploys the files as 0.7.0 did: without the labels of containers, and without these fields.
    fn deploy_without(&self, compose: &str, fields: &[&str]) {
        let files = json!({"compose.yaml": compose, "key.txt": "first"});
        self.call("apps.deploy", json!({"app": "shop", "files": files}));
        self.bench.rewrite_rows(DOCUMENTS.name(), |document| remove(document, fields));
        self.pass(2);
    }

    /// The services whose containers have their label.
    fn labelled(&self) -> Vec<&'static str> {
        let has_label = |service: &&str| {
            self.task_of(&format!("shop-{service}"))["container"]["labels"]["tier"] == "front"
        };
        ["web", "db", "cache"].into_iter().filter(has_label).collect()
    }
}

/// Release 0.7.0 has deployed the app.
fn upgraded() -> (World, tempfile::TempDir) {
    let (world, keys) = World::with_keys();
    world.deploy_without(COMPOSE, &["uid", "gid"]);
    for node in ["a", "b"] {
        world.connect(node, &[]);
    }
    assert_eq!(world.state(), "running");
    (world, keys)
}

#[test]
fn the_same_files_change_nothing_and_the_response_says_what_waits() {
    let (world, _keys) = upgraded();
    for _ in 0..2 {
        let response = world.deploy_compose(COMPOSE, "first");
        assert_eq!(response["change"], "unchanged", "{response}");
        let hint = "--force-recreate cache db dump migrate web";
        assert!(response["warnings"].to_string().contains(hint), "{response}");
    }
    assert!(world.labelled().is_empty());
}

#[test]
fn each_service_gets_the_present_form_with_its_own_next_change() {
    let (world, _keys) = upgraded();
    let edited = COMPOSE.replace("MODE: first", "MODE: second");
    world.deploy_compose(&edited, "first");
    assert_eq!(world.labelled(), ["web"]);
    assert_eq!(world.task_of("shop-web")["files"]["/site"], json!({"content": "text", "uid": 7}));

    // The conversion of `db` is the same, but its secret is another.
    world.deploy_compose(&edited, "second");
    assert_eq!(world.labelled(), ["web", "db"]);
    assert_eq!(world.task_of("shop-db")["files"]["/run/secrets/key"]["gid"], 8);

    // An edit that 0.7.0 would have ignored is a change too.
    let edited = edited.replace("configs: [site]", "configs: [{source: site, uid: '9'}]");
    world.deploy_compose(&edited, "second");
    assert_eq!(world.task_of("shop-cache")["files"]["/site"]["uid"], 9);
    assert_eq!(world.deploy_compose(&edited, "second")["change"], "unchanged");
}

#[test]
fn a_variable_that_changes_a_service_gives_it_the_present_form() {
    let (world, _keys) = upgraded();
    world.set(json!({"SIZE": "2"}));
    assert_eq!(world.labelled(), ["cache"]);
}

#[test]
fn a_file_becomes_writable_with_the_next_change_of_its_service() {
    let compose = "
services:
  web:
    image: box:1
    command: [serve]
    volumes: ['./key.txt:/state', '/etc/localtime:/etc/localtime:ro']
    x-palisade: {update: {minHealthy: 0s}}";
    let (world, _keys) = World::with_keys();
    world.deploy_without(compose, &["fileVolumes", "nodeTimeZone"]);
    for node in ["a", "b"] {
        world.connect(node, &[]);
    }
    assert_eq!(world.deploy_compose(compose, "first")["change"], "unchanged");
    assert!(world.task_of("shop-web")["fileVolumes"].is_null());

    world.deploy_compose(compose, "second");
    let task = world.task_of("shop-web");
    assert_eq!(task["fileVolumes"], json!({"/state": {"name": "key-txt"}}));
    assert_eq!(task["container"]["nodeTimeZone"], true);
}

#[test]
fn a_private_file_gets_its_mode_with_the_next_change_of_its_service() {
    let compose = "
services:
  web: {image: 'box:1', command: [serve], volumes: ['./key.txt:/key:ro'], x-palisade: {update: {minHealthy: 0s}}}";
    let (world, _keys) = World::with_keys();
    world.deploy_compose(compose, "first");
    for node in ["a", "b"] {
        world.connect(node, &[]);
    }
    let up = |mode: u32| {
        let project = json!({
            "compose": ["compose.yaml"],
            "files": {"compose": {"compose.yaml": {"text": compose}}, "mount": {"key.txt": {"text": "first"}}},
            "private": {"key.txt": {"mode": mode, "uid": 1000}},
        });
        let converted = world.call("apps.convert", json!({"app": "shop", "project": project}));
        let (record, secrets) = (&converted["record"], &converted["missing"]);
        world.call(
            "apps.stage",
            json!({"app": "shop", "project": project, "record": record, "secrets": secrets}),
        );
        let mut document = converted["document"].clone();
        document["app"] = json!("shop");
        document["record"] = record.clone();
        world.up(document)
    };
    for _ in 0..2 {
        assert_eq!(up(0o600)["change"], "unchanged");
    }

    // Now that the cluster knows the mode, a new one is an edit. It outlasts a deploy that knows none.
    up(0o400);
    world.pass(5);
    assert_eq!(world.deploy_compose(compose, "first")["change"], "unchanged");
    let file = &world.task_of("shop-web")["files"]["/key"];
    assert_eq!(*file, json!({"content": "first", "mode": "0400", "uid": 1000}));
}
