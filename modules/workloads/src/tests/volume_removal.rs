//! `volumes.remove` while a workload has unfinished work.

use palisade_contract::node::NodePhase;

use super::{
    volumes::{db, set_phase, upgrade},
    *,
};

const NODES: [&str; 3] = ["a", "b", "c"];

fn world() -> World {
    let world = World::new(&NODES);
    NODES.iter().for_each(|node| upgrade(&world, node));
    world
}

#[test]
fn a_new_volume_follows_the_newest_placement_while_the_rollout_is_halted() {
    let world = world();
    let on = |nodes: &[&str]| with(db(1, "v1"), &json!({"placement": {"includes": nodes}}));
    world.apply(on(&["a"]));
    world.settle(&NODES);
    world.apply(on(&["a", "b"]));
    world.settle(&NODES);
    world.apply(on(&["c"]));
    world.settle(&NODES);
    assert_eq!(world.workload("db")["status"]["rollout"]["state"], "halted");

    set_phase(&world, "a", NodePhase::Lost);
    world.settle(&["b", "c"]);
    world.call("volumes.remove", json!({"volume": "db-1.data", "force": true})).unwrap();
    world.settle(&["b", "c"]);
    let volume = world.call("volumes.get", json!({"volume": "db-1.data"})).unwrap();
    assert_eq!(volume["nodeName"], "c");
    assert_eq!(world.lines(), ["db-1 c healthy"]);
}

#[test]
fn a_detached_volume_that_a_workload_will_attach_is_removed_only_by_force() {
    let mut world = world();
    world.apply(db(1, "v1"));
    world.settle(&NODES);
    world.call("workloads.remove", json!({"workload": "db"})).unwrap();
    world.settle(&NODES);
    // The reconciler has not attached it again yet.
    world.apply(db(1, "v2"));
    world.bench.context = world.bench.context.clone().with_registry(&world.registry);
    let remove =
        |force: bool| world.call("volumes.remove", json!({"volume": "db-1.data", "force": force}));
    let needed = "volume db-1.data is needed by workload/db";
    assert_eq!(remove(false).unwrap_err().detail, needed, "SAFE-7");
    remove(true).unwrap();
}

#[test]
fn a_removed_machine_that_joins_again_has_the_data_of_an_images_volume() {
    let world = World::new(&[]);
    let join = || {
        world.bench.node("a", 4000, 4 * GIB);
        let drivers = ["docker", "docker.v4"];
        world.change_node("a", |node| node.facts.drivers.extend(drivers.map(str::to_owned)));
    };
    join();
    world.apply(
        json!({"name": "db", "task": {"image": "db:1", "container": {"keepImageVolumes": true}}}),
    );
    world.bench.settle();
    let mut status = world.status_of("a");
    status.instances[0].code = palisade_node_config::instance::IMAGE_VOLUME.into();
    world.report_as("a", &status);
    world.bench.settle();
    let left = crate::volume_users::with_image_data(&world.bench.view(), &world.node_id("a"));
    assert_eq!(left.unwrap(), [(String::new(), "db-1".to_owned())]);

    world.change_node("a", |node| (node.phase, node.name) = (NodePhase::Retired, "removed".into()));
    world.bench.settle();
    join();
    world.bench.settle();
    let task = world.told("a").spec.instance_options.into_values().next().unwrap();
    assert_eq!(task.settings.container.image_volumes_of, Some(status.instances[0].id.key()));
}

#[test]
fn the_deleted_source_of_a_move_is_found_by_the_name_that_it_was_listed_with() {
    let bench = &world().bench;
    let node = bench.nodes.change("a", |_| {});
    let mut row = palisade_instances::disks::DiskRow::default();
    (row.node, row.id, row.name) = (node.key(), "vol_01cr6v55".into(), "db-1.data~old".into());
    row.disk.trash_ms = Some((1, 2));
    bench.commit(|tx| Ok(tx.put(&palisade_instances::disks::DISKS, &row.key(), &row)?));
    let name = "db-1.data~old-cr6v55";
    let found = crate::volumes::trash::find_deleted(&bench.context, &bench.view(), name, None);
    assert_eq!(found.unwrap().name, name);
}
