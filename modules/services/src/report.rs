//! Takes in what agents report of the instances of bundles.

use std::collections::BTreeMap;

use palisade_contract::{Context, NodeId, Result, node::NodeStatus};
use palisade_state::Tx;

use crate::{bundle::instance::is_ours, credentials, node::set_state, records::STATES};

const MESSAGE_CHARS_MAX: usize = 200;

pub fn take_in(cx: &Context, tx: &mut Tx, node: &NodeId, status: &NodeStatus) -> Result<()> {
    let ours = status.instances.iter().filter(|one| is_ours(&one.id));
    let short = |text: &str| text.chars().take(MESSAGE_CHARS_MAX).collect();
    let seen: BTreeMap<_, _> =
        ours.map(|one| (one.id.clone(), (one.phase, short(&one.message)))).collect();
    if seen.is_empty() && tx.view().row(STATES.name(), node.as_str().as_bytes()).is_none() {
        return Ok(());
    }
    credentials::observe(cx, tx, node, &seen)?;
    set_state(tx, node, |state| state.instances = seen)
}
