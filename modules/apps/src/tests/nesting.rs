//! Mounted directories within others.

use serde_json::{Value, json};

use super::world::{World, spec};

fn world(capabilities: &[&str]) -> (World, tempfile::TempDir) {
    let (world, keys) = World::with_keys();
    for node in ["a", "b"] {
        world.connect(node, capabilities);
    }
    (world, keys)
}

impl World {
    /// The volume and the subpath that the inner of two directories gets.
    fn inner_mount(&self, app: &str, original: Option<&str>) -> String {
        let text =
            "services: {web: {image: web, volumes: ['./site:/site', './site/public:/public']}}";
        let files = json!({
            "compose": {"compose.yaml": {"text": text}},
            "mount": {"site": "emptyDirectory", "site/public": "missing"},
        });
        let project = json!({"compose": ["compose.yaml"], "files": files, "original": original});
        let converted = self.call("apps.convert", json!({"app": app, "project": project}));
        let mount = &converted["document"]["workloads"][0]["task"]["mounts"][1];
        Vec::from_iter(["volume", "subpath"].iter().filter_map(|key| mount[key].as_str())).join(" ")
    }
}

/// An app whose service `web` has the volume of `./site`, and whose `db` has this mount.
fn shop(mut inner: Value, seed: char) -> Value {
    let seed = format!("sha256:{}", seed.to_string().repeat(64));
    let outer = json!({"volume": "dir-site", "shared": true, "path": "/site", "seed": seed});
    (inner["shared"], inner["path"], inner["seed"]) = (json!(true), json!("/public"), json!(seed));
    let service =
        |name, mount| spec(name, "serve", &json!({"task": {"image": "box:1", "mounts": [mount]}}));
    json!({"app": "shop", "startEmpty": true, "workloads": [service("web", outer), service("db", inner)]})
}

#[test]
fn an_app_and_its_copies_keep_separate_volumes_until_those_are_gone() {
    let (world, _keys) = world(&[]);
    assert_eq!(world.inner_mount("shop", None), "dir-site-public");
    world.up(shop(json!({"volume": "dir-site-public"}), 'a'));
    for node in ["a", "b"] {
        world.connect(node, &["subpaths.v1"]);
    }

    assert_eq!(world.inner_mount("new", None), "dir-site public");
    assert_eq!(world.inner_mount("shop", None), "dir-site-public");
    assert_eq!(world.inner_mount("preview", Some("shop")), "dir-site-public");

    world.run("apps.down", json!({"app": "shop"}));
    assert_eq!(world.inner_mount("shop", None), "dir-site-public");
    world.run("volumes.remove", json!({"volume": "shop_dir-site-public"}));
    assert_eq!(world.inner_mount("shop", None), "dir-site public");
}

#[test]
fn new_files_restart_no_service_that_only_writes_to_a_part() {
    let (world, _keys) = world(&["subpaths.v1"]);
    let part = |subpath: &str| json!({"volume": "dir-site", "subpath": subpath});
    world.up(shop(part("public"), 'a'));
    assert_eq!(world.state(), "running");
    world.effects();

    world.up(shop(part("public"), 'b'));
    world.pass(5);
    let effects = world.effects().join(" ");
    assert!(effects.contains("shop-web") && !effects.contains("shop-db"), "{effects}");

    let refusal = world.refusal("apps.up", shop(part("renamed"), 'b'));
    assert!(refusal.contains("its data is in public of shop_dir-site"), "{refusal}");
    assert!(world.refusal("apps.up", shop(part("../etc"), 'b')).contains("/subpath"));
}

#[test]
fn a_command_gets_each_mount_of_a_volume() {
    let (world, _keys) = world(&["subpaths.v1"]);
    let whole = json!({"volume": "dir", "shared": true, "path": "/code"});
    let part = json!({"volume": "dir", "shared": true, "path": "/www", "subpath": "public"});
    let web = spec("web", "serve", &json!({"task": {"image": "box:1", "mounts": [whole, part]}}));
    world.up(json!({"app": "shop", "startEmpty": true, "workloads": [web]}));
    world.run("apps.run", json!({"app": "shop", "service": "web", "command": ["slow"]}));

    let tasks =
        world.node_specs().into_iter().flat_map(|node| node.spec.instance_options.into_values());
    let mounts = Vec::from_iter(tasks.flat_map(|task| task.mounts));
    assert_eq!(mounts.len(), 4);
    assert!(mounts.iter().all(|mount| mount.volume == mounts[0].volume));
}
