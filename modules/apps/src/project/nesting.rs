//! Decides whether an app's mounted directories within others become parts of those volumes.
//!
//! Releases before 0.7.0 gave each its own volume. An app never leaves such a volume by itself, because its data is there.

use std::collections::BTreeSet;

use palisade_contract::{Context, Result, node::Capability};
use palisade_inventory::NodeQuestions;
use palisade_node_config::volume_names::{DIRECTORY_PREFIX, shared};
use palisade_state::View;
use palisade_workloads::apps::shared_volume_names;
use serde_json::{Value, json};

use crate::records::AppRow;

/// See [`palisade_compose::Options::joins_directories_except`].
pub(crate) fn joins_except(
    cx: &Context,
    view: &View,
    app: &AppRow,
) -> Result<Option<BTreeSet<String>>> {
    let running = app.last_good(cx, view)?;
    let document = match &running {
        Some(good) => app.document(view, good.version)?.unwrap_or_default(),
        None => app.last_document(view)?,
    };
    if !has_subpath(&json!(document)) && (running.is_some() || !is_supported(cx, view)?) {
        return Ok(None);
    }

    let (names, prefix) = (shared_volume_names(view, &app.tenant)?, shared(&app.name, ""));
    Ok(Some(
        names.iter().filter_map(|name| name.strip_prefix(&prefix)).map(str::to_owned).collect(),
    ))
}

/// Whether a directory is mounted as a part of another. The `subpath` of a named volume says nothing about that.
fn has_subpath(value: &Value) -> bool {
    let is_part = |mount: &Value| {
        let volume = mount["volume"].as_str().unwrap_or_default();
        mount.get("subpath").is_some() && format!("{volume}-").starts_with(DIRECTORY_PREFIX)
    };
    match value {
        Value::Array(items) => items.iter().any(|item| is_part(item) || has_subpath(item)),
        Value::Object(fields) => fields.values().any(has_subpath),
        _ => false,
    }
}

/// A project must stay deployable with agents that do not run as root.
fn is_supported(cx: &Context, view: &View) -> Result<bool> {
    let mut nodes = cx.ports.nodes.get()?.list(view)?;
    nodes.retain(|node| node.applies_its_spec() && node.capabilities().has_driver("docker"));
    Ok(!nodes.is_empty() && nodes.iter().all(|node| node.supports(Capability::Subpaths)))
}
