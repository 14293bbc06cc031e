//! Refuses `internal: true` for an app that is not on the cluster network, where it would block nothing.

use palisade_compose::{Conversion, Finding};
use palisade_contract::{Context, Result, node::Node, release::cluster_runs_present};
use palisade_state::View;
use palisade_workloads::network;

/// The keys that ask for an internal network, and do not get it. The converter has a note for each.
pub(super) fn without_effect(conversion: &Conversion) -> Vec<String> {
    let paths = conversion.app.notes.iter().map(|note| &note.path);
    let is_internal = |path: &&String| path.starts_with("networks.") && path.ends_with(".internal");
    paths.filter(is_internal).cloned().collect()
}

/// A refusal for each of these keys. `palisade dev` has no network, and must run the files that production runs.
pub(super) fn refusals(cx: &Context, view: &View, paths: Vec<String>) -> Result<Vec<Finding>> {
    if !cluster_runs_present(view) || cx.ports.nodes.get()?.list(view)?.iter().any(Node::is_of_dev)
    {
        return Ok(Vec::new());
    }

    let message = if network::is_enabled(cx, view)? {
        "would block no traffic, because the app is not on the cluster network; run `palisade up --join-network`"
    } else {
        "would block no traffic, because the cluster has no network; run `palisade network enable`, and then \
         `palisade up --join-network`"
    };
    Ok(paths.into_iter().map(|path| Finding { path, message: message.to_owned() }).collect())
}
