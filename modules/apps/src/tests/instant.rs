//! `snapshots: instant`, and the apps that have outgrown plain volumes.

use palisade_instances::{upkeep::Storage, volumes::VOLUMES};
use palisade_node_config::{Capabilities, Capability, snapshots::OUTGROWN};
use palisade_state::Tx;
use serde_json::{Value, json};

use super::{
    snapshots::{shop, snapshots, world},
    world::World,
};
use crate::{records::APPS, snapshots::manifest::Manifest};

fn give_btrfs(world: &World) {
    for node in ["a", "b"] {
        world.connect(node, &[Capability::InstantSnapshots.name()]);
    }
}

fn with_mode(mut document: Value, mode: &str) -> Value {
    document["snapshots"] = json!(mode);
    document
}

fn set_mode(world: &World, mode: &str) -> Value {
    let response = world.run("apps.setSnapshotMode", json!({"app": "shop", "mode": mode}));
    world.pass(30);
    assert_eq!(world.state(), "running");
    response
}

/// How the volumes that instances get are kept.
fn storage(world: &World) -> Vec<Storage> {
    let all = VOLUMES.all(&world.bench.view()).unwrap().into_iter().map(|(_, row)| row.value);
    all.filter(|volume| !volume.is_aside()).map(|volume| volume.storage()).collect()
}

fn settings(world: &World) -> (bool, bool) {
    let all = world.call("apps.snapshots", json!({"app": "shop"}));
    (all["instant"] == true, all["hourly"] == true)
}

fn findings(world: &World) -> String {
    json!(crate::snapshots::instant::undo_findings(&world.bench.view()).unwrap()).to_string()
}

#[test]
fn the_setting_converts_the_volumes_and_turns_hourly_snapshots_on_once() {
    let world = world();
    give_btrfs(&world);
    let response = set_mode(&world, "instant").to_string();
    for told in ["also turn on hourly ones", "halve the peak write rate", "in 1 GiB of new space"] {
        assert!(response.contains(told), "{told}: {response}");
    }
    assert_eq!((storage(&world), settings(&world)), (vec![Storage::Instant; 2], (true, true)));

    world.call("apps.setSnapshots", json!({"app": "shop", "hourly": false}));
    set_mode(&world, "plain");
    assert_eq!((storage(&world), settings(&world)), (vec![Storage::Plain; 2], (false, false)));
    set_mode(&world, "instant");
    assert_eq!(settings(&world), (true, false));
}

#[test]
fn only_a_deploy_that_names_the_setting_changes_it() {
    let world = world();
    give_btrfs(&world);
    world.up(with_mode(shop("v2", "true"), "instant"));
    world.pass(30);
    let from_before = snapshots(&world, &["/id"]).pop().unwrap();

    world.up(shop("v3", "true"));
    for back in [json!({"app": "shop"}), json!({"app": "shop", "snapshot": from_before})] {
        world.run("apps.rollback", back);
        world.pass(30);
        assert_eq!(
            (world.state().as_str(), storage(&world)),
            ("running", vec![Storage::Instant; 2])
        );
    }

    world.up(with_mode(shop("v3", "true"), "plain"));
    world.pass(30);
    assert_eq!(storage(&world), [Storage::Plain; 2]);
}

#[test]
fn a_new_app_gets_pools_at_once_and_a_preview_never() {
    let world = World::with_volumes();
    give_btrfs(&world);
    world.up(with_mode(shop("v1", "true"), "instant"));
    assert_eq!(storage(&world), [Storage::Instant; 2]);
    assert!(world.effects().iter().all(|effect| !effect.starts_with("copy")));

    let mut preview = with_mode(shop("v1", "true"), "instant");
    (preview["app"], preview["expires"]) = (json!("pr-1"), json!("1h"));
    world.up(preview);
    assert_eq!(storage(&world).iter().filter(|kind| **kind == Storage::Plain).count(), 2);
}

#[test]
fn a_node_without_btrfs_refuses_it_before_anything_changes() {
    for world in [world(), World::with_volumes()] {
        for node in ["a", "b"] {
            world.connect(node, &[&Capabilities::failover_lack("the kernel has no btrfs")]);
        }
        let refusal = world.refusal("apps.up", with_mode(shop("v1", "true"), "instant"));
        assert!(
            refusal.contains("cannot keep instant snapshots, because the kernel has no btrfs"),
            "{refusal}"
        );
    }

    let mut misplaced = shop("v1", "true");
    misplaced["workloads"][1]["snapshots"] = json!("instant");
    assert!(world().refusal("apps.up", misplaced).contains("a setting of the whole app"));
}

#[test]
fn the_command_leaves_a_stopped_service_stopped() {
    let world = world();
    give_btrfs(&world);
    world.run("workloads.scale", json!({"workload": "shop-worker", "count": 0}));
    world.run("apps.setSnapshotMode", json!({"app": "shop", "mode": "instant"}));
    world.pass(30);
    assert_eq!(storage(&world), [Storage::Instant; 2]);
    assert!(world.names("instances.list").iter().all(|name| !name.contains("worker")));
}

#[test]
fn an_app_that_has_outgrown_plain_volumes_is_told_so_until_it_has_an_undo_again() {
    let world = world();
    assert_eq!(findings(&world), "[]");
    world.failure_code.set(OUTGROWN);
    world.failing_work.set("copy on a");
    let deploy = world.up(shop("v2", "true"));

    let steps = world.call("jobs.steps", json!({"job": deploy["job"]})).to_string();
    for text in [steps, findings(&world)] {
        assert!(text.contains("has no undo") && text.contains("shop --instant on"), "{text}");
    }
    world.failing_work.set("");
    world.up(shop("v3", "true"));
    assert_eq!(findings(&world), "[]");
}

#[test]
fn a_volume_that_no_deploy_could_copy_is_reported_before_one_tries() {
    let world = world();
    let mut tx = Tx::new(world.bench.view());
    let (id, mut volume) = tx.scan(&VOLUMES, &[]).unwrap().remove(0);
    volume.upkeep.bytes = Some(10 << 30);
    tx.put(&VOLUMES, &id, &volume).unwrap();
    assert!(world.bench.store.apply(tx.build().unwrap().into()).unwrap().is_applied());
    assert!(findings(&world).contains("shop has no undo"), "{}", findings(&world));

    give_btrfs(&world);
    set_mode(&world, "instant");
    assert_eq!(findings(&world), "[]");
}

#[test]
fn a_restore_is_refused_unless_the_disk_and_the_other_pools_have_the_space() {
    let world = world();
    give_btrfs(&world);
    set_mode(&world, "instant");
    world.bench.commit(|tx| {
        for (id, mut volume) in tx.scan(&VOLUMES, &[])? {
            volume.upkeep.bytes = Some(1 << 30);
            tx.put(&VOLUMES, &id, &volume)?;
        }
        Ok(())
    });
    world.run("apps.snapshot", json!({"app": "shop"}));
    let snapshot = snapshots(&world, &["/id"]).remove(0);
    let restore = json!({"app": "shop", "snapshot": snapshot});
    let report = |returnable_bytes: u64| {
        let disk = json!({"sizeBytes": 10_u64 << 30, "freeBytes": 1 << 20, "returnableBytes": returnable_bytes});
        world.bench.nodes.set_file_systems(vec![serde_json::from_value(disk).unwrap()]);
    };

    report(0);
    let refusal = world.refusal("apps.rollback", restore.clone());
    assert!(refusal.contains("not enough space: the data needs"), "{refusal}");
    report(5 << 30);
    world.call("apps.rollback", restore);
}

#[test]
fn a_least_size_reaches_the_node_and_must_fit_the_size_of_a_pair() {
    let world = World::with_volumes();
    give_btrfs(&world);
    world.connect("a", &[]);
    let mut document = with_mode(shop("v1", "true"), "instant");
    document["workloads"][1]["minVolumeSize"] = json!("3GiB");
    world.up(document.clone());
    let options = json!(world.node_specs()[0].spec.instance_options).to_string();
    assert!(options.contains("sizeBytesMin") && options.contains("3221225472"), "{options}");

    document["workloads"][1]["failover"] = json!({"size": "2GiB"});
    assert!(world.refusal("apps.up", document).contains("must be at most failover.size"));
}

#[test]
fn the_manifest_of_a_backup_carries_the_setting() {
    let (world, _keys) = World::with_keys();
    give_btrfs(&world);
    world.up(shop("v1", "true"));
    for mode in ["instant", "plain"] {
        set_mode(&world, mode);
        let view = world.bench.view();
        let (_, app) = APPS.all(&view).unwrap().remove(0);
        let manifest = Manifest::new(&world.bench.context, &view, &app.value, "abcd1234").unwrap();
        assert_eq!(json!(manifest)["isInstant"], mode == "instant");
    }
}
