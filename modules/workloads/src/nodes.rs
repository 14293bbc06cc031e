//! The reconciler that looks at nodes that changed: instances on a lost one are replaced once.

use futures::future::BoxFuture;
use palisade_contract::{
    Context, NodeId, ReconcileContext, Reconciler, Result, ShardBy, module::Run, node::NodePhase,
};
use palisade_state::{Tx, View};

use crate::{
    NODES_KIND, lost, per_node,
    records::{BY_NODE, INSTANCES},
    unreachable,
};

/// Replaces instances of lost nodes; its keys are node ids. Inventory wakes it.
#[derive(Debug, Default)]
pub struct NodeWatch;

impl Reconciler for NodeWatch {
    fn name(&self) -> &'static str {
        NODES_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Node
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let index = view.rows(&format!("{}#{BY_NODE}", INSTANCES.name()), &[], None);
        let mut nodes: Vec<&[u8]> =
            index.filter_map(|(row, _)| row.split(|byte| *byte == 0).next()).collect();
        nodes.dedup();
        Ok(nodes.into_iter().map(|id| String::from_utf8_lossy(id).into_owned()).collect())
    }

    fn is_settled(&self, cx: &Context, view: &View, key: &str) -> Result<bool> {
        let mut trial = Tx::new(view.clone());
        look(cx, &mut trial, key)?;
        Ok(trial.is_empty())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            if let Some(wait) = unreachable::wait(&cx.context, &cx.view(), key)? {
                return Ok(Run::After(wait));
            }
            cx.finish(|tx| look(&cx.context, tx, key)).await?;
            Ok(Run::Done)
        })
    }
}

fn look(cx: &Context, tx: &mut Tx, key: &str) -> Result<()> {
    crate::directory::node_changed(cx, tx, key)?;
    let Some(id) = NodeId::parse(key) else { return Ok(()) };
    // Through the transaction, so that nothing is given up once the node is back.
    let node = cx.ports.nodes.get()?.find_in(tx, key)?;
    if let Some(node) = &node {
        per_node::node_changed(cx, tx, node)?;
    }
    match node.as_ref().map(|node| node.phase) {
        None | Some(NodePhase::Retired | NodePhase::Lost) => {
            lost::handle(cx, tx, &id, node.as_ref())
        }
        Some(_) => {
            unreachable::mark(cx, tx, key)?;
            crate::blocked::move_unstarted(cx, tx, key)
        }
    }
}
