//! Refuses the keys of a project that would not be honoured. An app keeps those that its deployed files have.

use palisade_compose::{App, Finding};
use palisade_contract::{Context, Result, node::Node};
use palisade_state::View;
use palisade_workloads::network;

/// A refusal for each such key of `app` that is new. `deployed` converts the deployed files, if there are any.
pub(super) fn refusals(
    cx: &Context,
    view: &View,
    app: &App,
    deployed: impl FnOnce() -> Option<App>,
) -> Result<Vec<Finding>> {
    let mut found = keys(cx, view, app)?;
    if found.is_empty() {
        return Ok(Vec::new());
    }
    if let Some(deployed) = deployed() {
        let kept = keys(cx, view, &deployed)?;
        found.retain(|key| !kept.contains(key));
    }
    Ok(found)
}

fn keys(cx: &Context, view: &View, app: &App) -> Result<Vec<Finding>> {
    Ok([app.unhonoured.clone(), open_internal_networks(cx, view, app)?].concat())
}

/// The keys that ask for an internal network, and do not get it. The converter has a note for each.
fn open_internal_networks(cx: &Context, view: &View, app: &App) -> Result<Vec<Finding>> {
    let paths = app.notes.iter().map(|note| &note.path);
    let is_internal = |path: &&String| path.starts_with("networks.") && path.ends_with(".internal");
    let paths = Vec::from_iter(paths.filter(is_internal).cloned());
    // `palisade dev` has no network, and must run the files that production runs.
    if paths.is_empty() || cx.ports.nodes.get()?.list(view)?.iter().any(Node::is_of_dev) {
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
