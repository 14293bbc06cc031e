//! Removing a node that holds instances.

use std::{collections::BTreeMap, sync::Arc};

use palisade_contract::{
    Code, Context, InstanceId, NodeId, Result,
    input::Problems,
    node::{Node, NodePhase},
    ports::{Allocation, Capacity, Demand, Misfit, NodeCapacity},
};
use palisade_state::{Tx, View};
use serde_json::{Value, json};

use super::world::World;

/// A fake allocation ledger that reports this many instances on every node.
struct Holds(u64);

impl Capacity for Holds {
    fn demand(&self, _tx: &mut Tx, _demand: &Demand) -> Result<()> {
        Ok(())
    }

    fn release(&self, _tx: &mut Tx, _id: &InstanceId) -> Result<()> {
        Ok(())
    }

    fn allocation(&self, _view: &View, _id: &InstanceId) -> Result<Option<Allocation>> {
        Ok(None)
    }

    fn node(&self, _view: &View, _node: &NodeId) -> Result<NodeCapacity> {
        Ok(NodeCapacity { allocations: self.0, ..NodeCapacity::default() })
    }

    fn check(&self, _: &BTreeMap<String, Value>, _at: &str, _problems: &mut Problems) {}

    fn dry_run(
        &self,
        _cx: &Context,
        _view: &View,
        _demand: &Demand,
        _count: u32,
    ) -> Result<(Vec<String>, Vec<Misfit>)> {
        Ok((vec![], vec![]))
    }
}

fn holding(instances: u64) -> (World, NodeId) {
    let world = World::new();
    world.cx.ports.capacity.fill(Arc::new(Holds(instances))).unwrap();
    let id = world.join("a").id;
    (world, id)
}

fn removed(world: &World) -> Value {
    let view = world.view();
    let (_, event) = view.events(1).find(|(_, event)| &*event.kind == "node.removed").unwrap();
    serde_json::from_slice(&event.data).unwrap()
}

#[test]
fn removing_a_connected_node_with_instances_requires_force() {
    let (world, id) = holding(3);
    let session = world.open(&id, 1);
    for phase in [NodePhase::Ready, NodePhase::Unhealthy] {
        assert_eq!(world.node(&id).phase, phase);
        let refused = world.call("nodes.remove", json!({"node": "a"})).unwrap_err();
        assert_eq!(refused.code, Code::InvalidState);
        assert!(refused.detail.contains("has 3 instances"), "{}", refused.detail);
        assert!(refused.hint.unwrap().contains("--force"));
        world.close(&id, &session);
    }
    world.call("nodes.remove", json!({"node": "a", "force": true})).unwrap();
    assert_eq!(world.node(&id).phase, NodePhase::Retired);
    let event = removed(&world);
    assert_eq!((&event["forced"], &event["instances"]), (&json!(true), &json!(3)));
}

#[test]
fn empty_and_never_connected_nodes_are_removed_without_force() {
    let (world, id) = holding(0);
    world.open(&id, 1);
    world.call("nodes.remove", json!({"node": "a"})).unwrap();
    assert_eq!(removed(&world)["forced"], json!(false));
    let (world, _) = holding(3);
    world.call("nodes.remove", json!({"node": "a"})).unwrap();
}

#[test]
fn a_lost_node_is_removed_without_force() {
    let (world, id) = holding(3);
    let session = world.open(&id, 1);
    world.close(&id, &session);
    world.store.advance(31_000);
    world.beat("1");
    world.run("inventory.nodes", id.as_str());
    assert_eq!(world.node(&id).phase, NodePhase::Lost);
    world.call("nodes.remove", json!({"node": "a"})).unwrap();
}

/// Needs whichever of so many nodes is the last.
struct LastOf(usize);

impl crate::LabelGuard for LastOf {
    fn admit(&self, _: &Context, _: &View, _: &Node, _: &Node) -> Result<()> {
        Ok(())
    }

    fn needs(&self, _: &Context, _: &View, _: &NodeId, going: &[NodeId]) -> Result<Option<String>> {
        Ok((going.len() + 1 == self.0).then(|| "is the last".to_owned()))
    }
}

#[test]
fn a_needed_node_is_removed_only_by_force() {
    let (world, _) = holding(0);
    world.cx.provide::<dyn crate::LabelGuard>(Arc::new(LastOf(1))).unwrap();
    let remove = |force: bool| world.call("nodes.remove", json!({"node": "a", "force": force}));
    assert_eq!(remove(false).unwrap_err().detail, "node a is the last");
    remove(true).unwrap();
}

#[test]
fn the_guard_prepares_for_labels_that_an_agent_changes() {
    #[derive(Default)]
    struct Counts(std::sync::Mutex<Vec<usize>>);

    impl crate::LabelGuard for Counts {
        fn admit(&self, _: &Context, _: &View, _: &Node, _: &Node) -> Result<()> {
            unreachable!("an agent is not refused for its labels")
        }

        fn prepare(&self, _: &Context, _: &mut Tx, _: &Node, after: &Node) -> Result<()> {
            self.0.lock().unwrap().push(after.labels.len());
            Ok(())
        }
    }

    let ((world, id), seen) = (holding(0), Arc::new(Counts::default()));
    world.cx.provide::<dyn crate::LabelGuard>(seen.clone()).unwrap();
    let mut facts = world.node(&id).facts;
    world.open(&id, 1);
    facts.labels = [("edge".to_owned(), "yes".to_owned())].into();
    world.open_with(&id, 1, &facts);
    facts.labels.clear();
    world.commit(|tx| world.nodes.facts_changed(tx, &id, &facts)).unwrap();
    assert_eq!(*seen.0.lock().unwrap(), [1, 0]);
}
