//! The API's way to the thread of consensus: under load, calls cross over in batches.
//!
//! One by one, each call wakes that thread, which makes a log entry or a read round of the little that is there; and an entry
//! costs a sync and messages on every replica, however little it holds. Measured in `docs/benchmarks.md`.
//!
//! # Invariants
//! - `BATCH-1` A call is the store's own, begun later: it shares no answer, and is not begun once its caller has gone.
//! - `BATCH-2` No call waits for the batch before it longer than [`LINGER`], and none at all while few are under way.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::future::{BoxFuture, Either, select};
use palisade_state::{
    Command, Outcome, Rt, Store, StoreError, View,
    change::Watch,
    port::{ClusterStatus, ReplicaId, SharedStore, timeout},
};
use tokio::sync::{mpsc, oneshot};

/// So many calls at once go one by one: there is nothing to gain by waiting.
const FEW: usize = 8;
/// How long a batch waits for the answers of the one before it.
const LINGER: Duration = Duration::from_millis(10);
/// How often tasks that are ready are let run first, as long as that brings more calls.
const YIELDS_MAX: usize = 4;
/// Calls that wait for their batch; who comes then waits for room.
const QUEUE: usize = 4096;

/// A call that answers its caller by itself.
type Call = BoxFuture<'static, ()>;

/// A store whose linearizable reads, and writes with a deadline, are begun in batches.
pub(super) struct Batched {
    store: SharedStore,
    rt: Rt,
    reads: mpsc::Sender<Call>,
    writes: mpsc::Sender<Call>,
    /// Each call that is under way holds a clone.
    under_way: Arc<()>,
}

impl Batched {
    /// For callers on `rt`, of a store that works on `consensus`. Its tasks end with it.
    pub(super) fn new(store: SharedStore, rt: Rt, consensus: &Rt) -> Self {
        let [reads, writes] = ["batched reads", "batched writes"].map(|name| {
            let (sender, queue) = mpsc::channel(QUEUE);
            rt.spawn(name, Box::pin(carry(queue, rt.clone(), consensus.clone())));
            sender
        });
        Self { store, rt, reads, writes, under_way: Arc::default() }
    }

    /// What `work` answers; `None` when a runtime has ended meanwhile.
    async fn call<T: Send + 'static>(
        &self,
        queue: &mpsc::Sender<Call>,
        work: BoxFuture<'static, T>,
    ) -> Option<T> {
        let others = Arc::strong_count(&self.under_way) - 1;
        let _counted = self.under_way.clone();
        if others < FEW {
            return Some(work.await);
        }
        let (mut answer, answered) = oneshot::channel();
        let call = async move {
            // BATCH-1: the left one is looked at first.
            let value = match select(pin!(answer.closed()), work).await {
                Either::Left(_) => return,
                Either::Right((value, _)) => value,
            };
            // Fails only when the caller has gone just now.
            let _ = answer.send(value);
        };
        queue.send(Box::pin(call)).await.ok()?;
        answered.await.ok()
    }
}

/// Takes calls over to `consensus` until nobody can make any.
async fn carry(mut queue: mpsc::Receiver<Call>, rt: Rt, consensus: Rt) {
    loop {
        let mut batch = vec![];
        if queue.recv_many(&mut batch, QUEUE).await == 0 {
            return;
        }
        for _ in 0..YIELDS_MAX {
            tokio::task::yield_now().await;
            if queue.is_empty() {
                break;
            }
            queue.recv_many(&mut batch, QUEUE).await;
        }
        let (open, all_answered) = oneshot::channel::<()>();
        let (open, there) = (Arc::new(open), consensus.clone());
        // Spawned over there, all are begun before whatever the first of them wakes.
        let begin = async move {
            for call in batch {
                let open = open.clone();
                let task = async move {
                    call.await;
                    drop(open);
                };
                there.spawn("batched call", Box::pin(task));
            }
        };
        consensus.spawn("batch", Box::pin(begin));
        // BATCH-2
        timeout(&*rt, LINGER, all_answered).await;
    }
}

impl Store for Batched {
    fn linearizable(&self) -> BoxFuture<'_, Result<View, StoreError>> {
        let store = self.store.clone();
        let read = Box::pin(async move { store.linearizable().await });
        let stopping = || Err(StoreError::Unavailable("it is stopping".to_owned()));
        Box::pin(async move { self.call(&self.reads, read).await.unwrap_or_else(stopping) })
    }

    fn propose_within(
        &self,
        command: Command,
        limit: Duration,
    ) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        let (store, rt, begun) = (self.store.clone(), self.rt.clone(), self.rt.now());
        let write = Box::pin(async move {
            let waited = rt.now().saturating_sub(begun);
            store.propose_within(command, limit.saturating_sub(waited)).await
        });
        Box::pin(
            async move { self.call(&self.writes, write).await.unwrap_or(Err(StoreError::Unknown)) },
        )
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        self.store.propose(command)
    }

    fn view(&self) -> View {
        self.store.view()
    }

    fn at_revision(&self, revision: u64) -> BoxFuture<'_, Result<View, StoreError>> {
        self.store.at_revision(revision)
    }

    fn watch(&self) -> Watch {
        self.store.watch()
    }

    fn watch_from(&self, revision: u64) -> Watch {
        self.store.watch_from(revision)
    }

    fn replica(&self) -> ReplicaId {
        self.store.replica()
    }

    fn status(&self) -> ClusterStatus {
        self.store.status()
    }
}

#[cfg(test)]
mod tests;
