//! Reconcilers for nodes whose grace period is over, and for sessions whose replica died.

use std::time::Duration;

use futures::future::BoxFuture;
use palisade_contract::{
    NodeId, Periodic, ReconcileContext, Reconciler, Result, ShardBy, module::Run, node::NodePhase,
};
use palisade_state::{Tx, View, key::after_prefix};

use crate::{
    lifecycle,
    records::{NODES, NODES_BY_REPLICA, ids_under, live_node, phase_word},
};

/// Maximum number of sessions closed in one transaction.
const ORPHANS_MAX: usize = 100;
/// Maximum number of transactions in one run. A later run handles the rest.
const PASSES_MAX: usize = 20;
const ORPHANS_EVERY: Duration = Duration::from_secs(5);

/// Declares nodes lost that had no session for the whole grace. Keys are node ids.
pub(crate) struct LostNodes {
    pub lost_grace: Duration,
}

impl LostNodes {
    /// Applies the node's due transitions. Returns the milliseconds until the next one.
    fn advance(&self, tx: &mut Tx, id: &NodeId) -> Result<Option<u64>> {
        Ok(crate::returning::end(tx, id)?.or(lifecycle::lose(tx, id, self.lost_grace)?))
    }
}

impl Reconciler for LostNodes {
    fn name(&self) -> &'static str {
        lifecycle::NODES_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Node
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let away = NODES.by_index(view, "phase", phase_word(NodePhase::Unhealthy))?;
        Ok(away.into_iter().map(|(id, _)| id).collect())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let Some(id) = NodeId::parse(key) else { return Ok(Run::Done) };
            let mut look = Tx::new(cx.view());
            if let Some(left_ms) = self.advance(&mut look, &id)? {
                return Ok(Run::After(Duration::from_millis(left_ms)));
            }
            if look.is_empty() {
                return Ok(Run::Done);
            }
            // The node may have reconnected and disconnected since the check. Then nothing is written, and the work
            // item stays queued because that disconnect enqueued it again.
            cx.finish(|tx| self.advance(tx, &id).map(drop)).await?;
            Ok(Run::Done)
        })
    }
}

/// Closes the sessions of replicas that have no live worker, which starts their nodes' grace period. It has a single
/// key.
pub(crate) struct OrphanedSessions {
    pub lost_grace: Duration,
}

impl Reconciler for OrphanedSessions {
    fn name(&self) -> &'static str {
        "inventory.sessions"
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::None
    }

    fn periodic(&self) -> Vec<Periodic> {
        vec![Periodic { key: "all".to_owned(), every: ORPHANS_EVERY }]
    }

    fn keys(&self, _view: &View) -> Result<Vec<String>> {
        Ok(vec!["all".to_owned()])
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            for _ in 0..PASSES_MAX {
                if cx.cancelled.is_cancelled() {
                    break;
                }
                let orphans = orphans(&cx.view())?;
                // The leader ends the workers of a replica on a dead machine early. That replica's agents must
                // not look like a mass loss while they move.
                if orphans.is_empty() || crate::deaths::is_recent(&cx.view())? {
                    return Ok(Run::Done);
                }
                cx.commit(|tx| {
                    for id in &orphans {
                        self.take_away(tx, id)?;
                    }
                    Ok(())
                })
                .await?;
            }
            Ok(Run::Again)
        })
    }
}

impl OrphanedSessions {
    fn take_away(&self, tx: &mut Tx, id: &NodeId) -> Result<()> {
        let Some(row) = live_node(tx, id)? else { return Ok(()) };
        let replica = row.node.session.as_ref().map(|session| session.replica.to_string());
        match replica {
            Some(replica) if !tx.view().worker_lives(&replica) => {
                lifecycle::disconnect(tx, &row, self.lost_grace)
            }
            _ => Ok(()),
        }
    }
}

/// Nodes whose session is held by a dead replica, at most [`ORPHANS_MAX`]. While all replicas are alive, this reads one
/// index row per replica, however many nodes there are.
fn orphans(view: &View) -> Result<Vec<NodeId>> {
    let mut start: Vec<u8> = vec![];
    loop {
        let first = view.rows(NODES_BY_REPLICA, &start, None).next();
        let Some((row, _)) = first else { return Ok(vec![]) };
        let replica: Vec<u8> = row.iter().copied().take_while(|byte| *byte != 0).collect();
        let replica = String::from_utf8_lossy(&replica).into_owned();
        if !view.worker_lives(&replica) {
            let mut held = ids_under(view, NODES_BY_REPLICA, &replica);
            held.truncate(ORPHANS_MAX);
            return Ok(held);
        }
        let Some(next) = after_prefix(&[replica.as_bytes(), &[0]].concat()) else {
            return Ok(vec![]);
        };
        start = next.to_vec();
    }
}
