//! A mass loss of nodes is more likely a network fault than dead machines, so their instances are not replaced.

use std::{collections::BTreeMap, time::Duration};

use futures::future::BoxFuture;
use palisade_contract::{
    Context, Finding, ReconcileContext, Reconciler, Result, Severity, ShardBy, module::Run,
    node::Node,
};
use palisade_inventory::NodeQuestions;
use palisade_state::{Tx, View};

use crate::{cache::Cache, records::NODES_KIND};

const KIND: &str = "workloads.outage";
/// Nodes that disconnect within this time of each other are lost at once.
const WINDOW_MS: u64 = 5 * 60 * 1000;
/// Fewer nodes are never a mass loss, however small their pool is.
const NODES_MIN: usize = 3;
const POLL_MS: u64 = 5000;
const BATCH_MAX: usize = 1000;

/// How many nodes are part of a mass loss, and how many their pool has.
struct Extent {
    lost: usize,
    size: usize,
}

/// The mass loss that this node is part of, if any. Cordoning a node accepts its loss.
fn extent(cx: &Context, view: &View, away: &[Node], node: &Node) -> Result<Option<Extent>> {
    let since = |node: &Node| node.away_since_ms().unwrap_or(0);
    let is_with_it = |other: &&Node| {
        other.id != node.id
            && other.schedulable
            && other.pool == node.pool
            && since(other).abs_diff(since(node)) <= WINDOW_MS
    };
    // `away` can be a second old, and then lacks a node whose machine has just died.
    let lost = 1 + away.iter().filter(is_with_it).count();
    if !node.schedulable || lost < NODES_MIN {
        return Ok(None);
    }

    let size = cx.ports.nodes.get()?.pool_size(view, &node.pool)?;
    Ok((lost * 3 > size).then_some(Extent { lost, size }))
}

/// Whether a lost node is part of a mass loss.
pub(crate) fn includes(cx: &Context, view: &View, node: &Node) -> Result<bool> {
    Ok(extent(cx, view, &Cache::of(cx).disconnected(cx, view)?, node)?.is_some())
}

/// Has the lost nodes of a pool inspected again when its mass loss ends.
pub(crate) fn watch(tx: &mut Tx, pool: &str) -> Result<()> {
    Ok(tx.enqueue_after(KIND, pool, POLL_MS)?)
}

/// The extent of the mass loss in each pool that has one.
fn all(cx: &Context, view: &View, away: &[Node]) -> Result<BTreeMap<String, Extent>> {
    // Nodes that disconnected in the same second have the same answer.
    let lost = away.iter().filter(|node| !node.is_presumed_running() && node.schedulable);
    let samples: BTreeMap<_, _> =
        lost.map(|node| ((&node.pool, node.away_since_ms().map(|ms| ms / 1000)), node)).collect();

    let mut found = BTreeMap::new();
    for node in samples.into_values() {
        if !found.contains_key(&node.pool)
            && let Some(extent) = extent(cx, view, away, node)?
        {
            found.insert(node.pool.clone(), extent);
        }
    }
    Ok(found)
}

pub(crate) fn findings(cx: &Context, view: &View) -> Result<Vec<Finding>> {
    let away = cx.ports.nodes.get()?.disconnected(view)?;
    let finding = |(pool, Extent { lost, size }): (String, Extent)| {
        Finding {
        check: "workloads.mass-loss".to_owned(),
        severity: Severity::Error,
        message: format!(
            "{lost} of the {size} nodes of pool {pool} were lost at once, so their instances are not replaced"
        ),
        fix: "restore the network between them and the replicas; if a node is really down, `palisade node cordon NAME` \
              has its instances replaced"
            .to_owned(),
        count: u64::try_from(lost).ok(),
    }
    };
    Ok(all(cx, view, &away)?.into_iter().map(finding).collect())
}

/// Waits for the end of a pool's mass loss, and then wakes the nodes that are still lost. Its keys are pools.
pub(crate) struct Watch;

impl Reconciler for Watch {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Pool
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, pool: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let view = cx.view();
            let mut away = cx.context.ports.nodes.get()?.disconnected(&view)?;
            away.retain(|node| node.pool == pool);
            if !all(&cx.context, &view, &away)?.is_empty() {
                return Ok(Run::After(Duration::from_millis(POLL_MS)));
            }

            for batch in away.chunks(BATCH_MAX) {
                let wake = |tx: &mut Tx| {
                    batch.iter().try_for_each(|node| Ok(tx.enqueue(NODES_KIND, node.id.as_str())?))
                };
                cx.commit(wake).await?;
            }
            Ok(Run::Done)
        })
    }
}
