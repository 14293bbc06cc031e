//! Which members may talk, and the reconciler that wakes the nodes that a change concerns.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use palisade_contract::{
    Context, NodeId, ReconcileContext, Reconciler, Result, Run, ShardBy, node_spec::invalidate,
};
use palisade_state::{Tx, View};
use palisade_workloads::network::is_isolated;

use crate::{
    node,
    records::{
        BY_TOPIC, INGRESS, ISOLATED, MEMBERS, NETWORK, PRIVATE, ROUTED, SERVICE, TENANT, USERS,
        index_entries, split_key,
    },
};

/// Its keys are topics, with or without [`MEMBERS_TOO`].
const KIND: &str = "network.wake";

/// Before a topic: its nodes also check their members.
const MEMBERS_TOO: &str = "!";
/// Stands for all nodes.
pub(crate) const EVERY_NODE: &str = "*";
/// Stands for the nodes whose plans list the addresses of all nodes.
pub(crate) const NODE_LIST: &str = "nodes";

/// The most nodes that one transaction wakes.
const BATCH_MAX: usize = 1000;

/// The topics whose members may talk with those of this one. The relation is symmetric.
pub(crate) fn counterparts(topic: &str) -> Vec<String> {
    if let Some(key) = topic.strip_prefix(SERVICE) {
        return vec![topic.to_owned(), format!("{USERS}{key}")];
    }
    Vec::from_iter(match topic.strip_prefix(USERS) {
        Some(key) => Some(format!("{SERVICE}{key}")),
        None if topic == ROUTED => Some(INGRESS.to_owned()),
        None if topic == INGRESS => Some(ROUTED.to_owned()),
        None => topic.starts_with(NETWORK).then(|| topic.to_owned()),
    })
}

/// The counterparts of all these topics.
pub(crate) fn counterparts_of<'a>(
    topics: impl IntoIterator<Item = &'a String>,
) -> BTreeSet<String> {
    topics.into_iter().flat_map(|topic| counterparts(topic)).collect()
}

/// The ids of the nodes that have a member under this topic in an index.
pub(crate) fn nodes_in(view: &View, index: &str, topic: &str) -> BTreeSet<String> {
    let entries = index_entries(view, MEMBERS.name(), index, &format!("{topic}\0"));
    entries.iter().map(|(_, key)| split_key(key).0.to_owned()).collect()
}

/// Has the plans of a topic's nodes built again after this transaction.
pub(crate) fn wake_plans(tx: &mut Tx, topic: &str) -> Result<()> {
    Ok(tx.enqueue(KIND, topic)?)
}

/// As [`wake_plans`], and the nodes also check their members.
pub(crate) fn wake_members(tx: &mut Tx, topic: &str) -> Result<()> {
    Ok(tx.enqueue(KIND, &format!("{MEMBERS_TOO}{topic}"))?)
}

/// Whether the nodes of a topic are yet to be woken.
pub(crate) fn is_pending(view: &View, topic: &str) -> bool {
    view.work(KIND, topic).is_some() || view.work(KIND, &format!("{MEMBERS_TOO}{topic}")).is_some()
}

fn concerned(cx: &Context, view: &View, topic: &str) -> Result<BTreeSet<String>> {
    if topic == EVERY_NODE {
        return Ok(cx.ports.nodes.get()?.list(view)?.iter().map(|node| node.id.key()).collect());
    } else if topic != NODE_LIST {
        return Ok(nodes_in(view, BY_TOPIC, topic));
    }
    let (mut nodes, mut last) = (nodes_in(view, BY_TOPIC, PRIVATE), (String::new(), false));
    nodes.extend(nodes_in(view, BY_TOPIC, ISOLATED));
    for (topic, key) in index_entries(view, MEMBERS.name(), BY_TOPIC, TENANT) {
        if last.0 != topic {
            let isolated = is_isolated(cx, view, topic.trim_start_matches(TENANT))?;
            last = (topic, isolated);
        }
        nodes.extend(last.1.then(|| split_key(&key).0.to_owned()));
    }
    Ok(nodes)
}

pub(crate) struct FanOut;

impl Reconciler for FanOut {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let topic = key.trim_start_matches(MEMBERS_TOO);
            let nodes = concerned(&cx.context, &cx.view(), topic)?;
            let nodes: Vec<NodeId> = nodes.iter().filter_map(|id| NodeId::parse(id)).collect();
            let wake = |tx: &mut Tx, batch: &[NodeId]| -> Result<()> {
                for id in batch {
                    invalidate(tx, id)?;
                    if topic != key {
                        tx.enqueue(node::KIND, id.as_str())?;
                    }
                }
                Ok(())
            };
            let mut batches = nodes.chunks(BATCH_MAX);
            let last = batches.next_back().unwrap_or_default();
            for batch in batches {
                cx.commit(|tx| wake(tx, batch)).await?;
            }
            cx.finish(|tx| wake(tx, last)).await?;
            Ok(Run::Done)
        })
    }
}
