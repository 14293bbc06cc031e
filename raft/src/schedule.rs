//! Schedules snapshots: when the log has outgrown the last one, and with backoff after one was postponed.

use std::time::Duration;

use palisade_backoff::backoff;

/// The initial backoff, in check intervals.
const PAUSE: u32 = 8;
/// A restart reads at most this multiple of the minimum log size, however large snapshots are.
const LOG_MAX: u64 = 16;
/// How often the pause doubles at most.
const DOUBLINGS: u32 = 5;

/// When snapshots are due.
#[derive(Debug)]
pub(crate) struct Schedule {
    least: u64,
    every: Duration,
    /// The log bytes written when the last attempt started.
    since: u64,
    /// The log bytes written when the last successful attempt started.
    covered: u64,
    taken: u64,
    put_off: u64,
    failures: u32,
    not_before: Duration,
}

impl Schedule {
    /// A snapshot is due once the log has grown by the last snapshot's size, and by at least `least` bytes. `every` is
    /// the check interval.
    pub(crate) fn new(least: u64, every: Duration) -> Self {
        Self {
            least,
            every,
            since: 0,
            covered: 0,
            taken: 0,
            put_off: 0,
            failures: 0,
            not_before: Duration::ZERO,
        }
    }

    /// Whether a snapshot is due. `written`, `taken` and `put_off` are totals since startup, and `bytes` is the last
    /// snapshot's size.
    pub(crate) fn is_due(
        &mut self,
        now: Duration,
        written: u64,
        (taken, put_off): (u64, u64),
        bytes: u64,
    ) -> bool {
        if taken > self.taken {
            self.taken = taken;
            self.covered = self.since;
            self.failures = 0;
        }
        if put_off > self.put_off {
            self.put_off = put_off;
            self.since = self.covered;
            let doublings = self.failures.min(DOUBLINGS);
            self.not_before = now + backoff(self.every * PAUSE, doublings, Duration::MAX);
            self.failures += 1;
        }
        let limit = bytes.clamp(self.least, self.least.saturating_mul(LOG_MAX));
        now >= self.not_before && written.saturating_sub(self.since) >= limit
    }

    /// Notes that one is being taken.
    pub(crate) fn begun(&mut self, written: u64) {
        self.since = written;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 100;

    fn at(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    #[test]
    fn one_is_due_for_each_limit_of_log() {
        let mut schedule = Schedule::new(LIMIT, at(1));
        assert!(!schedule.is_due(at(1), 99, (0, 0), 0));
        assert!(schedule.is_due(at(2), 120, (0, 0), 0));
        schedule.begun(120);
        assert!(!schedule.is_due(at(3), 219, (1, 0), 0));
        assert!(schedule.is_due(at(4), 220, (1, 0), 0));
    }

    #[test]
    fn one_that_was_put_off_is_due_again_after_growing_pauses() {
        let mut schedule = Schedule::new(LIMIT, at(1));
        let mut now = 1;
        let mut pauses = vec![];
        for put_off in 0..8 {
            let begun = now;
            while !schedule.is_due(at(now), 120, (0, put_off), 0) {
                now += 1;
            }
            pauses.push(now - begun);
            schedule.begun(120);
        }
        assert_eq!(pauses, [0, 8, 16, 32, 64, 128, 256, 256]);
        assert!(!schedule.is_due(at(now + 1), 130, (1, 7), 0), "it was taken");
        assert!(schedule.is_due(at(now + 2), 220, (1, 7), 0));
    }

    #[test]
    fn a_large_snapshot_is_taken_less_often_and_not_for_ever() {
        let mut schedule = Schedule::new(LIMIT, at(1));
        for (bytes, limit) in [(99, 100), (250, 250), (1000, 1000), (10_000, 1600)] {
            assert!(!schedule.is_due(at(1), limit - 1, (0, 0), bytes));
            assert!(schedule.is_due(at(1), limit, (0, 0), bytes));
        }
    }
}
