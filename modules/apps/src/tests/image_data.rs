//! The volume for an image's `VOLUME` in the jobs that move and replace an app's data.

use palisade_instances::volumes::{VOLUMES, VolumeRow};
use palisade_plan::Capability;
use palisade_workloads::volume_users::{give_to_next_instance, moves_in_drain};
use serde_json::{Value, json};

use super::world::{World, lines, spec};

const OF_IMAGE: &str = "shop-queue-1.VOLUME-data";

fn shop(has_queue: bool) -> Value {
    let mounts = json!([{"volume": "data", "path": "/named"}]);
    let db = spec("db", "db", &json!({"task": {"image": "db:1", "mounts": mounts}}));
    let task =
        json!({"image": "queue:1", "container": {"keepImageVolumes": true}, "mounts": mounts});
    let queue = spec("queue", "queue", &json!({"task": task}));
    json!({"app": "shop", "workloads": if has_queue { vec![db, queue] } else { vec![db] }})
}

/// Only the node `a` takes instances.
fn world() -> World {
    let world = World::with_volumes();
    for node in ["a", "b"] {
        world.connect(node, &[Capability::ImageVolumes.name()]);
    }
    world.bench.nodes.change("b", |node| node.schedulable = false);
    world
}

impl World {
    fn row_of(&self, name: &str) -> Option<VolumeRow> {
        palisade_instances::volumes::find(&self.bench.view(), "", name).unwrap()
    }

    /// Deploys `queue`, and gives it a volume for its `VOLUME` that has a backup.
    fn add_queue(&self) {
        self.up(shop(true));
        let named = self.row_of("shop-queue-1.data").unwrap();
        let (cx, view) = (&self.bench.context, self.bench.view());
        let mut copy = VolumeRow::new(cx, &view, "", format!("{OF_IMAGE}~restored"));
        (copy.node, copy.node_name, copy.used) = (named.node, named.node_name, true);
        copy.upkeep.last_backup = serde_json::from_value(json!({"id": "0000abcd"})).unwrap();

        self.bench.commit(|tx| {
            let mut copy = copy.clone();
            give_to_next_instance(tx, &mut copy)?;
            copy.name = OF_IMAGE.to_owned();
            Ok(tx.put(&VOLUMES, &copy.id, &copy)?)
        });
        self.pass(5);
        assert_eq!(self.call("volumes.get", json!({"volume": OF_IMAGE}))["state"], "attached");
    }
}

#[test]
fn it_moves_with_the_named_volumes_of_its_instance() {
    let world = world();
    world.add_queue();
    world.bench.nodes.change("b", |node| node.schedulable = true);

    world.call("volumes.move", json!({"volume": "shop-queue-1.data", "to": "b"}));
    world.pass(10);

    assert_eq!(world.row_of(OF_IMAGE).unwrap().node_name, "b");
    assert_eq!(world.call("volumes.get", json!({"volume": OF_IMAGE}))["state"], "attached");
}

#[test]
fn a_drain_moves_it_only_while_an_instance_will_get_it() {
    let world = world();
    world.add_queue();
    let moves = || moves_in_drain(&world.bench.view(), &world.row_of(OF_IMAGE).unwrap()).unwrap();
    assert!(moves());

    world.run("apps.down", json!({"app": "shop"}));
    assert!(!moves());
    world.up(shop(true));
    assert!(!moves(), "`down` has given that data up");
}

#[test]
fn it_returns_with_a_service_that_a_restore_has_removed() {
    let world = world();
    world.up(shop(false));
    world.run("apps.snapshot", json!({"app": "shop"}));
    let snapshots = || world.call("apps.snapshots", json!({"app": "shop"}))["snapshots"].take();
    let restore = |id: &str| {
        world.call("apps.rollback", json!({"app": "shop", "snapshot": id}));
        world.pass(10);
        assert_eq!(world.state(), "running");
    };
    let before_queue = lines(&snapshots(), &["/id"]).remove(0);
    world.add_queue();

    restore(&before_queue);
    assert_eq!(snapshots()[0]["cause"], "restore");
    restore(&lines(&snapshots(), &["/id"]).remove(0));

    assert_eq!(world.call("volumes.get", json!({"volume": OF_IMAGE}))["state"], "attached");
}
