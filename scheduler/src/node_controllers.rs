//! The node controllers: merge what modules contribute into each node's NodeSpec.
//!
//! # Invariants
//! - `SPEC-1` The generation rises if and only if the merged spec's hash changes.
//! - `SPEC-2` What is stored has a fence of this life of the cluster: after a restore or a recovery each spec gets one,
//!   or a node that acted on a later spec of the old life would never hear of the restored one.
//! - `I4` (its half) A spec is stored under the lease of its node's shard, with that lease's fence,
//!   so that fences of a node's specs never fall.

use std::sync::{Arc, OnceLock, Weak};

use futures::future::BoxFuture;
use palisade_contract::{
    Context, Error, Module, ReconcileContext, Reconciler, Registry, Result, ShardBy,
    module::Run,
    node::{Node, NodePhase},
    node_spec::{
        self, HEADS, Head, NODE_SPEC_KIND, NODE_SPECS, NodeSpecPart, NodeSpecRecord, PAGES,
        TEMPLATE_KIND, TEMPLATES,
    },
    rebuild::Rebuild,
};
use palisade_state::{Declared, Tx, View};

/// The built-in module `node-controllers`. It asks every registered module, so it is told of the
/// registry once that is made.
#[derive(Default)]
pub struct NodeControllers {
    reconciler: Arc<Merge>,
}

#[derive(Default)]
struct Merge {
    modules: OnceLock<Vec<Weak<dyn Module>>>,
}

impl NodeControllers {
    /// Says which modules to ask. A second call changes nothing.
    pub fn bind(&self, registry: &Registry) {
        let modules = registry.modules().iter().map(Arc::downgrade).collect();
        self.reconciler.modules.get_or_init(|| modules);
    }
}

impl Module for NodeControllers {
    fn name(&self) -> &'static str {
        "node-controllers"
    }

    fn on_registered(&self, registry: &Registry) {
        self.bind(registry);
    }

    fn tables(&self) -> Vec<Declared> {
        vec![NODE_SPECS.declared(), HEADS.declared(), PAGES.declared(), TEMPLATES.declared()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![self.reconciler.clone(), Arc::new(SweepTemplates)]
    }
}

impl Merge {
    fn merged(&self, cx: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        let modules = self.modules.get().ok_or_else(|| {
            Error::internal("the node controllers were not given the module registry")
        })?;
        let modules = modules.iter().filter_map(Weak::upgrade);
        let parts: Result<Vec<_>> =
            modules.map(|module| module.node_spec(cx, view, node)).collect();
        let mut spec = NodeSpecPart::merged(parts?);
        if Rebuild::is_rehearsal(view)? {
            crate::rehearsal::confine(&mut spec);
        }
        Ok(spec)
    }
}

impl Reconciler for Merge {
    fn name(&self) -> &'static str {
        NODE_SPEC_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Node
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        Ok(node_spec::nodes(view))
    }

    fn is_settled(&self, cx: &Context, view: &View, key: &str) -> Result<bool> {
        let Some((node, stored)) = node(cx, view, key)?.zip(node_spec::head(view, key)?) else {
            return Ok(false);
        };
        let epoch = view.formation().map_or(0, |formation| formation.epoch);
        Ok(stored.fence.epoch == epoch && stored.hash == self.merged(cx, view, &node)?.hash()?)
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            cx.finish(|tx| {
                let view = tx.view().clone();
                let Some(node) = node(&cx.context, &view, key)? else {
                    return node_spec::remove(tx, key);
                };
                let stored = node_spec::head(&view, key)?;
                let spec = self.merged(&cx.context, &view, &node)?;
                let hash = spec.hash()?;
                let is_same = |stored: &Head| stored.hash == hash;
                // SPEC-2
                let is_ours = |stored: &Head| stored.fence.epoch == cx.fence().epoch;
                if stored.as_ref().is_some_and(|stored| is_same(stored) && is_ours(stored)) {
                    return Ok(());
                }
                let rise = u64::from(!stored.as_ref().is_some_and(is_same));
                let generation = stored.map_or(0, |stored| stored.generation) + rise;
                let record = NodeSpecRecord { generation, hash, fence: cx.fence(), spec };
                if !node_spec::write(tx, key, record)? {
                    node_spec::invalidate(tx, &node.id)?;
                }
                Ok(())
            })
            .await?;
            Ok(Run::Done)
        })
    }
}

/// Deletes the templates that no spec uses.
struct SweepTemplates;

impl Reconciler for SweepTemplates {
    fn name(&self) -> &'static str {
        TEMPLATE_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let rows = view.rows(TEMPLATES.name(), &[], None);
        Ok(rows.map(|(key, _)| String::from_utf8_lossy(key).into_owned()).collect())
    }

    fn is_settled(&self, _: &Context, view: &View, key: &str) -> Result<bool> {
        let mut trial = Tx::new(view.clone());
        node_spec::sweep_template(&mut trial, key)?;
        Ok(trial.is_empty())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            cx.finish(|tx| node_spec::sweep_template(tx, key)).await.map(|_| Run::Done)
        })
    }
}

fn node(cx: &Context, view: &View, id: &str) -> Result<Option<Node>> {
    Ok(cx.ports.nodes.get()?.find(view, id)?.filter(|node| node.phase != NodePhase::Retired))
}
