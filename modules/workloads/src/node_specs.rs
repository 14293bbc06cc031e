//! Reads the stored node specs, which are what agents have been sent.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    InstanceId, NodeId, Result,
    node_spec::{self, NODE_SPEC_KIND},
};
use palisade_state::View;

/// The specs of nodes in a view, each read once.
pub(crate) struct Told {
    view: View,
    generations: BTreeMap<NodeId, u64>,
    instances: BTreeMap<NodeId, BTreeSet<InstanceId>>,
}

impl Told {
    pub fn new(view: View) -> Self {
        Self { view, generations: BTreeMap::new(), instances: BTreeMap::new() }
    }

    /// The generation of the node's spec; 0: it has none.
    pub fn generation(&mut self, node: &NodeId) -> Result<u64> {
        if !self.generations.contains_key(node) {
            let head = node_spec::head(&self.view, node.as_str())?;
            self.generations.insert(node.clone(), head.map_or(0, |head| head.generation));
        }
        Ok(self.generations[node])
    }

    /// Whether the node's spec holds an instance.
    pub fn holds(&mut self, node: &NodeId, instance: &InstanceId) -> Result<bool> {
        if !self.instances.contains_key(node) {
            self.instances
                .insert(node.clone(), node_spec::instance_ids(&self.view, node.as_str())?);
        }
        Ok(self.instances[node].contains(instance))
    }

    /// Whether no merge of the node's spec is due or running, so that the stored one is the newest.
    pub fn is_settled(&self, node: &NodeId) -> bool {
        self.view.work(NODE_SPEC_KIND, node.as_str()).is_none()
    }
}
