//! The reconciler of nodes that changed. It records on their instances that they are unreachable or lost, and wakes their
//! workloads, whose planner decides what follows.

use std::{collections::BTreeSet, time::Duration};

use futures::future::BoxFuture;
use palisade_contract::{
    Context, NodeId, ReconcileContext, Reconciler, Result, ShardBy,
    module::Run,
    node::{InstancePhase, Node},
};
use palisade_instances::{Absence, Event, Seen};
use palisade_state::{Tx, View};

use crate::{
    cache::Cache,
    discovery,
    plan::slots,
    records::{
        BY_NODE, INSTANCES, InstanceRow, NODES_KIND, PER_NODE, RECONCILE_KIND, Rows, WORKLOADS,
    },
    status::unreachable,
    store, versions,
};

/// The most instances that one transaction changes.
const BATCH_MAX: usize = 200;

/// Its keys are node ids. Inventory wakes it.
#[derive(Debug, Default)]
pub(crate) struct NodeWatch;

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
        inspect(cx, &mut trial, key)?;
        Ok(trial.is_empty())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let left =
                NodeId::parse(key).map(|id| unreachable::in_ms(&cx.context, &cx.view(), &id));
            if let Some(ms) = left.transpose()?.flatten().filter(|ms| *ms > 0) {
                return Ok(Run::After(Duration::from_millis(ms)));
            }

            cx.finish(|tx| {
                palisade_instances::pairs::node_changed(tx, key)?;
                inspect(&cx.context, tx, key)
            })
            .await?;
            Ok(Run::Done)
        })
    }
}

pub(crate) fn inspect(cx: &Context, tx: &mut Tx, key: &str) -> Result<()> {
    discovery::node_changed(cx, tx, key)?;
    let Some(id) = NodeId::parse(key) else { return Ok(()) };

    let (view, nodes) = (tx.view().clone(), cx.ports.nodes.get()?);
    // Through the transaction, so that nothing is marked as lost once the node is back.
    let node = nodes.find_in(tx, key)?;
    let rows = Cache::of(cx).on_node(&view, &id)?;
    let absence = Absence::of(node.as_ref());
    if let Some(node) = &node {
        wake_per_node(tx, node, &rows)?;
    }
    let is_away = unreachable::is_away(cx, &view, &id)?;
    let is_stuck = absence.is_none() && nodes.problem(&view, &id)?.is_some();

    let mut woken = BTreeSet::new();
    let mut changed = 0;
    let now_ms = view.clock().now_ms;
    // Finished work stays where it ran, and is not run again.
    for before in rows.values().filter(|row| !(row.is_live() && row.has_finished())) {
        let mut row = before.clone();
        match absence {
            // `WL-4`: its last report came just before the loss, and the planner has not seen it yet.
            Some(_) if has_ended(&view, before)? => _ = row.instance.apply(Event::Finish, now_ms),
            Some(absence) => row.instance.lose(absence, now_ms),
            None if is_stuck
                && row.is_live()
                && row.seen == Seen::default()
                && row.volumes.is_empty() =>
            {
                row.instance.apply(Event::Lose, now_ms);
            }
            None => {
                let is_stale = is_away && row.is_live() && row.seen.pid > 0;
                row.instance.set_unreachable(is_stale);
            }
        }

        if (absence.is_some() || row != *before) && woken.insert(&before.workload) {
            tx.enqueue(RECONCILE_KIND, row.workload.as_str())?;
        }
        if row == *before {
            continue;
        } else if changed == BATCH_MAX {
            return Ok(tx.enqueue(NODES_KIND, key)?);
        }

        changed += 1;
        store::save(cx, tx, before, Some(&row))?;
        announce(tx, before, &row, absence.is_some() && !row.has_finished());
    }
    Ok(())
}

fn has_ended(view: &View, row: &InstanceRow) -> Result<bool> {
    Ok(row.may_have_finished()
        && versions::get(view, &row.workload, row.version)?
            .is_some_and(|own| row.stays_down_under(&own.spec)))
}

fn announce(tx: &mut Tx, before: &InstanceRow, row: &InstanceRow, is_lost: bool) {
    let mut seen = row.seen.clone();
    if is_lost && before.is_live() && before.can_be_controlled() {
        store::publish(tx, "instance.lost", row, &seen);
    } else if row.is_ready() && row.unreachable {
        seen.phase = InstancePhase::Unhealthy;
        seen.code = unreachable::CODE.to_owned();
        seen.message = unreachable::MESSAGE.to_owned();
        store::publish(tx, "instance.unhealthy", row, &seen);
    } else if row.is_ready() {
        store::publish(tx, "instance.healthy", row, &seen);
    }
}

/// Wakes the workloads with `mode: perNode` that a change of this node may concern.
fn wake_per_node(tx: &mut Tx, node: &Node, rows: &Rows) -> Result<()> {
    for (id, workload) in WORKLOADS.by_index(tx.view(), PER_NODE, &node.pool)? {
        let (spec, of) = (&workload.value.spec, &workload.value.id);
        let has_one = rows.values().any(|row| row.workload == *of && row.is_live());
        // Without an instance here, one may be missing or may wait for this node in vain.
        if !has_one || !slots::keeps(spec, node) {
            tx.enqueue(RECONCILE_KIND, &id)?;
        }
    }
    Ok(())
}
