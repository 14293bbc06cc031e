//! Frees the addresses of members that have ended, and the subnets of removed nodes (`MESH-2`).
//!
//! A node knows an address only through a member of its own in a counterpart topic. That member stays indexed under its
//! former topics until its own node has caught up. So the indexes name every node that may still know the address.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::BoxFuture;
use palisade_contract::{
    Context, NodeId, ReconcileContext, Reconciler, Result, Run, ShardBy,
    node_spec::{self, NODE_SPEC_KIND},
};
use palisade_inventory::NodeQuestions;
use palisade_state::{Tx, View, planted};

use crate::{
    records::{
        APPLIED, BY_FORMER_TOPIC, BY_TOPIC, MEMBERS, NODES, REPORTS, WAITING, get, member_key,
        members_of,
    },
    topics::{self, counterparts_of},
};

/// Its keys are node ids.
pub(crate) const KIND: &str = "network.reclaim";

/// The least time before an address is reused. It covers cached DNS answers, and a node's time to install its rules.
pub(crate) const HOLD_MS: u64 = 10_000;
const RETRY_MS_MAX: u64 = 300_000;
/// The most members that one transaction deletes.
const BATCH_MAX: usize = 500;

/// When to check again something that ended at `ended_ms`. The longer it has waited, the less often it is checked.
pub(crate) fn delay_ms(now_ms: u64, ended_ms: u64) -> u64 {
    (now_ms.saturating_sub(ended_ms) / 4).clamp(HOLD_MS, RETRY_MS_MAX)
}

/// Commits a step, which returns the milliseconds after which it must run again.
pub(crate) async fn run_until_done(
    cx: &ReconcileContext,
    step: impl Fn(&mut Tx) -> Result<Option<u64>> + Send + Sync,
) -> Result<Run> {
    let mut next_ms = None;
    cx.commit(|tx| step(tx).map(|delay_ms| next_ms = delay_ms)).await?;
    Ok(next_ms.map_or(Run::Done, |ms| Run::After(Duration::from_millis(ms))))
}

/// Finds out whether nodes may still have rules or names for something that has ended.
pub(crate) struct Holders<'a> {
    cx: &'a Context,
    view: &'a View,
    /// For each node: nothing if it is current, and otherwise the latest time at which it may have got a plan.
    nodes: BTreeMap<String, Option<u64>>,
    /// The latest of those times among the nodes of each topic.
    topics: BTreeMap<String, Option<u64>>,
}

impl<'a> Holders<'a> {
    pub(crate) fn new(cx: &'a Context, view: &'a View) -> Self {
        Self { cx, view, nodes: BTreeMap::new(), topics: BTreeMap::new() }
    }

    /// Whether no node of these topics still knows something that existed from `since_ms` to `ended_ms`.
    pub(crate) fn have_forgotten(
        &mut self,
        audience: &BTreeSet<String>,
        since_ms: u64,
        ended_ms: u64,
    ) -> Result<bool> {
        if self.view.clock().now_ms < ended_ms + HOLD_MS {
            return Ok(false);
        }
        for topic in audience {
            if self.topic(topic)?.is_some_and(|at_ms| at_ms >= since_ms) {
                return Ok(planted::named("address-reused-while-known"));
            }
        }
        Ok(true)
    }

    fn topic(&mut self, topic: &String) -> Result<Option<u64>> {
        if let Some(known) = self.topics.get(topic) {
            return Ok(*known);
        }
        let mut latest = topics::is_pending(self.view, topic).then_some(u64::MAX);
        for index in [BY_TOPIC, BY_FORMER_TOPIC] {
            for node in topics::nodes_in(self.view, index, topic) {
                latest = latest.max(self.node(&node)?);
            }
        }
        self.topics.insert(topic.clone(), latest);
        Ok(latest)
    }

    /// Nothing if the node is current, and otherwise the latest time at which it may have got a plan.
    pub(crate) fn node(&mut self, id: &str) -> Result<Option<u64>> {
        if let Some(known) = self.nodes.get(id) {
            return Ok(*known);
        }
        let view = self.view;
        let has_subnet = get(&NODES, view, id)?.is_some_and(|row| !row.subnets.is_empty());
        let node = self.cx.ports.nodes.get()?.find(view, id)?;
        let node = node.filter(|node| has_subnet && node.is_member());
        let is_current = view.work(NODE_SPEC_KIND, id).is_none()
            && get(&APPLIED, view, id)? == node_spec::head(view, id)?.map(|head| head.generation)
            && get(&REPORTS, view, id)?
                .is_none_or(|row| row.report.problems.is_empty() || row.report.declined);
        let behind =
            node.filter(|_| !is_current).map(|node| node.away_since_ms().unwrap_or(u64::MAX));
        self.nodes.insert(id.to_owned(), behind);
        Ok(behind)
    }
}

fn sweep(cx: &Context, tx: &mut Tx, id: &NodeId) -> Result<Option<u64>> {
    let (view, key) = (tx.view().clone(), id.key());
    let (mut holders, now_ms) = (Holders::new(cx, &view), view.clock().now_ms);
    let members = members_of(&view, &key)?;
    let (mut freed, mut next_ms) = (0, None::<u64>);
    for (instance, member) in &members {
        let Some(ended_ms) = member.ended_ms else { continue };
        let is_forgotten = freed < BATCH_MAX
            && holders.node(&key)?.is_none_or(|at_ms| at_ms < member.since_ms)
            && holders.have_forgotten(
                &counterparts_of(&member.former),
                member.since_ms,
                ended_ms,
            )?;
        if is_forgotten && tx.get(&MEMBERS, &member_key(id, instance))?.as_ref() == Some(member) {
            tx.delete(&MEMBERS, &member_key(id, instance))?;
            freed += 1;
        } else {
            let delay_ms = if freed < BATCH_MAX { delay_ms(now_ms, ended_ms) } else { 0 };
            next_ms = Some(next_ms.map_or(delay_ms, |known| known.min(delay_ms)));
        }
    }
    let node = cx.ports.nodes.get()?.find(&view, &key)?;
    if freed == members.len() && node.is_none_or(|node| !node.is_member()) {
        tx.delete(&NODES, &key)?;
        topics::wake_members(tx, WAITING)?;
    } else if freed > 0 && members.values().any(crate::records::Member::is_waiting) {
        tx.enqueue(crate::node::KIND, &key)?;
    }
    Ok(next_ms)
}

pub(crate) struct Reclaim;

impl Reconciler for Reclaim {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Node
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        let step =
            |tx: &mut Tx| NodeId::parse(key).map_or(Ok(None), |id| sweep(&cx.context, tx, &id));
        Box::pin(run_until_done(cx, step))
    }
}
