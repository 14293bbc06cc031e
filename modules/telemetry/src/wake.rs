//! Rebuilds the specs of the nodes that a changed rule selects or selected.

use futures::future::BoxFuture;
use palisade_contract::{
    Context, ReconcileContext, Reconciler, Result, Run, ShardBy, node::Node, node_spec::invalidate,
};
use palisade_inventory::NodeQuestions;
use palisade_state::Tx;

use crate::rules::Rule;

pub(crate) const KIND: &str = "telemetry.wake";
/// The key for all nodes. Any other key is a label, as `key=value`.
const ALL: &str = "*";
/// Nodes that one transaction wakes at most.
const BATCH_MAX: usize = 2000;

/// Wakes at least the nodes that the rule selects.
pub(crate) fn selected(cx: &Context, tx: &mut Tx, rule: &Rule) -> Result<()> {
    match (&rule.node, rule.labels.first_key_value()) {
        (Some(name), _) => match cx.ports.nodes.get()?.find_in(tx, name)? {
            Some(node) => invalidate(tx, &node.id),
            None => Ok(()),
        },
        (None, Some((key, value))) => Ok(tx.enqueue(KIND, &format!("{key}={value}"))?),
        (None, None) => Ok(tx.enqueue(KIND, ALL)?),
    }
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
            let has_label = |node: &Node| {
                key.split_once('=')
                    .is_none_or(|(key, value)| node.labels.get(key).is_some_and(|own| own == value))
            };
            let mut nodes = cx.context.ports.nodes.get()?.list(&cx.view())?;
            nodes.retain(|node| node.is_member() && has_label(node));
            for batch in nodes.chunks(BATCH_MAX) {
                cx.commit(|tx| batch.iter().try_for_each(|node| invalidate(tx, &node.id))).await?;
            }
            Ok(Run::Done)
        })
    }
}
