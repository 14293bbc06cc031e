//! The reconciler that gives pending requests their places, pool by pool.
//!
//! It decides on the [mirror](crate::mirror). Its transaction writes the ledger of each node that it uses, so a plan that
//! another change has overtaken is not applied but made again.

pub(crate) mod batch;
pub(crate) mod hold;
mod interrupt;
pub(crate) mod preempt;
mod rounds;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures::future::BoxFuture;
use palisade_contract::{
    Context, ReconcileContext, Reconciler, Result, ShardBy, module::Run, ports::Misfit,
};
use palisade_scheduler::placement::{
    index::{Explanation, Id, Index, Outside, Request},
    order::Rule,
    share::Scale,
    summarised,
};
use palisade_state::{Role, Tx, View, key::after_prefix};

use self::{batch::Batch, preempt::Status};
use crate::{
    Engine, PLACER_KIND, PLUGINS_KIND, TIMER_KIND,
    kept::Lifted,
    lock,
    mirror::{Blocked, PoolState, Queue},
    per_node,
    pools::{self, gate::Gate},
    queue::Line,
    reconnecting, request,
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
                    scale: Scale::default(),
                    blocked: BTreeSet::new(),
                    interrupted: Vec::new(),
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
    scale: Scale,
    /// The queues that do not fit, and whose reasons are current enough to store.
    blocked: BTreeSet<Arc<str>>,
    /// The tasks that give way.
    interrupted: Vec<(Id, Rule)>,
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
        let mut queues = pool.queues.values();
        calls_plugins |=
            queues.any(|one| one.request.has_plugins && !one.is_settled(pool.version, now_ms));
        hold::review((self.cx, &self.view), pool)?;
        let mut emptied = BTreeSet::new();
        if !pool.queues.is_empty() {
            per_node::keep_room(self.cx, &self.view, self.name, pool)?;
            per_node::keep_room_for_plugins(self.cx, &self.view, pool)?;
            self.wake_at((!pool.opened.is_empty()).then_some(now_ms + per_node::RETRY_MS));
            self.scale = pool.scale(&self.view)?;
            let mut line = pool.line(&self.scale, |_, queue| !queue.request.has_plugins);
            self.place(tx, pool, &mut line)?;
            emptied = self.conclude(tx, pool, &line)?;
        }
        preempt::withdraw(self.cx, tx, &mut self.batch, pool, &emptied)?;
        self.drop_reasons(tx, pool, &emptied)?;
        pools::usage::settle(tx, self.name, &pool.index)?;
        if calls_plugins {
            tx.enqueue(PLUGINS_KIND, self.name)?;
        }
        let is_incomplete = self.batch.finish(tx)?;
        if interrupt::stop(self.cx, tx, &self.interrupted)? || is_incomplete {
            // The row that this run finishes is at a newer generation then, and stays.
            tx.enqueue(PLACER_KIND, self.name)?;
        }
        let delay_ms = self.wake_at_ms.map(|at_ms| at_ms.saturating_sub(now_ms));
        Ok(delay_ms.map_or(Ok(()), |delay_ms| tx.enqueue_after(TIMER_KIND, self.name, delay_ms))?)
    }

    /// Whether another attempt to place a queue would find the same.
    fn is_settled(&self, pool: &PoolState, key: &str) -> bool {
        pool.queues.get(key).is_some_and(|queue| queue.is_settled(pool.version, self.now_ms()))
    }

    /// Stores the reasons of the requests that stay pending, and returns the queues that have none left.
    fn conclude(
        &mut self,
        tx: &mut Tx,
        pool: &mut PoolState,
        line: &Line,
    ) -> Result<BTreeSet<Arc<str>>> {
        let numbers: BTreeMap<_, _> = line.keys.iter().zip(0..).collect();
        let mut emptied = BTreeSet::new();
        for (key, queue) in &mut pool.queues {
            let placed = numbers.get(key).map_or(0, |number| line.order.granted(*number));
            let left = queue.ids.len() - placed;
            self.batch.has_blocked_affinity |= queue.follows_others() && left > 0;
            // The next run ends the hold, and gives away what is left on its node.
            self.batch.is_incomplete |=
                placed > 0 && pool.hold.as_ref().is_some_and(|hold| hold.key == *key);
            if left == 0 {
                emptied.insert(key.clone());
            } else if queue.request.has_plugins || self.blocked.contains(key) {
                self.store_reasons(tx, key, queue, left)?;
            }
        }
        Ok(emptied)
    }

    /// Finds why no more than `placed` requests of a queue fit, and frees capacity for the others if it may.
    fn explain(
        &mut self,
        tx: &mut Tx,
        pool: &mut PoolState,
        key: &Arc<str>,
        placed: usize,
    ) -> Result<()> {
        let PoolState { queues, index, gate, .. } = pool;
        let Some(queue) = queues.get_mut(key) else { return Ok(()) };
        let mut version = (!index.is_tentative()).then_some(pool.version);
        let (now_ms, nodes) = (self.now_ms(), index.hosts().len());
        let is_costly = nodes > SMALL_POOL && queue.request.ask.class.includes.is_empty();
        let fresh_until = queue.blocked.as_ref().map(|blocked| blocked.at_ms + EXPLAIN_EVERY_MS);
        if is_costly && fresh_until > Some(now_ms) {
            self.wake_at(fresh_until);
            self.blocked.insert(key.clone());
            return Ok(());
        }
        if self.explained > EXPLAIN_NODES_MAX {
            self.batch.is_incomplete = true;
            return Ok(());
        }
        self.explained += if is_costly { nodes } else { 0 };
        let mark = index.mark();
        Lifted::from(&self.view, index, &queue.request.rules)?;
        let admitted = gate.admit(index, &queue.demand, &queue.request);
        let outside = request::outside(self.cx, &self.view, &admitted.request)?;
        let Explanation { mut misfits, lacks_capacity, .. } = admitted.explain(index, &outside, 0);
        let held = pool.hold.as_ref().filter(|hold| hold.key == *key);
        misfits.extend(held.and_then(|hold| index.find(&hold.node)).map(|host| Misfit {
            node: "*".to_owned(),
            reason: format!("{} is held for it while tasks end there", host.machine.name),
        }));
        let request = &admitted.request;
        let may_displace = lacks_capacity
            && (index.has_lower_priority(request) || index.may_interrupt(request, &self.scale));
        let mut retry_after_ms = (lacks_capacity
            && index.others_are_interruptible(&request.tenant))
        .then_some(interrupt::RETRY_MS);
        // One queue preempts in a transaction, so that no budget or share is counted twice.
        if may_displace
            && (self.has_evicted
                || reconnecting::is_awaited(self.cx, &self.view, &queue.demand, queue.since_ms)?)
        {
            retry_after_ms = Some(1000);
        } else if may_displace {
            let waiting =
                Vec::from_iter(queue.ids.iter().skip(placed).take(admitted.most).cloned());
            let status = self.displace(tx, (gate, index), (request, &outside), &waiting)?;
            misfits.extend(status.as_ref().map(Status::misfit));
            retry_after_ms =
                status.filter(Status::needs_retry).map(|_| preempt::RETRY_MS).or(retry_after_ms);
            // The evictions may fail to commit.
            version = version.filter(|_| !self.has_evicted);
        }
        index.roll_back_to(mark);
        queue.block(Blocked {
            version,
            at_ms: now_ms,
            retry_ms: retry_after_ms.map(|after_ms| now_ms + after_ms),
            lacks_capacity,
            is_refused: false,
            misfits: summarised(misfits),
        });
        self.blocked.insert(key.clone());
        Ok(())
    }

    /// Frees capacity for waiting requests: from interruptible tasks if it can, or else from instances of lower priority.
    fn displace(
        &mut self,
        tx: &mut Tx,
        (gate, index): (&Gate, &mut Index),
        (request, outside): (&Request, &Outside),
        waiting: &[Id],
    ) -> Result<Option<Status>> {
        let mut covered = 0;
        // With equal shares on several nodes, room on one of them may be of no use.
        if index.may_interrupt(request, &self.scale) && !request.ask.class.strategy.counts_nodes() {
            (covered, self.interrupted) = index.interruptions(
                (request, outside),
                &self.scale,
                waiting,
                preempt::EVICTIONS_MAX,
            );
            self.has_evicted = !self.interrupted.is_empty();
        }
        if !self.has_evicted && index.has_lower_priority(request) {
            let status;
            (status, self.has_evicted) =
                preempt::run(self.cx, tx, (gate, index), (request, outside), waiting)?;
            return Ok(status);
        }
        let status = if request.task.is_some() { Status::Interrupting } else { Status::UnderWay };
        Ok((self.has_evicted || covered > 0).then_some(status))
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
