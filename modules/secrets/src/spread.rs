//! Propagates a new version of a secret to the nodes whose specs refer to it, and to the reconcilers that follow it.

use std::sync::Arc;

use futures::future::BoxFuture;
use palisade_contract::{
    NodeId, ReconcileContext, Reconciler, Result, Run, SecretRef, ShardBy, node_spec,
};
use palisade_state::Tx;

use crate::Modules;

/// The work queue kind. Its keys are `<tenant>/<name>`.
pub(crate) const SPREAD_KIND: &str = "secrets.spread";
/// The maximum number of node specs that one transaction invalidates.
const NODES_MAX: usize = 500;

/// Invalidates the spec of every node that uses a secret, in batches.
pub(crate) struct Spread(pub Arc<Modules>);

impl Reconciler for Spread {
    fn name(&self) -> &'static str {
        SPREAD_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let Some((tenant, name)) = key.split_once('/') else { return Ok(Run::Done) };
            let secret = SecretRef { secret: name.to_owned() };
            for module in self.0.0.get().map_or(&[][..], Vec::as_slice) {
                let work = module.secret_work(&cx.view(), tenant, &secret)?;
                for some in work.chunks(NODES_MAX) {
                    cx.commit(|tx| {
                        Ok(some.iter().try_for_each(|(kind, key)| tx.enqueue(kind, key))?)
                    })
                    .await?;
                }
            }
            let users = self.0.users(&mut Tx::new(cx.view()), tenant, &secret)?;
            let nodes: Vec<NodeId> = users.nodes.into_iter().collect();
            for some in nodes.chunks(NODES_MAX) {
                if cx.cancelled.is_cancelled() {
                    return Ok(Run::Again);
                }
                let wake = |tx: &mut Tx| some.iter().try_for_each(|n| node_spec::invalidate(tx, n));
                cx.commit(wake).await?;
            }
            Ok(Run::Done)
        })
    }
}
