//! Results that take a scan of the whole cluster. A page waits a moment for a fresh one, and otherwise shows the last one
//! while a task computes the next, so that the size of the cluster does not slow the page.

use std::{
    any::Any,
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::{
    FutureExt as _,
    channel::oneshot,
    future::{BoxFuture, Shared},
};
use palisade_client::edge;
use palisade_state::port::timeout;
use serde_json::Value;

use crate::visit::{Fetched, Visit};

/// How long a page waits for a scan.
const WAIT: Duration = Duration::from_millis(30);
/// After a scan that is too slow to wait for, the next is due this many times as long as it took.
const PAUSE_FACTOR: u32 = 9;
/// How long a result is kept.
const KEPT: Duration = Duration::from_secs(600);

/// One scan.
pub(crate) struct Scan<T = Value> {
    /// The method that it calls. No other scan may have the same.
    pub(crate) method: &'static str,
    /// The least time between two scans.
    pub(crate) every: Duration,
    pub(crate) run: fn(Visit, &'static str) -> BoxFuture<'static, Fetched<T>>,
}

/// The latest result of a scan.
pub(crate) struct Scanned<T = Value> {
    pub(crate) result: Arc<Fetched<T>>,
    began: Duration,
}

impl<T> Scanned<T> {
    pub(crate) fn age(&self, visit: &Visit) -> Duration {
        visit.context().rt.now().saturating_sub(self.began)
    }
}

/// A [`Scanned`] of any type.
struct Stored {
    result: Arc<dyn Any + Send + Sync>,
    began: Duration,
    took: Duration,
}

impl Stored {
    fn next_due(&self, every: Duration) -> Duration {
        let pause = if self.took < WAIT { Duration::ZERO } else { self.took * PAUSE_FACTOR };
        self.began + self.took + pause.max(every)
    }
}

#[derive(Default)]
struct Entry {
    last: Option<Stored>,
    running: Option<Shared<oneshot::Receiver<()>>>,
}

/// The method, the principal and the tenant: no user sees another's result.
type Key = (&'static str, String, String);

#[derive(Default)]
pub(crate) struct Cache(Mutex<BTreeMap<Key, Entry>>);

impl Cache {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: Send + Sync + 'static> Scan<T> {
    /// `None` until the first scan has ended. Check first that the user may still call the method.
    pub(crate) async fn latest(&self, visit: &Visit) -> Option<Scanned<T>> {
        let key = (self.method, visit.principal.name.clone(), visit.tenant.clone());
        if let Some(running) = self.refresh(visit, &key) {
            timeout(&*visit.context().rt, WAIT, running).await;
        }
        let entries = visit.console.cache.lock();
        let last = entries.get(&key)?.last.as_ref()?;
        Some(Scanned { result: last.result.clone().downcast().ok()?, began: last.began })
    }

    /// Starts a scan if one is due. Returns the running one if it is worth waiting for.
    fn refresh(&self, visit: &Visit, key: &Key) -> Option<Shared<oneshot::Receiver<()>>> {
        let rt = visit.context().rt.clone();
        let began = rt.now();
        let mut entries = visit.console.cache.lock();
        entries.retain(|_, entry| entry.last.as_ref().is_none_or(|last| began < last.began + KEPT));
        let entry = entries.entry(key.clone()).or_default();
        // The sender is dropped when the scan ends, in whatever way.
        entry.running.take_if(|running| running.clone().now_or_never().is_some());
        let is_due = entry.last.as_ref().is_none_or(|last| began >= last.next_due(self.every));
        if is_due && entry.running.is_none() {
            let (sender, receiver) = oneshot::channel();
            entry.running = Some(receiver.shared());
            let (console, key) = (visit.console.clone(), key.clone());
            let scan = (self.run)(visit.clone(), self.method);
            // Methods do not yield while they scan, so this must not run on one of the API's threads.
            let work = move || {
                let result = Arc::new(futures::executor::block_on(scan));
                let took = rt.now().saturating_sub(began);
                let scanned = Stored { result, began, took };
                console.cache.lock().entry(key).or_default().last = Some(scanned);
                drop(sender);
            };
            edge::spawn(edge::blocking(work));
        }
        entry.running.clone().filter(|_| entry.last.as_ref().is_none_or(|last| last.took < WAIT))
    }
}
