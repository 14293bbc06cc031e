//! Whether an app can limit restarts yet.

use palisade_contract::{Context, Result, upgrade::require_release};
use palisade_inventory::NodeQuestions;
use palisade_node_config::Capability;
use palisade_state::View;

/// Whether all replicas and ready nodes support `maxRestarts`. Earlier releases ran Compose files without their limits,
/// and such a project must stay deployable during an upgrade.
///
/// # Errors
/// A record cannot be read.
pub fn limits_restarts(cx: &Context, view: &View) -> Result<bool> {
    let nodes = cx.ports.nodes.get()?.list(view)?;
    let mut ready = nodes.iter().filter(|node| node.applies_its_spec());
    Ok(require_release(view, 5, "`maxRestarts`").is_ok()
        && ready.all(|node| node.supports(Capability::Lifecycle)))
}
