//! `SPEC-5`: the spec that an agent stores is the one that the control plane stored, although it travels as a delta.

use palisade_api::gateway::convert::spec_to_wire;
use palisade_contract::{NodeId, node_spec};
use palisade_proto::agent::NodeSpec;
use palisade_state::View;

use super::driver::Rig;

/// The whole spec that a message stands for, unless the replica has moved on to another.
pub(super) fn whole(view: &View, node: &NodeId, message: &NodeSpec) -> Option<NodeSpec> {
    let stored = spec_to_wire(&node_spec::read(view, node.as_str()).ok()??);
    is_same_version(&stored, message).then_some(stored)
}

fn is_same_version(one: &NodeSpec, other: &NodeSpec) -> bool {
    (one.generation, &one.hash, one.fence) == (other.generation, &other.hash, other.fence)
}

impl Rig {
    /// Checks a spec that the agent is about to store.
    pub(super) fn check_rebuilt(&self, spec: &NodeSpec) {
        let state = self.machine.state();
        let is_equal =
            state.whole.iter().find(|one| is_same_version(one, spec)).map(|one| one == spec);
        drop(state);
        if let Some(is_equal) = is_equal {
            self.fleet.eyes.verify("SPEC-5", is_equal, || {
                let (name, generation) = (&self.machine.name, spec.generation);
                format!("{name} stores a spec {generation} that differs from the control plane's")
            });
        }
    }
}
