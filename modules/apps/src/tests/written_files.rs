//! Mounted files that a container has written.

use palisade_instances::volumes::{VOLUMES, VolumeRow};
use serde_json::{Value, json};

use super::world::World;

const COMPOSE: &str = "
services:
  web:
    image: box:1
    command: [serve]
    volumes: ['./state:/state']
    x-palisade: {update: {minHealthy: 0s}}";

fn project(state: &str) -> Value {
    json!({"app": "shop", "files": {"compose.yaml": COMPOSE, "state": state}})
}

#[test]
fn an_edit_needs_consent_once_the_file_is_written_and_a_rollback_does_not() {
    let (world, _keys) = World::with_keys();
    for node in ["a", "b"] {
        world.connect(node, &[]);
    }
    world.run("apps.deploy", project("one"));
    world.run("apps.deploy", project("two"));
    world.pass(5);

    let name = "shop_FILE-state".to_owned();
    let volume = VolumeRow::new(&world.bench.context, &world.bench.view(), "", name);
    world.bench.commit(|tx| Ok(tx.put(&VOLUMES, &volume.id, &volume)?));

    let refusal = world.refusal("apps.deploy", project("three"));
    assert!(refusal.contains("the edit of /state would be dropped"), "{refusal}");
    let dry_run = |method: &str, input: Value| world.bench.request(method, input).dry_run(true);
    let consent = palisade_contract::harms::HarmKind::StrandData;
    dry_run("apps.deploy", project("three")).allowing(consent).send().unwrap();
    dry_run("apps.deploy", project("two")).send().unwrap();
    dry_run("apps.rollback", json!({"app": "shop"})).send().unwrap();
}
