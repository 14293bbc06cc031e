//! Resync and seeding: the level-trigger's safety net, which heals a wake-up that was missed.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use palisade_contract::{Context, Reconciler};
use palisade_state::{Tx, View, port::Runtime};

use crate::run::WorkId;

/// Wake-ups of one transaction.
const BATCH: usize = 1000;
/// A resync checks so many keys, and then pauses.
const CHECKS_AT_ONCE: usize = 20;
const CHECK_PAUSE: Duration = Duration::from_millis(100);
const JUMP_MS: u64 = 3_600_000;
/// Time for the leases to find their workers after a start.
const AFTER_JUMP: Duration = Duration::from_secs(15);

type Reconcilers = BTreeMap<&'static str, Arc<dyn Reconciler>>;

/// When the next resync is, and whether periodic keys may lack a row.
pub(crate) struct Resync {
    every: Duration,
    next: Duration,
    seed: bool,
    /// How far the wall clock was ahead of the cluster's running time.
    lead_ms: Option<u64>,
}

impl Resync {
    /// The first resync comes after a share of the time, so that workers do not resync together.
    #[must_use]
    pub(crate) fn new(context: &Context, every: Duration) -> Self {
        let next = context.rt.now() + spread(&*context.rt, every);
        Self { every, next, seed: true, lead_ms: None }
    }

    /// Everything was read again: rows may be missing.
    pub(crate) fn rescan(&mut self) {
        self.seed = true;
    }

    /// A lease came or went.
    pub(crate) fn lease_moved(&mut self) {
        self.seed = true;
    }

    /// Whether periodic keys are to be looked at now.
    pub(crate) fn take_seeding(&mut self) -> bool {
        std::mem::take(&mut self.seed)
    }

    /// Brings the next resync forward after the cluster was off or its clock jumped. Timers count only running time, so
    /// none fires for a certificate that has expired meanwhile.
    pub(crate) fn follow_clock(&mut self, context: &Context, view: &View) {
        // A worker that has just started compares with the cluster's beginning.
        let Some(before) = self.lead_ms.or_else(|| Some(view.events(0).next()?.1.at_ms)) else {
            return;
        };
        let lead_ms = view.clock().wall_ms.saturating_sub(view.clock().now_ms);
        if before.abs_diff(lead_ms) > JUMP_MS {
            self.next = context.rt.now() + AFTER_JUMP.min(self.every);
        }
        self.lead_ms = Some(lead_ms);
    }

    /// Whether all keys are to be woken now; says so once each time.
    pub(crate) fn is_due(&mut self, context: &Context) -> bool {
        let now = context.rt.now();
        let due = now >= self.next;
        if due {
            self.next = now + self.every + spread(&*context.rt, self.every);
            self.seed = true;
        }
        due
    }

    /// Wakes keys, in a task of its own.
    pub(crate) fn enqueue(&self, context: &Context, keys: Vec<WorkId>) {
        if !keys.is_empty() {
            context.rt.spawn("resync", Box::pin(wake(context.clone(), keys)));
        }
    }

    /// Wakes those of the keys that their reconcilers do not find settled, in a task of its own.
    pub(crate) fn check(&self, context: &Context, reconcilers: Reconcilers, keys: Vec<WorkId>) {
        let cx = context.clone();
        let task = async move {
            let mut unsettled = Vec::new();
            for (position, batch) in keys.chunks(CHECKS_AT_ONCE).enumerate() {
                if position > 0 {
                    cx.rt.sleep(CHECK_PAUSE).await;
                }
                let view = cx.store.view();
                // The run meets the same error, and reports it.
                let is_settled = |(kind, key): &WorkId| {
                    let reconciler = reconcilers.get(kind.as_ref());
                    reconciler.is_some_and(|one| one.is_settled(&cx, &view, key).unwrap_or(false))
                };
                unsettled.extend(batch.iter().filter(|id| !is_settled(id)).cloned());
            }
            wake(cx, unsettled).await;
        };
        context.rt.spawn("resync", Box::pin(task));
    }
}

async fn wake(context: Context, keys: Vec<WorkId>) {
    for batch in keys.chunks(BATCH) {
        let enqueue =
            |tx: &mut Tx| batch.iter().try_for_each(|(kind, key)| Ok(tx.enqueue(kind, key)?));
        if let Err(error) = context.commit(enqueue).await {
            tracing::warn!(%error, "failed to queue keys; the next resync will retry");
            return;
        }
    }
}

fn spread(rt: &dyn Runtime, every: Duration) -> Duration {
    let permille = u32::try_from(rt.random() % 1001).unwrap_or(0);
    every.saturating_mul(permille) / 1000
}
