//! Asks nodes whether the images of workloads were built or loaded again under their tags.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::join_all;
use palisade_contract::{
    Code, Context, Error, NodeId, Result, Warnings, instance_options::PullPolicy,
};
use palisade_history_wire::Question;
use palisade_instances::node_history::ask_all;
use palisade_state::{View, port::timeout};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Current;
use crate::lookup::instances_of;

/// Clients wait 8 s for a response to begin.
const ASK_LIMIT: Duration = Duration::from_secs(5);
/// How many of a workload's nodes are asked. All of them need the same image.
const NODES_MAX: usize = 3;

/// The tags that mean another image on the nodes than the one that runs.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct MovedTags {
    /// The new digest of each such tag.
    pub images: BTreeMap<String, String>,
    /// The images without a registry that could not be checked, and why.
    pub warnings: Warnings,
}

/// The tag of a workload that has run, unless each deploy pulls it.
fn tag(workload: &Current) -> Option<&String> {
    let task = &workload.spec.task;
    let is_checked = task.container.pull != PullPolicy::Always && !workload.digest.is_empty();
    task.image.as_ref().filter(|image| is_checked && !image.contains('@'))
}

/// Asks the nodes of these workloads, all at once. No registry is contacted.
pub async fn moved_tags(cx: &Context, view: &View, workloads: &[Current]) -> Result<MovedTags> {
    let mut by_node: BTreeMap<(NodeId, String), BTreeSet<(String, String)>> = BTreeMap::new();
    let mut local = BTreeSet::new();
    for workload in workloads {
        let Some(tag) = tag(workload) else { continue };
        let mut rows = instances_of(view, &workload.id)?;
        rows.retain(|row| row.is_live());
        rows.sort_by_key(|row| !row.can_be_controlled());
        for place in rows.iter().filter_map(|row| row.place.as_ref()).take(NODES_MAX) {
            let tags = by_node.entry((place.node.clone(), place.node_name.clone())).or_default();
            tags.insert((tag.clone(), workload.digest.clone()));
        }
        if workload.spec.task.container.pull == PullPolicy::Never || !workload.digest.contains('@')
        {
            local.insert(tag);
        }
    }

    let mut asking = Vec::new();
    for ((node, _), tags) in &by_node {
        asking.push(ask(cx, node, Question::MovedTags(tags.iter().cloned().collect())));
    }

    let responses = join_all(asking).await;
    let mut moved = MovedTags::default();
    for (((_, node), tags), response) in by_node.iter().zip(responses) {
        match response {
            Ok(mut images) => {
                images.retain(|(tag, _)| tags.iter().any(|(asked, _)| asked == tag));
                moved.images.extend(images);
            }
            Err(Error { detail, .. }) => {
                for (tag, _) in tags.iter().filter(|(tag, _)| local.contains(tag)) {
                    moved.warnings.push_harmless(format!(
                        "cannot check whether {tag} was rebuilt on node {node}: {detail}"
                    ));
                }
            }
        }
    }
    Ok(moved)
}

async fn ask(cx: &Context, node: &NodeId, question: Question) -> Result<Vec<(String, String)>> {
    let response = timeout(&*cx.rt, ASK_LIMIT, ask_all(cx, node, &question)).await;
    response.unwrap_or_else(|| Err(Error::new(Code::Unavailable, "it does not respond")))
}
