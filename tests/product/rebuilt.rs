//! Which volumes a rebuilt cluster restores together, and on which node.

use futures::executor::block_on;
use palisade_contract::{NodeId, rebuild::Rebuild};
use palisade_instances::volumes::{VOLUMES, VolumeRow};
use serde_json::json;

use crate::world::{World, admin};

const OF_IMAGE: &str = "site-1.VOLUME-html";
const MOUNTED: &str = "site-1.uploads";

/// A rebuilt cluster with the node `new`, and an instance with two volumes. Their ids are in the order of `lost`, and
/// those that it leaves out are on the new node.
fn rebuilt(lost: &[&str]) -> World {
    let mut world = World::new();
    world.node("new", "");
    let node = world.cx.ports.nodes.get().unwrap().list(&world.view()).unwrap().remove(0);

    let store = json!({"store": "default", "url": "/nowhere", "password": "a-long-password"});
    world.done(&admin(), "volumeStores.set", &store);

    let old = NodeId::mint(&*world.cx.rt);
    for name in [OF_IMAGE, MOUNTED] {
        let (id, node, node_name) = match lost.iter().position(|other| *other == name) {
            Some(position) => (format!("vol_{position}"), &old, "old"),
            None => ("vol_restored".to_owned(), &node.id, "new"),
        };
        let row = json!({
            "id": id, "tenant": "", "name": name, "node": node, "nodeName": node_name, "used": true, "createdAtMs": 1,
        });
        let row: VolumeRow = serde_json::from_value(row).unwrap();
        block_on(world.cx.commit(|tx| Ok(tx.put(&VOLUMES, &row.id, &row)?))).unwrap();
    }

    let task = json!({
        "image": "site:1", "container": {"keepImageVolumes": true},
        "mounts": [{"volume": "uploads", "path": "/html/uploads"}],
    });
    world.done(&admin(), "workloads.apply", &json!({"name": "site", "task": task}));

    let mut rebuild = Rebuild::default();
    rebuild.as_of_ms = 1;
    block_on(world.cx.commit(|tx| rebuild.write(tx))).unwrap();
    world
}

/// A return to a snapshot gives the volumes new ids, in another order.
#[test]
fn the_volumes_of_an_instance_are_restored_together_whichever_is_older() {
    for lost in [[MOUNTED, OF_IMAGE], [OF_IMAGE, MOUNTED]] {
        let status = rebuilt(&lost).done(&admin(), "rebuild.get", &json!({}));

        let groups = status["lostVolumes"].as_array().unwrap();
        assert_eq!(groups.len(), 1, "{status}");
        assert_eq!(groups[0]["names"], json!([OF_IMAGE, MOUNTED]));
    }
}

#[test]
fn a_lost_volume_can_follow_one_that_is_back_on_the_only_node() {
    let world = rebuilt(&[OF_IMAGE]);

    let job = world.done(&admin(), "volumes.findBackups", &json!({"volume": OF_IMAGE}));

    assert_eq!(job["subject"], OF_IMAGE);
}
