//! Sends a replica's agents and watchers elsewhere when it is cut off from the quorum.
//!
//! # Invariants
//! - `GATE-8` A replica that has not confirmed the cluster's current state for [`CUT_OFF_AFTER`] redirects its agents,
//!   and accepts none until it has. The other replicas treat its sessions as ended once its worker's session expires
//!   (10 s), and later mark the nodes as lost. If it kept answering heartbeats, healthy agents would never reconnect to
//!   correct that.
//! - `SSE-4` At the same moment, it ends its watches and followed logs with `NO_QUORUM`, unless they asked for its local
//!   state. They would otherwise look current, and show no more changes.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    StreamExt,
    future::{Either, select},
    stream::{self, BoxStream},
};
use palisade_contract::{Code, Error};
use palisade_state::{
    planted::{self, Defect},
    port::timeout,
};
use tokio::sync::Notify;

use super::{Core, SPREAD, sessions::Ending};

/// How often a replica confirms the quorum. This costs no log entry.
const EVERY: Duration = Duration::from_secs(1);
/// Longer than elections take, and shorter than a worker's session.
const CUT_OFF_AFTER: Duration = Duration::from_secs(5);
const AGAIN_AFTER: Duration = Duration::from_millis(100);

/// Whether this replica is cut off from the quorum.
#[derive(Default)]
pub(crate) struct CutOff {
    is_set: AtomicBool,
    changed: Notify,
}

impl CutOff {
    pub(crate) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    fn set(&self, is_cut_off: bool) {
        self.is_set.store(is_cut_off, Ordering::Release);
        self.changed.notify_waiters();
    }

    async fn happens(&self) {
        loop {
            let changed = self.changed.notified();
            if self.is_set() {
                return;
            }
            changed.await;
        }
    }

    /// `SSE-4`: passes on a stream until this replica is cut off. `last` then makes its final item from the error.
    pub(crate) fn ends<T: Send + 'static>(
        self: &Arc<Self>,
        items: BoxStream<'static, T>,
        last: fn(Error) -> T,
    ) -> BoxStream<'static, T> {
        let next = move |state: Option<(Arc<Self>, BoxStream<'static, T>)>| async move {
            let (cut_off, mut items) = state?;
            let item = match select(pin!(cut_off.happens()), items.next()).await {
                Either::Left(_) => return Some((last(no_quorum()), None)),
                Either::Right((item, _)) => item?,
            };
            Some((item, Some((cut_off, items))))
        };
        stream::unfold(Some((self.clone(), items)), next).boxed()
    }
}

fn no_quorum() -> Error {
    Error::new(
        Code::NoQuorum,
        "this replica is cut off from the quorum, so its data may be out of date",
    )
    .hint(
        "continue on another replica, or use consistency=local to follow this replica's own state",
    )
}

impl Core {
    /// Enforces `GATE-8` and `SSE-4` until this replica stops.
    pub(crate) async fn follow_quorum(self: Arc<Self>) {
        let following = async {
            let rt = &*self.context.rt;
            loop {
                rt.sleep(EVERY).await;
                if planted::is(Defect::CutOffKeepsAgents) {
                    continue;
                }
                if timeout(rt, CUT_OFF_AFTER, self.is_current()).await.is_none() {
                    self.while_cut_off().await;
                }
            }
        };
        select(pin!(following), pin!(self.stopping.raised())).await;
    }

    async fn while_cut_off(&self) {
        tracing::warn!(
            for_ms = CUT_OFF_AFTER.as_millis(),
            "this replica cannot reach or follow a quorum; redirecting its watchers and agents, whose instances keep running"
        );
        self.cut_off.set(true);
        self.send_away(Ending::CutOff, SPREAD).await;
        self.is_current().await;
        self.cut_off.set(false);
        tracing::info!("this replica follows a quorum again and accepts agents");
    }

    /// Completes once this replica has applied everything that a quorum confirmed after the call.
    async fn is_current(&self) {
        loop {
            let asked = self.context.rt.now();
            if self.context.store.linearizable().await.is_ok() {
                return self.sessions.confirm(asked);
            }
            self.context.rt.sleep(AGAIN_AFTER).await;
        }
    }
}
