//! The reconciler that gives pending requests their places, pool by pool.
//!
//! It decides on the [mirror](crate::mirror). Its transaction writes the ledger of each node that it uses, so a plan that
//! another change has overtaken is not applied but made again.

pub(crate) mod batch;
pub(crate) mod preempt;

use std::{collections::BTreeSet, sync::Arc};

use futures::future::BoxFuture;
use palisade_contract::{Context, ReconcileContext, Reconciler, Result, ShardBy, module::Run};
use palisade_scheduler::placement::{index::Id, summarised};
use palisade_state::{Role, Tx, View, key::after_prefix};

use self::{batch::Batch, preempt::Status};
use crate::{
    Engine, PLACER_KIND, PLUGINS_KIND, TIMER_KIND, lock,
    mirror::{Blocked, PoolState, Queue},
    pools, reconnecting, request,
    waits::{WAITS, Wait},
};

/// Requests that one transaction places at most. Each conflict quarters it.
const BATCH_MAX: usize = 1000;
/// In a pool with more nodes, the reasons of a request are refreshed only every [`EXPLAIN_EVERY_MS`].
const SMALL_POOL: usize = 100;
const EXPLAIN_EVERY_MS: u64 = 5000;
/// Nodes that one run looks at to explain failures.
const EXPLAIN_NODES_MAX: usize = 200_000;

/// The placer.
#[derive(Debug, Default)]
pub(crate) struct Placer;

impl Reconciler for Placer {
    fn name(&self) -> &'static str {
        PLACER_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Pool
    }

    fn role(&self) -> Role {
        Role::Scheduler
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        // The keys of both begin with a pool.
        let pending = crate::pending::index();
        let keys = view.rows(&pending, &[], None).chain(view.rows(WAITS.name(), &[], None));
        let pools: BTreeSet<&[u8]> =
            keys.filter_map(|(key, _)| key.split(|byte| matches!(byte, 0 | b'/')).next()).collect();
        Ok(pools.into_iter().map(|pool| String::from_utf8_lossy(pool).into_owned()).collect())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let (engine, mut most) = (Engine::of(&cx.context)?, BATCH_MAX);
            cx.finish(|tx| {
                let mut pass = Pass {
                    cx: &cx.context,
                    engine: &engine,
                    view: tx.view().clone(),
                    name: key,
                    batch: Batch::new(cx.fence(), most),
                    explained: 0,
                    has_evicted: false,
                    wake_at_ms: None,
                };
                most = most.div_ceil(4);
                let mut mirror = engine.mirror(&pass.view)?;
                pass.run(tx, mirror.pool(key))
            })
            .await?;
            Ok(Run::Done)
        })
    }
}

/// Wakes a pool's placer when a time has come.
pub(crate) struct Timer;

impl Reconciler for Timer {
    fn name(&self) -> &'static str {
        TIMER_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Pool
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            cx.finish(|tx| Ok(tx.enqueue(PLACER_KIND, key)?)).await.map(|_| Run::Done)
        })
    }
}

/// One transaction of the placer.
struct Pass<'a> {
    cx: &'a Context,
    engine: &'a Engine,
    view: View,
    name: &'a str,
    batch: Batch,
    explained: usize,
    has_evicted: bool,
    wake_at_ms: Option<u64>,
}

impl Pass<'_> {
    fn now_ms(&self) -> u64 {
        self.view.clock().now_ms
    }

    fn wake_at(&mut self, at_ms: Option<u64>) {
        self.wake_at_ms = self.wake_at_ms.into_iter().chain(at_ms).min();
    }

    fn run(&mut self, tx: &mut Tx, pool: &mut PoolState) -> Result<()> {
        let expiry = pools::expire(tx, self.name)?;
        self.wake_at(expiry);
        pool.read_gate(&self.view, self.name)?;
        let now_ms = self.now_ms();
        let is_due = |node: &String| pool.failed.get(node).is_none_or(|at_ms| *at_ms <= now_ms);
        let mut calls_plugins = pool.unsynced.iter().any(is_due);
        self.wake_at(pool.failed.values().copied().filter(|at_ms| *at_ms > now_ms).min());
        let mut emptied = BTreeSet::new();
        for key in pool.in_order() {
            let Some(mut queue) = pool.queues.remove(&key) else { continue };
            let is_settled = queue.is_settled(pool.version, now_ms);
            calls_plugins |= queue.request.has_plugins && !is_settled;
            let left = match is_settled || queue.request.has_plugins {
                true => Ok(Some(queue.ids.len())),
                false => self.place(tx, pool, &mut queue),
            };
            self.batch.has_blocked_affinity |=
                queue.follows_others() && !matches!(left, Ok(Some(0)));
            let stored = left.and_then(|left| match left {
                Some(0) => Ok(_ = emptied.insert(key.clone())),
                Some(left) => self.store_reasons(tx, &key, &mut queue, left),
                None => Ok(()),
            });
            pool.queues.insert(key, queue);
            stored?;
        }
        preempt::withdraw(self.cx, tx, &mut self.batch, pool, &emptied)?;
        self.drop_reasons(tx, pool, &emptied)?;
        pools::usage::settle(tx, self.name, pool.index.tenants())?;
        if calls_plugins {
            tx.enqueue(PLUGINS_KIND, self.name)?;
        }
        if self.batch.finish(tx)? {
            // The row that this run finishes is at a newer generation then, and stays.
            tx.enqueue(PLACER_KIND, self.name)?;
        }
        let delay_ms = self.wake_at_ms.map(|at_ms| at_ms.saturating_sub(now_ms));
        Ok(delay_ms.map_or(Ok(()), |delay_ms| tx.enqueue_after(TIMER_KIND, self.name, delay_ms))?)
    }

    /// Places what fits, and returns how many do not. `None`: the next run goes on.
    fn place(
        &mut self,
        tx: &mut Tx,
        pool: &mut PoolState,
        queue: &mut Queue,
    ) -> Result<Option<usize>> {
        let room = self.batch.room(queue);
        let admitted = pool.gate.admit(&pool.index, &queue.demand, &queue.request);
        let (request, allowed) = (&admitted.request, admitted.most);
        let outside = request::outside(self.cx, &self.view, request)?;
        let ids: Vec<Id> = queue.ids.iter().take(room.min(allowed)).cloned().collect();
        let placed =
            if ids.is_empty() { Vec::new() } else { pool.index.place(request, &outside, &ids) };
        let (count, left) = (placed.len(), queue.ids.len() - placed.len());
        for one in placed {
            self.batch.add(tx, pool.index.host(one.slot), one, Default::default())?;
        }
        if left == 0 || count == room {
            self.batch.is_incomplete |= left > 0;
            return Ok((left == 0).then_some(0));
        }
        let version = (!pool.index.is_tentative()).then_some(pool.version);
        let (now_ms, nodes) = (self.now_ms(), pool.index.hosts().len());
        let is_costly = nodes > SMALL_POOL && request.ask.class.includes.is_empty();
        let fresh_until = queue.blocked.as_ref().map(|blocked| blocked.at_ms + EXPLAIN_EVERY_MS);
        if is_costly && fresh_until > Some(now_ms) {
            self.wake_at(fresh_until);
            return Ok(Some(left));
        }
        if self.explained > EXPLAIN_NODES_MAX {
            self.batch.is_incomplete = true;
            return Ok(None);
        }
        self.explained += if is_costly { nodes } else { 0 };
        let mut blocked = Blocked { version, at_ms: now_ms, ..Blocked::default() };
        let explanation = admitted.explain(&pool.index, &outside, count);
        let mut misfits = explanation.misfits;
        blocked.lacks_capacity = explanation.lacks_capacity;
        let may_preempt = blocked.lacks_capacity && pool.index.has_lower_priority(request);
        let awaits_node = may_preempt
            && reconnecting::is_awaited(self.cx, &self.view, &queue.demand, queue.since_ms)?;
        // One queue preempts in a transaction, so that no budget is counted twice.
        if awaits_node || (blocked.lacks_capacity && self.has_evicted) {
            blocked.retry_ms = Some(now_ms + 1000);
        } else if may_preempt {
            let waiting: Vec<Id> = queue.ids.iter().take(allowed).skip(count).cloned().collect();
            let (status, has_evicted) = preempt::run(
                self.cx,
                tx,
                (&pool.gate, &mut pool.index),
                (request, &outside),
                &waiting,
            )?;
            self.has_evicted = has_evicted;
            misfits.extend(status.as_ref().map(Status::misfit));
            blocked.retry_ms =
                status.filter(Status::needs_retry).map(|_| now_ms + preempt::RETRY_MS);
            // The evictions may fail to commit.
            blocked.version = version.filter(|_| !self.has_evicted);
        }
        blocked.misfits = summarised(misfits);
        queue.block(blocked);
        Ok(Some(left))
    }

    fn store_reasons(
        &mut self,
        tx: &mut Tx,
        key: &str,
        queue: &mut Queue,
        left: usize,
    ) -> Result<()> {
        let Some(blocked) = &queue.blocked else { return Ok(()) };
        self.wake_at(blocked.retry_ms.filter(|at_ms| *at_ms > self.now_ms()));
        let stored_rev =
            self.view.row(WAITS.name(), key.as_bytes()).map(|row| row.stamp().modified_rev);
        if stored_rev.is_some() && stored_rev == queue.stored_rev && left == queue.ids.len() {
            return Ok(());
        }
        let stored = WAITS.get(&self.view, &key.to_owned())?.map(|row| row.value);
        let since_ms = queue
            .since_ms
            .min(stored.as_ref().map_or(self.view.clock().wall_ms, |old| old.since_ms));
        let wait = Wait {
            demand: stored.as_ref().map_or(&queue.demand, |old| &old.demand).clone(),
            count: left as u64,
            since_ms,
            newest_rev: queue.newest_rev,
            lacks_capacity: blocked.lacks_capacity,
            misfits: blocked.misfits.clone(),
        };
        if stored.as_ref() == Some(&wait) {
            queue.stored_rev = stored_rev;
        } else if self.batch.takes(&wait) {
            tx.put(&WAITS, &key.to_owned(), &wait)?;
            tx.enqueue(&wait.demand.wake.0, &wait.demand.wake.1)?;
            self.announce(tx)?;
        }
        Ok(())
    }

    fn drop_reasons(
        &mut self,
        tx: &mut Tx,
        pool: &PoolState,
        emptied: &BTreeSet<Arc<str>>,
    ) -> Result<()> {
        let (view, prefix) = (self.view.clone(), format!("{}/", self.name));
        let end = after_prefix(prefix.as_bytes());
        for (key, _) in view.rows(WAITS.name(), prefix.as_bytes(), end.as_deref()) {
            let key = String::from_utf8_lossy(key);
            if (!pool.queues.contains_key(&*key) || emptied.contains(&*key))
                && self.batch.takes(&key)
            {
                tx.delete(&WAITS, &key.into_owned())?;
                self.announce(tx)?;
            }
        }
        Ok(())
    }

    fn announce(&self, tx: &mut Tx) -> Result<()> {
        Ok(lock(&self.engine.subscribers)
            .iter()
            .try_for_each(|kind| tx.enqueue(kind, self.name))?)
    }
}
