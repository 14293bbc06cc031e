//! The request budget of an account: a token bucket that leaves requests for other tools.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

const HOUR_MS: u64 = 3_600_000;

/// Counts an account's requests. It delays whole operations and never interrupts one, so each can finish.
#[derive(Debug)]
pub struct Budget {
    cost_ms: u64,
    state: Mutex<Bucket>,
}

#[derive(Debug, Default)]
struct Bucket {
    /// When the bucket is full again.
    full_at_ms: u64,
    paused_until_ms: u64,
}

impl Budget {
    /// A budget of so many requests an hour, half of which may be sent at once.
    #[must_use]
    pub fn new(per_hour: u32) -> Self {
        Self { cost_ms: HOUR_MS.div_ceil(u64::from(per_hour.max(1))), state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Bucket> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts one request.
    pub fn spend(&self, now_ms: u64) {
        let mut bucket = self.lock();
        bucket.full_at_ms = bucket.full_at_ms.max(now_ms) + self.cost_ms;
    }

    /// Starts no operation before this time.
    pub fn pause_until(&self, until_ms: u64) {
        let mut bucket = self.lock();
        bucket.paused_until_ms = bucket.paused_until_ms.max(until_ms);
    }

    /// How long the next operation must wait, if at all.
    #[must_use]
    pub fn wait(&self, now_ms: u64) -> Option<Duration> {
        let bucket = self.lock();
        let until = bucket.paused_until_ms.max(bucket.full_at_ms.saturating_sub(HOUR_MS / 2));
        (until > now_ms).then(|| Duration::from_millis(until - now_ms))
    }
}
