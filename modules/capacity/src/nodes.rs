//! The reconciler that looks at nodes that changed.

use futures::future::BoxFuture;
use palisade_contract::{
    Context, ReconcileContext, Reconciler, Result, ShardBy, module::Run, node_spec,
};
use palisade_inventory::NodeQuestions;
use palisade_state::{Tx, View};

use crate::{
    Engine, NODES_KIND, PLACER_KIND, PLUGINS_KIND,
    ledger::{LEDGERS, Ledger, RESOURCES},
    pending,
};

/// Wakes the placer when a node changed and a request is pending, and deletes the records of a node that is gone.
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
        let keys = view.rows(LEDGERS.name(), &[], None);
        Ok(keys.map(|(key, _)| String::from_utf8_lossy(key).into_owned()).collect())
    }

    fn is_settled(&self, cx: &Context, view: &View, key: &str) -> Result<bool> {
        let mut trial = Tx::new(view.clone());
        follow(&*Engine::of(cx)?, &mut trial, &key.to_owned())?;
        Ok(trial.is_empty())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let engine = Engine::of(&cx.context)?;
            cx.finish(|tx| follow(&engine, tx, &key.to_owned())).await?;
            Ok(Run::Done)
        })
    }
}

fn follow(engine: &Engine, tx: &mut Tx, id: &String) -> Result<()> {
    let view = tx.view().clone();
    let resources = RESOURCES.get(&view, id)?.map(|row| row.value);
    let found = engine.nodes.find(&view, id)?;
    let Some(node) = found.filter(NodeQuestions::is_member) else {
        if tx.get(&LEDGERS, id)?.is_some() {
            tx.delete(&LEDGERS, id)?;
        }
        match resources {
            Some(row) if row.plugins.is_empty() => tx.delete(&RESOURCES, id)?,
            Some(row) => tx.enqueue(PLUGINS_KIND, &row.pool)?,
            None => {}
        }
        return Ok(());
    };
    let is_known = |name: &String| {
        let offer = node.capabilities().resource_offers().remove(name.as_str());
        let state = resources.as_ref().and_then(|row| row.plugins.get(name));
        state.is_some_and(|state| state.offer.as_deref() == offer)
    };
    if !engine.manager.plugins().keys().all(is_known) {
        tx.enqueue(PLUGINS_KIND, &node.pool)?;
    }
    // The cores that unpinned instances share depend on the node's capacity.
    if !Ledger::of(&view, id)?.pinned.is_empty() {
        node_spec::invalidate(tx, &node.id)?;
    }
    // A request that is made after this view wakes the placer itself, which sees the node then.
    if pending::is_possible(&view, &node.pool) {
        tx.enqueue(PLACER_KIND, &node.pool)?;
    }
    Ok(())
}
