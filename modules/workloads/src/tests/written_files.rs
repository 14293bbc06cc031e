//! A file ties no instance to a node until it is written, and is a shared volume from then on (`FILE-1`).

use palisade_contract::node::NodePhase;
use palisade_instances::{
    disks::{DISKS, DiskRow},
    volumes::{VOLUMES, VolumeRow},
};

use super::{volumes::set_phase, *};
use crate::{records::InstanceRow, written_files};

const BOTH: [&str; 2] = ["a", "b"];
const VOLUME: &str = "web_FILE-state";

fn world() -> World {
    let world = World::new(&BOTH);
    let drivers = ["docker", "docker.v2", "docker.v4"].map(str::to_owned);
    for node in BOTH {
        world.bench.change_node(node, &[palisade_capacity::NODES_KIND], |node| {
            node.facts.drivers.extend(drivers.clone());
        });
    }
    world
}

fn site(count: usize, text: &str, memory: &str) -> Value {
    json!({
        "name": "web", "count": count, "update": {"minHealthy": "0s"},
        "resources": {"cpumem": {"memory-request": memory}},
        "task": {"image": "site:1", "files": {"/state": text}, "fileVolumes": {"/state": {"name": "state"}}},
    })
}

fn settle(world: &World) {
    (0..3).for_each(|_| world.settle(&BOTH));
}

fn rows(world: &World) -> Vec<InstanceRow> {
    INSTANCES.all(&world.bench.view()).unwrap().into_iter().map(|(_, row)| row.value).collect()
}

/// The node of each instance, with a `*` if it holds the volume.
fn places(world: &World) -> Vec<String> {
    let describe = |row: &InstanceRow| {
        let mark = if row.volumes.contains_key(VOLUME) { "*" } else { "" };
        format!("{}{mark}", row.place.as_ref().map_or("-", |place| &place.node_name))
    };
    let mut all = Vec::from_iter(rows(world).iter().map(describe));
    all.sort();
    all
}

/// Records what the node of an instance reports when that has written the file.
fn write(world: &World, writer: &InstanceRow) {
    let place = writer.place.as_ref().unwrap();
    let mut volume = VolumeRow::new(&world.bench.context, &world.bench.view(), "", VOLUME.into());
    volume.node = Some(place.node.clone());
    volume.node_name.clone_from(&place.node_name);
    volume.used = true;
    let mut report =
        DiskRow { node: place.node.key(), id: volume.id.clone(), ..DiskRow::default() };
    report.disk.first_users = vec![writer.id.key()];

    world.bench.commit(|tx| {
        tx.put(&VOLUMES, &volume.id, &volume)?;
        tx.put(&DISKS, &report.key(), &report)?;
        written_files::announce_file(tx, &volume)
    });
    settle(world);
}

fn on(world: &World, node: &str) -> InstanceRow {
    rows(world).into_iter().find(|row| row.place.as_ref().unwrap().node_name == node).unwrap()
}

#[test]
fn an_unwritten_file_keeps_replicas_apart_and_lets_them_surge_and_fail_over() {
    let world = world();
    world.apply(site(2, "one", "1MiB"));
    settle(&world);
    assert_eq!(places(&world), ["a", "b"]);

    world.apply(site(2, "two", "2MiB"));
    world.bench.settle();
    assert!(rows(&world).len() > 2 && world.ready() == 2);
    settle(&world);

    set_phase(&world, "a", NodePhase::Lost);
    (0..3).for_each(|_| world.settle(&["b"]));
    assert_eq!((world.ready(), world.count(VOLUMES.name())), (2, 0));
}

#[test]
fn the_writer_keeps_running_and_the_others_join_it() {
    let world = world();
    world.apply(site(2, "one", "1MiB"));
    settle(&world);
    let writer = on(&world, "b");
    write(&world, &writer);

    assert_eq!(places(&world), ["b*", "b*"]);
    let same = |row: &InstanceRow| row.id == writer.id && row.generation == writer.generation;
    assert!(rows(&world).iter().any(same));
    assert_eq!(world.apply(site(2, "one", "1MiB"))["change"], "unchanged");

    // They wait for the node that has the file.
    set_phase(&world, "b", NodePhase::Lost);
    (0..3).for_each(|_| world.settle(&["a"]));
    assert_eq!(places(&world), ["b*", "b*"]);
}

#[test]
fn a_writer_whose_number_is_above_the_count_stays_and_then_stops_first() {
    let world = world();
    for memory in ["1MiB", "2MiB"] {
        world.apply(site(1, memory, memory));
        settle(&world);
    }
    let writer = rows(&world).remove(0);
    assert_eq!(writer.number, 2);
    write(&world, &writer);
    assert_eq!(rows(&world)[0].id, writer.id);

    let before = places(&world);
    world.apply(site(1, "2MiB", "3MiB"));
    world.bench.settle();
    assert_eq!(rows(&world).len(), 1, "SAFE-1");
    settle(&world);
    assert_eq!((world.ready(), places(&world)), (1, before));
}

#[test]
fn an_instance_that_does_not_fit_beside_the_file_keeps_serving_and_is_reported() {
    let world = world();
    world.apply(site(2, "one", "3GiB"));
    settle(&world);
    write(&world, &on(&world, "b"));

    assert_eq!(places(&world), ["a", "b*"]);
    let finding = written_files::finding(&world.bench.view()).unwrap().unwrap();
    assert!(finding.message.contains(&on(&world, "a").name), "{finding:?}");
}

#[test]
fn an_edit_of_a_written_file_is_refused() {
    let world = world();
    world.apply(site(1, "one", "1MiB"));
    settle(&world);
    write(&world, &rows(&world)[0]);

    let refusal = world.refusal(&site(1, "two", "1MiB"));
    assert!(refusal.contains("the edit of /state would be dropped"), "{refusal}");
}

#[test]
fn only_a_fixed_file_can_become_a_volume() {
    let mut spec = site(1, "one", "1MiB");
    spec["task"]["files"]["/state"] = json!({"secret": "key"});
    assert!(world().refusal(&spec).contains("fileVolumes"));
}
