//! Gives a pool's latest revision to its nodes in waves (`HOST-5`). The first wave is one node.

use std::{collections::BTreeSet, time::Duration};

use futures::future::BoxFuture;
use palisade_contract::{
    Context, NodeId, ReconcileContext, Reconciler, Result, Run, ShardBy, node::Node,
    node_spec::invalidate,
};
use palisade_inventory::NodeQuestions;
use palisade_state::{Tx, View};
use serde_json::json;

use crate::records::{POOLS, PoolRow, REPORTS, SETTINGS, State, TARGETS, key};

pub(crate) const KIND: &str = "hosts.rollout";
const POLL: Duration = Duration::from_secs(1);
/// How long a node may take for a change.
const WAVE_LIMIT_MS: u64 = 600_000;
/// Rows that one transaction cleans up, or nodes that it wakes.
const BATCH_MAX: usize = 1000;

pub(crate) struct Rollout;

impl Reconciler for Rollout {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        Ok(POOLS.all(view)?.into_iter().map(|(pool, _)| pool).collect())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, pool: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let mut next = Run::Done;
            cx.commit(|tx| step(&cx.context, tx, pool).map(|run| next = run)).await?;
            Ok(next)
        })
    }
}

pub(crate) fn nodes_of(cx: &Context, view: &View, pool: &str) -> Result<Vec<Node>> {
    let mut nodes = cx.ports.nodes.get()?.list(view)?;
    nodes.retain(|node| node.pool == pool && node.is_member());
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(nodes)
}

fn step(cx: &Context, tx: &mut Tx, pool: &str) -> Result<Run> {
    let Some(before) = tx.get(&POOLS, &pool.to_owned())? else { return Ok(Run::Done) };
    if before.state != State::Rolling {
        return clean_up(cx, tx, pool, &before);
    }
    let (mut row, now_ms) = (before.clone(), tx.view().clock().now_ms);
    match judge(cx, tx.view(), &row)? {
        Verdict::Waiting(why) => (row.message, row.passed_ms) = (why, None),
        Verdict::Failed(why) => (row.state, row.message) = (State::Halted, why),
        Verdict::Passed => {
            let pause_ms =
                if row.wave.is_empty() { 0 } else { u64::from(row.pause_seconds) * 1000 };
            match now_ms >= *row.passed_ms.get_or_insert(now_ms) + pause_ms {
                true => next_wave(cx, tx, pool, &mut row)?,
                false => row.message = "watching the nodes of the last wave".to_owned(),
            }
        }
    }
    if row != before {
        tx.put(&POOLS, &pool.to_owned(), &row)?;
    }
    if row.state == State::Rolling {
        return Ok(Run::After(POLL));
    }
    let kind = if row.state == State::Done { "host-config.applied" } else { "host-config.halted" };
    let data = json!({ "pool": pool, "revision": row.revision, "message": row.message });
    tx.publish(kind, "", format!("host-config/{pool}"), &data);
    Ok(Run::Again)
}

enum Verdict {
    Passed,
    Waiting(String),
    Failed(String),
}

/// How the current wave stands.
fn judge(cx: &Context, view: &View, row: &PoolRow) -> Result<Verdict> {
    let mut verdict = Verdict::Passed;
    for id in &row.wave {
        let node = cx.ports.nodes.get()?.find(view, id.as_str())?;
        let name = node.as_ref().map_or(id.as_str(), |node| &node.name);
        let Some(node) = node.as_ref().filter(|node| node.is_presumed_running()) else {
            return Ok(Verdict::Failed(format!("node {name} has disappeared during the change")));
        };
        let report = REPORTS.get(view, &id.key())?.map(|one| one.value);
        match report.filter(|report| report.revision == row.revision) {
            Some(report)
                if !report.failure.is_empty()
                    && !palisade_state::planted::named("host-failure-ignored") =>
            {
                return Ok(Verdict::Failed(format!("node {name}: {}", report.failure)));
            }
            Some(report) if !report.drift.is_empty() => {
                return Ok(Verdict::Failed(format!(
                    "on node {name} it did not last: {}",
                    report.drift
                )));
            }
            Some(_) if node.has_current_reports() => {}
            _ if view.clock().now_ms > row.began_ms + WAVE_LIMIT_MS => {
                return Ok(Verdict::Failed(format!(
                    "node {name} has not applied it within 10 minutes"
                )));
            }
            _ => verdict = Verdict::Waiting(format!("waiting for node {name}")),
        }
    }
    Ok(verdict)
}

fn next_wave(cx: &Context, tx: &mut Tx, pool: &str, row: &mut PoolRow) -> Result<()> {
    let view = tx.view().clone();
    let settings = SETTINGS.get(&view, &key(pool, row.revision))?;
    let needs = settings.map(|one| one.value.needs()).unwrap_or_default();
    let (mut due, mut away) = (Vec::new(), 0);
    for node in nodes_of(cx, &view, pool)? {
        let target = TARGETS.get(&view, &key(pool, &node.id))?.map_or(0, |one| one.value);
        if target == row.revision {
            continue;
        }
        if node.can_be_asked() {
            // A node that has an unproven revision is the best test of its correction.
            due.push((target <= row.proven, node.id));
        } else {
            away += 1;
        }
    }
    if due.is_empty() && away > 0 && row.wave.is_empty() && !needs.is_empty() {
        row.message = "waiting for a connected node to try it on".to_owned();
        return Ok(());
    }
    due.sort_by_key(|(is_untouched, _)| *is_untouched);
    let size = if row.wave.is_empty() { 1 } else { row.parallel as usize };
    row.wave = due.into_iter().take(size).map(|(_, id)| id).collect();
    (row.began_ms, row.passed_ms, row.message) = (view.clock().now_ms, None, String::new());
    for id in &row.wave {
        tx.put(&TARGETS, &key(pool, id), &row.revision)?;
        invalidate(tx, id)?;
    }
    if row.wave.is_empty() {
        (row.state, row.proven) = (State::Done, row.revision);
        if !palisade_state::planted::named("unconfigured-node-used") {
            palisade_capacity::pools::require_capabilities(tx, pool, &needs)?;
        }
        if away > 0 {
            row.message = format!("nodes that were disconnected get it when they return: {away}");
        }
    }
    Ok(())
}

/// Sends the proven revision to the nodes that no wave has reached, and deletes the rows that nothing needs.
fn clean_up(cx: &Context, tx: &mut Tx, pool: &str, row: &PoolRow) -> Result<Run> {
    let (view, prefix) = (tx.view().clone(), format!("{pool}/"));
    let is_gone = row.is_removed && row.state == State::Done;
    let mut left = BTreeSet::from_iter(nodes_of(cx, &view, pool)?.into_iter().map(|node| node.id));
    let (mut used, mut writes) = (BTreeSet::from([row.revision, row.proven]), 0);
    for (name, target) in TARGETS.with_prefix(&view, prefix.as_bytes())? {
        let Some(id) = name.strip_prefix(&prefix).and_then(NodeId::parse) else { continue };
        if writes >= BATCH_MAX {
            return Ok(Run::Again);
        }
        if is_gone || !left.contains(&id) {
            tx.delete(&TARGETS, &name)?;
            tx.delete(&REPORTS, &id.key())?;
            invalidate(tx, &id)?;
            writes += 1;
        } else if target.value >= row.proven {
            used.insert(target.value);
            left.remove(&id);
        }
    }
    if !is_gone && row.proven > 0 {
        for id in left.iter().take(BATCH_MAX) {
            tx.put(&TARGETS, &key(pool, id), &row.proven)?;
            invalidate(tx, id)?;
            writes += 1;
        }
    } else if is_gone {
        left.iter().try_for_each(|id| invalidate(tx, id))?;
    }
    if writes > 0 {
        return Ok(Run::Again);
    }
    for (name, _) in SETTINGS.with_prefix(&view, prefix.as_bytes())? {
        if is_gone || used.iter().all(|revision| key(pool, revision) != name) {
            tx.delete(&SETTINGS, &name)?;
        }
    }
    if is_gone {
        tx.delete(&POOLS, &pool.to_owned())?;
    }
    Ok(Run::Done)
}
