//! Lets requests wait while the cluster replaces the last instance of a workload.
//!
//! The control plane says when that is, in the same update that takes the instance out of the table. So a router that
//! reports the instance as drained already holds its requests.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use http::StatusCode;
use palisade_node_config::ingress::Backend;
use tokio::{
    sync::{Mutex, Semaphore, SemaphorePermit},
    time::{Instant, sleep, timeout_at},
};

use super::{Shared, balance::Lease, limits::Limits, reply::Refusal, table::Route};

/// What a waiting request is charged for its headers and its connection.
pub(super) const REQUEST_BYTES: u32 = 32 * 1024;
/// Nothing reads the body of a waiting request, but an HTTP/2 client can send this much of it anyway.
const BODY_BYTES_MAX: u32 = 1024 * 1024;
/// The time between two released requests. All at once would overflow the listen queue of a small server.
const RELEASE_EVERY: Duration = Duration::from_millis(1);

pub(super) const REPLACING: Refusal =
    Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "this route's instance is still being replaced");
const FULL: Refusal = Refusal::new(
    StatusCode::SERVICE_UNAVAILABLE,
    "too many requests wait for this route's next instance",
);
const SETTINGS_CHANGED: Refusal =
    Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "this route changed while the request waited");

/// The period in which a backend's requests wait. It ends by itself, because the control plane may fail meanwhile.
#[derive(Clone, Copy)]
pub(super) struct Hold {
    until: Instant,
    has_targets: bool,
}

impl Hold {
    /// The hold of a backend's new version. `before` is that of the version which it replaces.
    pub(super) fn of(backend: &Backend, before: Option<Self>, limits: &Limits) -> Option<Self> {
        if !backend.is_held {
            return None;
        }
        let has_targets = !backend.targets.is_empty();
        // A target can start to serve without the control plane, so it is tried sooner.
        let length = if has_targets { limits.held_request } else { limits.hold };
        let continued = before.filter(|before| before.has_targets == has_targets);
        Some(continued.unwrap_or(Self { until: Instant::now() + length, has_targets }))
    }

    pub(super) fn is_active(&self) -> bool {
        Instant::now() < self.until
    }
}

/// The waiting requests of one workload.
pub(super) struct Queue {
    /// One permit is one byte.
    memory: Semaphore,
    /// It is fair, so requests leave in the order in which they ask for it.
    exit: Mutex<()>,
}

impl Queue {
    pub(super) fn new(limits: &Limits) -> Self {
        Self { memory: Semaphore::new(limits.held_bytes_per_workload), exit: Mutex::new(()) }
    }
}

fn charge(memory: &Semaphore, body_bytes: Option<u64>) -> Result<SemaphorePermit<'_>, Refusal> {
    let body_bytes = body_bytes.and_then(|bytes| u32::try_from(bytes).ok()).unwrap_or(u32::MAX);
    memory.try_acquire_many(REQUEST_BYTES + body_bytes.min(BODY_BYTES_MAX)).map_err(|_| FULL)
}

/// Waits for the end of a route's hold, and picks a target. No instance may have seen the request. `body_bytes` is
/// `None` if its length is unknown.
pub(super) async fn wait(
    shared: &Shared,
    route: &Route,
    pin: Option<u64>,
    body_bytes: Option<u64>,
) -> Result<Lease, Refusal> {
    let queue = &route.workload.queue;
    let _of_workload = charge(&queue.memory, body_bytes)?;
    let _of_node = charge(&shared.held_memory, body_bytes)?;
    let deadline = Instant::now() + shared.limits.held_request;
    let mut changes = shared.hold_changes.subscribe();
    let mut has_had_turn = false;

    loop {
        let hold = {
            let table = shared.table.read();
            let current = table.current(route).ok_or(Refusal::NO_INSTANCE)?;
            // `ING-6`: the request was checked and rewritten under settings that no instance has any more.
            if current.replaced.load(Relaxed) {
                return Err(SETTINGS_CHANGED);
            }
            let hold = current.hold.filter(Hold::is_active);
            if hold.is_none() && has_had_turn {
                return table.pick(current, pin, &[], shared.limits.requests_per_workload);
            }
            hold
        };

        has_had_turn = hold.is_none();
        match hold {
            Some(_) if Instant::now() >= deadline => return Err(REPLACING),
            // The next round finds out which of the three has happened.
            Some(hold) => _ = timeout_at(hold.until.min(deadline), changes.changed()).await,
            None => {
                let _turn = queue.exit.lock().await;
                sleep(RELEASE_EVERY).await;
            }
        }
    }
}
