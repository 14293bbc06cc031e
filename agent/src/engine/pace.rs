//! Rate-limits status reports. A change is sent at once, together with those that follow within a few milliseconds.
//! Only a node whose instances keep changing under one spec is slowed down.

use std::time::Duration;

/// Changes within this time share a report.
const GATHER: Duration = Duration::from_millis(5);
/// A report lists every instance, so the minimum gap between two grows with their number. That
/// bounds the work that one node causes a replica in a second.
const GAP_PER_INSTANCE: Duration = Duration::from_micros(200);
/// So many reports may follow a quiet period or a new spec without delay.
const BURST: u32 = 32;
/// The interval between reports once the burst is used up.
const EVERY: Duration = Duration::from_millis(250);
/// A report even when nothing has changed.
const FULL_EVERY: Duration = Duration::from_secs(300);

/// Decides when to report.
#[derive(Clone, Debug, Default)]
pub(super) struct Pace {
    /// When the whole burst is available again.
    spent_until: Duration,
    gap_until: Duration,
    sent_at: Option<Duration>,
    changed_at: Option<Duration>,
}

impl Pace {
    /// There is something to report.
    pub(super) fn changed(&mut self, now: Duration) {
        self.changed_at.get_or_insert(now);
    }

    /// A new spec has arrived. The control plane waits for its results, so the burst is restored.
    pub(super) fn refill(&mut self) {
        self.spent_until = Duration::ZERO;
    }

    /// When the next report is due.
    pub(super) fn due(&self) -> Duration {
        let full = self.sent_at.map_or(Duration::ZERO, |at| at + FULL_EVERY);
        match self.changed_at {
            Some(at) => {
                let budget = self.spent_until.saturating_sub(EVERY * (BURST - 1));
                full.min((at + GATHER).max(budget).max(self.gap_until))
            }
            None => full,
        }
    }

    /// Records that a report with this many instances was sent.
    pub(super) fn sent(&mut self, now: Duration, instances: usize) {
        self.spent_until = self.spent_until.max(now) + EVERY;
        self.gap_until = now + GAP_PER_INSTANCE * u32::try_from(instances).unwrap_or(u32::MAX);
        self.sent_at = Some(now);
        self.changed_at = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn no_step_of_a_long_rollout_waits() {
        let mut pace = Pace::default();
        let mut now = at(1000);
        pace.sent(at(0), 10);
        for _step in 0..1000 {
            pace.refill();
            for _change in 0..4 {
                pace.changed(now);
                assert_eq!(pace.due(), now + GATHER);
                now = pace.due();
                pace.sent(now, 10);
            }
        }
    }

    #[test]
    fn endless_changes_are_reported_four_times_a_second() {
        let mut pace = Pace::default();
        let mut sent = 0;
        for now in (100_000..120_000).map(at) {
            pace.changed(now);
            if pace.due() <= now {
                pace.sent(now, 1);
                sent += 1;
            }
        }
        assert!((80..=80 + BURST).contains(&sent), "{sent}");
    }

    #[test]
    fn large_reports_are_further_apart() {
        let mut pace = Pace::default();
        pace.sent(at(0), 1000);
        pace.changed(at(1));
        assert_eq!(pace.due(), at(200));
    }

    #[test]
    fn without_changes_it_is_told_every_five_minutes() {
        let mut pace = Pace::default();
        pace.sent(at(1000), 1);
        assert_eq!(pace.due(), at(301_000));
    }
}
