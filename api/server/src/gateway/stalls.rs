//! Notices when this replica was paused. A session that ends then says nothing about its node.

use std::time::Duration;

/// A session task that wakes up later than this was paused.
const LATE: Duration = Duration::from_secs(2);

/// How long after a pause an agent may still hang up because of it.
const AFTERMATH: Duration = Duration::from_secs(5);

/// The pauses of one session task.
#[derive(Debug, Default)]
pub(super) struct Stalls {
    due: Option<Duration>,
    last: Option<Duration>,
}

impl Stalls {
    /// The task runs now, and will run again within `wait`.
    pub(super) fn tick(&mut self, now: Duration, wait: Duration) {
        if self.due.is_some_and(|due| now > due + LATE) {
            self.last = Some(now);
        }
        self.due = Some(now + wait);
    }

    /// Whether the task was paused just now.
    pub(super) fn is_recent(&mut self, now: Duration) -> bool {
        self.tick(now, Duration::ZERO);
        self.last.is_some_and(|last| now <= last + AFTERMATH)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_late_wake_up_counts_and_only_for_a_while() {
        let s = Duration::from_secs;
        let mut stalls = Stalls::default();
        stalls.tick(s(100), s(3));
        assert!(!stalls.is_recent(s(104)));
        stalls.tick(s(104), s(3));
        stalls.tick(s(120), s(3));
        assert!(stalls.is_recent(s(121)));
        stalls.tick(s(122), s(5));
        assert!(!stalls.is_recent(s(127)));
    }
}
