//! Instances whose agent has left are listed as unhealthy until it returns or their node is lost.

use palisade_contract::{Context, NodeId, Result};
use palisade_state::View;

/// The code of such an instance.
pub(crate) const CODE: &str = "NODE_UNREACHABLE";

/// Its message.
pub(crate) const MESSAGE: &str = "the agent of its node is disconnected; see `palisade node ls`";

/// An agent that restarts or moves to another replica is back sooner.
const AFTER_MS: u64 = 2000;

/// Milliseconds until the node's instances count as unreachable; nothing if its agent has not left.
pub(crate) fn in_ms(cx: &Context, view: &View, node: &NodeId) -> Result<Option<u64>> {
    let left_at = cx.ports.nodes.get()?.agent_left_at(view, node)?;
    Ok(left_at.map(|at_ms| (at_ms + AFTER_MS).saturating_sub(view.clock().now_ms)))
}

/// Whether the node's agent has been gone for longer than a restart takes.
pub(crate) fn is_away(cx: &Context, view: &View, node: &NodeId) -> Result<bool> {
    Ok(in_ms(cx, view, node)? == Some(0))
}
