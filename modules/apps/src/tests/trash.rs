//! What is deleted waits in the trash (`UNDO-12`).

use palisade_instances::{
    disks::{DISKS, DiskRow},
    volumes,
};
use palisade_state::Tx;
use palisade_volumes::snapshots::TRASH_MS;
use serde_json::{Value, json};

use super::{
    snapshots::{shop, snapshots, world},
    world::{World, lines},
};
use crate::snapshots::{SNAPSHOTS, trash::TRASH};

fn take(world: &World) -> String {
    world.run("apps.snapshot", json!({"app": "shop"}));
    snapshots(world, &["/id"]).remove(0)
}

fn trash(world: &World) -> Vec<String> {
    let listed = world.call("apps.snapshots", json!({"app": "shop"}));
    listed.get("trash").map(|trash| lines(trash, &["/id"])).unwrap_or_default()
}

fn named(id: &str) -> Value {
    json!({"app": "shop", "snapshot": id})
}

fn has_discarded(world: &World) -> bool {
    world.effects().iter().any(|effect| effect.starts_with("discard"))
}

#[test]
fn an_app_returns_to_a_snapshot_in_the_trash() {
    let world = world();
    let id = take(&world);
    world.run("apps.deleteSnapshot", named(&id));
    assert!(snapshots(&world, &["/id"]).is_empty());
    assert_eq!(trash(&world), [id.as_str()]);

    world.run("apps.rollback", named(&id));
    world.pass(8);
    assert_eq!(world.state(), "running");
    assert!(world.effects().contains(&"fill on a".to_owned()));
}

#[test]
fn the_trash_is_emptied_after_its_time_and_no_sooner() {
    let world = world();
    let id = take(&world);
    world.run("apps.deleteSnapshot", named(&id));
    world.bench.advance(TRASH_MS - 60_000);
    world.pass(2);
    assert!(!has_discarded(&world));

    world.bench.advance(60_000);
    world.pass(2);
    assert!(has_discarded(&world));
    assert!(trash(&world).is_empty());
    assert!(world.refusal("apps.rollback", named(&id)).starts_with("NOT_FOUND"));
}

#[test]
fn new_snapshots_push_older_ones_only_into_the_trash() {
    let world = world();
    let oldest = Vec::from_iter((0..75).map(|_| take(&world))).remove(1);
    assert!(trash(&world).contains(&oldest));
    assert!(!has_discarded(&world));
}

#[test]
fn the_trash_of_a_removed_app_outlasts_it_and_then_goes() {
    let world = world();
    take(&world);
    world.run("apps.down", json!({"app": "shop", "volumes": true}));
    world.pass(10);
    let rows = || SNAPSHOTS.all(&world.bench.view()).unwrap().len();
    assert_eq!(rows(), 1);

    world.bench.advance(TRASH_MS);
    world.pass(2);
    assert_eq!(rows(), 0);
    assert!(TRASH.all(&world.bench.view()).unwrap().is_empty());
}

#[test]
fn what_a_restore_has_set_aside_waits_in_the_trash_too() {
    let world = world();
    world.up(shop("v2", "true"));
    world.run("apps.rollback", json!({"app": "shop", "withData": true}));
    world.pass(8);
    let [replaced, earlier] = snapshots(&world, &["/id"]).try_into().unwrap();
    for id in [&earlier, &replaced] {
        world.run("apps.deleteSnapshot", named(id));
    }
    assert_eq!(trash(&world), [replaced, earlier]);
}

#[test]
fn a_removed_app_that_is_deployed_again_is_told_of_its_data_in_the_trash() {
    let world = world();
    let id = take(&world);
    let volume = volumes::find(&world.bench.view(), "", "shop-db-1.data").unwrap().unwrap();
    world.run("apps.down", json!({"app": "shop", "volumes": true}));
    world.pass(10);
    world.bench.commit(|tx: &mut Tx| {
        let mut row = DiskRow::default();
        (row.node, row.id) = (volume.node.as_ref().unwrap().key(), volume.id.clone());
        (row.name, row.disk.trash_ms) = (volume.name.clone(), Some((1, 2)));
        Ok(tx.put(&DISKS, &row.key(), &row)?)
    });

    let warnings = world.up(shop("v1", "true"))["warnings"].to_string();
    assert!(warnings.contains("volume undelete") && warnings.contains(&volume.id), "{warnings}");
    let refusal = world.refusal("apps.rollback", named(&id));
    assert!(refusal.contains("is in volumes that were deleted"), "{refusal}");
    assert!(!world.up(shop("v2", "true"))["warnings"].to_string().contains("trash"));
}
