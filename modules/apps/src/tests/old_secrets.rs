//! The earlier values of a Compose secret.

use palisade_contract::secrets::AppSecrets;
use serde_json::json;

use super::world::{World, spec};
use crate::deploy::HISTORY_MAX;

const COMPOSE: &str = "
services:
  web: {image: 'web:1', command: [serve], secrets: [key], x-palisade: {update: {minHealthy: 0s}}}
secrets: {key: {file: key.txt}}
";

fn deploy(world: &World, number: usize) {
    let files = json!({"compose.yaml": COMPOSE, "key.txt": format!("value {number}")});
    world.run("apps.deploy", json!({"app": "shop", "files": files}));
}

fn stored(world: &World) -> Vec<String> {
    let secrets = world.bench.context.service::<dyn AppSecrets>().unwrap();
    let all = secrets.with_prefix(&world.bench.view(), "", "shop--").unwrap();
    all.into_iter().map(|(name, _)| name).collect()
}

#[test]
fn a_value_goes_with_the_last_deploy_that_names_it() {
    let (world, _keys) = World::with_keys();
    let last = HISTORY_MAX + 5;
    (1..=last).for_each(|number| deploy(&world, number));

    let stored = stored(&world);
    for number in 2..=last {
        let is_in_history = number > last - HISTORY_MAX;
        assert_eq!(stored.contains(&format!("shop--key--{number}")), is_in_history, "{stored:?}");
    }
    world.run("apps.rollback", json!({"app": "shop", "version": last - HISTORY_MAX + 1}));
    assert_eq!(world.state(), "running");
}

#[test]
fn what_a_user_has_set_or_another_app_can_return_to_stays() {
    let (world, _keys) = World::with_keys();
    for node in ["a", "b"] {
        world.connect(node, &["process.secrets", "docker.secrets"]);
    }
    (1..=4).for_each(|number| deploy(&world, number));
    for name in ["shop--own--1", "shop--key--2"] {
        world.run("secrets.set", json!({"secret": name, "value": "set by a user"}));
    }
    let user = json!({"task": {"env": {"KEY": {"secret": "shop--key--3"}}}});
    for more in [user, json!({})] {
        world.up(json!({"app": "blog", "workloads": [spec("web", "web", &more)]}));
    }

    (5..=HISTORY_MAX + 5).for_each(|number| deploy(&world, number));
    let stored = stored(&world);
    for (name, stays) in [("own--1", true), ("key--2", true), ("key--3", true), ("key--4", false)] {
        assert_eq!(stored.contains(&format!("shop--{name}")), stays, "{name}: {stored:?}");
    }
}
