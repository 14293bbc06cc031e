use palisade_contract::{NodeId, node::NodePhase};
use serde_json::json;

use super::world::World;
use crate::{LOST_GRACE, RESTORE_GRACE, await_agent, lifecycle, nodes_to_await};

fn restored() -> (World, NodeId) {
    let world = World::new();
    let id = world.join("a").id;
    world.open(&id, 1);
    world.join("never-connected");
    assert_eq!(nodes_to_await(&world.view()).unwrap(), std::slice::from_ref(&id));
    world.commit(|tx| await_agent(tx, &id)).unwrap();
    (world, id)
}

fn phase_after(world: &World, id: &NodeId, ms: u64) -> NodePhase {
    world.store.advance(ms);
    world.commit(|tx| lifecycle::lose(tx, id, LOST_GRACE)).unwrap();
    world.node(id).phase
}

#[test]
fn after_a_restore_a_node_is_lost_only_when_the_longer_grace_ends() {
    let (world, id) = restored();
    assert_eq!(world.node(&id).session, None);
    assert_eq!(
        phase_after(&world, &id, lifecycle::millis(RESTORE_GRACE) - 1),
        NodePhase::Unhealthy
    );
    assert!(world.finding("nodes.awaited").unwrap().fix.contains("--server"));
    assert_eq!(phase_after(&world, &id, 1), NodePhase::Lost);
    assert_eq!(world.finding("nodes.awaited"), None);
}

#[test]
fn an_agent_that_has_returned_has_the_usual_grace_again() {
    let (world, id) = restored();
    let session = world.open(&id, 1);
    assert_eq!(world.finding("nodes.awaited"), None);
    world.close(&id, &session);
    assert_eq!(phase_after(&world, &id, lifecycle::millis(LOST_GRACE)), NodePhase::Lost);
}

#[test]
fn a_join_takes_over_a_node_only_if_it_was_readmitted_after_a_restore() {
    let (world, id) = restored();
    let join = |key, token| {
        let request = world.request(&world.token(1, token), key, "a");
        world.try_join(&request).ok().map(|node| node.id)
    };
    let readmit = || world.call("nodes.readmit", json!({"node": "a"})).unwrap();
    readmit();
    assert_eq!(join("new", json!({})), None, "its recorded key is current");
    world.commit(|tx| crate::expect_newer_key(tx, &id, 1)).unwrap();
    assert_eq!(join("new", json!({})), None, "the permission is from the backup");
    readmit();
    assert_eq!(join("new", json!({"pool": "other"})), None);
    assert_eq!(join("new", json!({"tenant": "acme"})), None);
    assert_eq!(join("new", json!({})), Some(id));
    assert_eq!(join("third", json!({})), None, "only once");
}
