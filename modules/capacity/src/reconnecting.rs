//! A request waits briefly for a node whose agent is away, before it costs money or takes another's place. Such a node
//! is usually well: its agent restarts, or is leaving a replica that has frozen.

use palisade_contract::{Context, Result, ports::Demand};
use palisade_inventory::NodeQuestions;
use palisade_state::View;

use crate::request;

/// It counts from the request, so that a fleet in which some agent is always away delays nothing for longer.
const WAIT_MS: u64 = 15_000;

/// Whether a request that has been pending since this wall-clock time should wait for a node to reconnect.
pub(crate) fn is_awaited(
    cx: &Context,
    view: &View,
    demand: &Demand,
    since_ms: u64,
) -> Result<bool> {
    if view.clock().wall_ms.abs_diff(since_ms) >= WAIT_MS {
        return Ok(false);
    }
    for node in cx.ports.nodes.get()?.disconnected(view)? {
        if node.is_in_service() && node.schedulable && request::allows(demand, &node)? {
            return Ok(true);
        }
    }
    Ok(false)
}
