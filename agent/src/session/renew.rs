//! Schedules certificate renewal at 50 to 67 % of its lifetime. The point differs between nodes, so that nodes that
//! joined together do not renew together.

use std::time::Duration;

use crate::{
    identity::{Identity, Validity},
    port::Runtime,
};

const AGAIN: Duration = Duration::from_secs(60);
/// All nodes renew within this time after the issuing CA changes.
const SOON_MS: u64 = 30_000;
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// The next renewal.
#[derive(Clone, Debug)]
pub(super) struct Renewal {
    /// Unix milliseconds. This is the only decision by the wall clock, which certificate validity requires.
    at_ms: u64,
    /// After a failure: monotonic time.
    not_before: Duration,
    /// Identifies the certificate being renewed, so that a retry after a lost response uses the same key.
    purpose: String,
}

impl Renewal {
    pub(super) fn new(identity: &Identity, rt: &dyn Runtime) -> Self {
        let validity = identity.validity().unwrap_or(Validity { not_before_s: 0, not_after_s: 0 });
        let permille = 500 + rt.random() % 170;
        let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
        let (from, to) = (ms(validity.not_before_s), ms(validity.not_after_s));
        let life = to.saturating_sub(from);
        Self {
            at_ms: from.saturating_add(life / 1000 * permille),
            not_before: Duration::ZERO,
            purpose: format!("{}/{}", identity.node_id, validity.not_after_s),
        }
    }

    /// The issuing CA has changed. Renews within 30 seconds, at a different time on each node.
    pub(super) fn soon(&mut self, rt: &dyn Runtime) {
        self.at_ms = self.at_ms.min(rt.wall_ms() + rt.random() % SOON_MS);
    }

    pub(super) fn due(&self, rt: &dyn Runtime) -> bool {
        rt.wall_ms() >= self.at_ms && rt.now() >= self.not_before
    }

    pub(super) fn failed(&mut self, rt: &dyn Runtime) {
        self.not_before = rt.now() + AGAIN;
    }

    /// How long to wait before the next check. It is capped because the wall clock may jump.
    pub(super) fn wait(&self, rt: &dyn Runtime) -> Duration {
        let wall = Duration::from_millis(self.at_ms.saturating_sub(rt.wall_ms()));
        wall.max(self.not_before.saturating_sub(rt.now())).min(CHECK_INTERVAL_MAX)
    }

    /// The purpose under which the new key is stored.
    pub(super) fn purpose(&self) -> &str {
        &self.purpose
    }
}
