//! Wakes the nodes that depend on something.
//!
//! A node records the topics that it read when it resolved, and resolves once more after it has recorded a new one. So a
//! change wakes only the nodes that need it, and misses none.

use futures::future::BoxFuture;
use palisade_contract::{
    NodeId, ReconcileContext, Reconciler, Result, Run, ShardBy, node_spec::invalidate,
};
use palisade_state::{Tx, View};

use crate::{
    NODES_KIND,
    records::{ANY_NODE, INTERESTS},
};

const KIND: &str = "services.wake";

/// Nodes that one transaction wakes at most.
const BATCH_MAX: usize = 2000;

/// The topic of all bundles' definitions.
pub(crate) const BUNDLES_TOPIC: &str = "*bundles";

/// The topic of the contributions to a provision. That of its providers is its [`crate::records::scoped`] name.
pub(crate) fn contributions_topic(tenant: &str, provision: &str) -> String {
    format!("{tenant}/+{provision}")
}

pub(crate) fn has_interest(view: &View, topic: &str) -> bool {
    let prefix = format!("{topic}/");
    let first = view.rows(INTERESTS.name(), prefix.as_bytes(), None).next();
    first.is_some_and(|(key, _)| key.starts_with(prefix.as_bytes()))
}

/// Resolves a node again, and rebuilds its spec.
pub(crate) fn node(tx: &mut Tx, node: &NodeId) -> Result<()> {
    tx.enqueue(NODES_KIND, node.as_str())?;
    invalidate(tx, node)
}

/// Wakes a topic's nodes after this transaction. The topic [`ANY_NODE`] has all nodes.
pub(crate) fn later(tx: &mut Tx, topic: &str) -> Result<()> {
    Ok(tx.enqueue(KIND, topic)?)
}

/// Wakes the topics' nodes in this transaction, as far as they fit into it.
pub(crate) fn now(tx: &mut Tx, topics: &[String], only_endpoints: bool) -> Result<()> {
    let mut left = BATCH_MAX;
    for topic in topics {
        let interests = tx.scan(&INTERESTS, format!("{topic}/").as_bytes())?;
        let Some(rest) = left.checked_sub(interests.len()) else {
            later(tx, topic)?;
            continue;
        };
        left = rest;
        for (_, interest) in interests {
            match interest.resolves || !only_endpoints {
                true => node(tx, &interest.node)?,
                false => invalidate(tx, &interest.node)?,
            }
        }
    }
    Ok(())
}

/// Wakes any number of nodes.
pub(crate) async fn all(cx: &ReconcileContext, nodes: &[NodeId]) -> Result<()> {
    for batch in nodes.chunks(BATCH_MAX) {
        cx.commit(|tx| batch.iter().try_for_each(|id| node(tx, id))).await?;
    }
    Ok(())
}

/// Wakes a topic's nodes; its keys are topics.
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
            let view = cx.view();
            let nodes: Vec<NodeId> = if key == ANY_NODE {
                cx.context.ports.nodes.get()?.list(&view)?.into_iter().map(|one| one.id).collect()
            } else {
                let rows = INTERESTS.with_prefix(&view, format!("{key}/").as_bytes())?;
                rows.into_iter().map(|(_, row)| row.value.node).collect()
            };
            all(cx, &nodes).await?;
            Ok(Run::Done)
        })
    }
}
