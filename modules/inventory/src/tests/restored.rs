use palisade_contract::{NodeId, node::NodePhase};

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
