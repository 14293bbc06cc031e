//! The autoscaler starts no drain that cannot end.

use std::sync::Arc;

use palisade_capacity::moves::{Blocker, Move, Mover, Occupant, Progress};
use palisade_contract::{Context, InstanceId, NodeId, Result};
use palisade_state::{Tx, View};

use super::cloud;
use crate::cluster::has_blocked_instance;

/// Each node runs this instance, and nothing else.
struct OneInstance(Occupant, Option<Blocker>);

impl Mover for OneInstance {
    fn request(&self, _: &mut Tx, _: &InstanceId, _: &Move) -> Result<()> {
        unreachable!("a check moves nothing")
    }

    fn cancel(&self, _: &mut Tx, _: &InstanceId) -> Result<()> {
        unreachable!("a check moves nothing")
    }

    fn progress(&self, _: &Context, _: &View, _: &InstanceId) -> Result<Progress> {
        Ok(Progress::Staying)
    }

    fn preview(&self, _: &Context, _: &View, _: &InstanceId) -> Result<Option<Blocker>> {
        Ok(self.1.clone())
    }

    fn allowance(&self, _: &Context, _: &View, _: &str) -> Result<usize> {
        Ok(0)
    }

    fn occupants(&self, _: &View, _: &NodeId) -> Result<Vec<Occupant>> {
        Ok(vec![self.0.clone()])
    }
}

fn is_kept(per_node: bool, blocker: Option<Blocker>) -> bool {
    let world = cloud();
    let cx = &world.bench.context;
    let occupant = Occupant {
        id: InstanceId::mint(&*cx.rt),
        name: "serial-1".to_owned(),
        tenant: String::new(),
        per_node,
        has_volume: false,
    };
    cx.provide::<dyn Mover>(Arc::new(OneInstance(occupant, blocker))).unwrap();
    has_blocked_instance(cx, &world.bench.view(), &NodeId::mint(&*cx.rt)).unwrap()
}

/// A workload that stops first has two instances, and a user has stopped the other one.
#[test]
fn a_node_is_kept_while_a_disruption_budget_holds_its_instance() {
    let budget = Blocker::Budget("serial has 1 healthy instances and must keep 1".to_owned());
    assert!(is_kept(false, Some(budget.clone())));
    assert!(!is_kept(false, None));
    assert!(!is_kept(true, Some(budget)), "an instance of `mode: perNode` does not move");
}
