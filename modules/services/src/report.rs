//! Takes in what agents report of their plans and of the instances of bundles.

use std::collections::BTreeMap;

use palisade_contract::{Context, NodeId, Result, node::NodeStatus};
use palisade_state::Tx;

use crate::{bundle::instance::is_ours, credentials, node::set_state, records::STATES};

const MESSAGE_CHARS_MAX: usize = 200;
const FAILURES_MAX: usize = 20;
const FAILURE_CHARS_MAX: usize = 500;

pub(crate) fn take_in(cx: &Context, tx: &mut Tx, node: &NodeId, status: &NodeStatus) -> Result<()> {
    let ours = status.instances.iter().filter(|one| is_ours(&one.id));
    let short = |text: &str| text.chars().take(MESSAGE_CHARS_MAX).collect();
    let seen: BTreeMap<_, _> =
        ours.map(|one| (one.id.clone(), (one.phase, short(&one.message)))).collect();
    let failures =
        status.conditions.iter().filter(|one| one.code.starts_with("PLAN_")).take(FAILURES_MAX);
    let failures: Vec<String> = failures
        .map(|one| {
            format!("{}: {}", one.code, one.message).chars().take(FAILURE_CHARS_MAX).collect()
        })
        .collect();
    if seen.is_empty()
        && failures.is_empty()
        && tx.view().row(STATES.name(), node.as_str().as_bytes()).is_none()
    {
        return Ok(());
    }
    credentials::observe(cx, tx, node, &seen)?;
    set_state(tx, node, |state| (state.instances, state.failures) = (seen, failures))
}
