//! The nodes of a cluster that was rebuilt on new machines.
//!
//! Every former node is removed, so its agent has no access, and nothing waits for it. A new machine is a new node, with
//! the name, pool and labels by which specs chose a former one.

use std::collections::BTreeSet;

use palisade_contract::{
    NodeId, Result,
    node::Node,
    rebuild::{Rebuild, Successor},
};
use palisade_state::{Tx, View};

use crate::{
    NodeQuestions,
    identity::name_from_hostname,
    lifecycle,
    records::{NODES, live_node},
};

/// Leaves room for a number in a node's name.
const STEM_CHARS_MAX: usize = 56;

/// Gives each new machine the place of a former node, while there are any. A machine gets the node of its own name, or
/// else first one of those `with_data`.
///
/// # Errors
/// A record cannot be read.
pub fn successors(
    view: &View,
    hostnames: &[String],
    with_data: &BTreeSet<NodeId>,
) -> Result<Vec<Successor>> {
    let mut former = Vec::from_iter(NODES.all(view)?.into_iter().map(|(_, row)| row.value.node));
    former.retain(|node| node.is_member() && node.tenant.is_empty());
    former.sort_by_key(|node| (!with_data.contains(&node.id), node.joined_at_ms));

    let mut all = Vec::new();
    let mut unmatched = Vec::new();
    for hostname in hostnames {
        let name = name_from_hostname(hostname);
        match former.iter().position(|node| name.as_ref() == Some(&node.name)) {
            Some(position) => all.push(successor(hostname, former.remove(position))),
            None => unmatched.push(hostname),
        }
    }
    all.extend(unmatched.into_iter().zip(former).map(|(hostname, node)| successor(hostname, node)));
    Ok(all)
}

fn successor(hostname: &str, former: Node) -> Successor {
    let mut successor = Successor::default();
    hostname.clone_into(&mut successor.hostname);
    successor.name = former.name;
    successor.pool = former.pool;
    successor.labels = former.labels;
    successor
}

/// Removes a node of the old cluster.
///
/// # Errors
/// A record cannot be read or written.
pub fn remove_former(tx: &mut Tx, id: &NodeId) -> Result<()> {
    let Some(row) = live_node(tx, id)? else { return Ok(()) };
    lifecycle::retire(tx, &row, true, 0).map(drop)
}

/// The place that an unfinished rebuild keeps for a machine.
pub(crate) fn place_of(tx: &mut Tx, hostname: &str) -> Result<Option<Successor>> {
    let rebuild = Rebuild::read(tx.view())?.filter(|rebuild| !rebuild.is_finished);
    for place in rebuild.into_iter().flat_map(|rebuild| rebuild.successors) {
        if place.hostname == hostname && tx.by_index(&NODES, "name", &place.name)?.is_empty() {
            return Ok(Some(place));
        }
    }
    Ok(None)
}

/// A free name for a machine whose host name a rebuild has given to another machine's node. Any other name stays as it is.
pub(crate) fn avoid_inherited(tx: &mut Tx, name: String, hostname: &str) -> Result<String> {
    let places = Rebuild::read(tx.view())?.map(|rebuild| rebuild.successors).unwrap_or_default();
    let is_heir = |node: &Node| {
        node.facts.hostname != hostname
            && places
                .iter()
                .any(|place| place.name == name && place.hostname == node.facts.hostname)
    };
    if !tx.by_index(&NODES, "name", &name)?.iter().any(|(_, taken)| is_heir(&taken.node)) {
        return Ok(name);
    }

    let stem: String = name.chars().take(STEM_CHARS_MAX).collect();
    let mut number = 2;
    while !tx.by_index(&NODES, "name", &format!("{stem}-{number}"))?.is_empty() {
        number += 1;
    }
    Ok(format!("{stem}-{number}"))
}
