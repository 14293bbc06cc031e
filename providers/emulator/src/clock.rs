//! A clock for tests, on which waiting takes no time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use palisade_state::Runtime;

/// A runtime whose time moves only when something sleeps. Clones share their time.
#[derive(Clone, Debug, Default)]
pub struct VirtualClock(Arc<AtomicU64>);

impl VirtualClock {
    /// The time in milliseconds.
    #[must_use]
    pub fn ms(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Moves the time.
    pub fn advance(&self, time: Duration) {
        self.0.fetch_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

impl Runtime for VirtualClock {
    fn now(&self) -> Duration {
        Duration::from_millis(self.ms())
    }

    fn wall_ms(&self) -> u64 {
        self.ms()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let clock = self.clone();
        Box::pin(async move { clock.advance(duration) })
    }

    fn spawn(&self, _name: &'static str, task: BoxFuture<'static, ()>) {
        futures::executor::block_on(task);
    }

    fn random(&self) -> u64 {
        self.ms()
    }
}
