//! Which replica is tried next, and when.

use std::time::Duration;

use palisade_backoff::backoff;

const PAUSE_FIRST: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Cycles through the replicas, with no delay within a round and a growing backoff between rounds.
#[derive(Clone, Debug)]
pub(crate) struct Tries {
    count: usize,
    at: usize,
    failed: usize,
}

impl Tries {
    /// Begins at one of `count` replicas.
    #[must_use]
    pub(crate) fn new(count: usize, first: usize) -> Self {
        let count = count.max(1);
        Self { count, at: first % count, failed: 0 }
    }

    /// The replica to try now.
    #[must_use]
    pub(crate) fn address(&self) -> usize {
        self.at
    }

    /// The number of complete rounds that have failed.
    #[must_use]
    pub(crate) fn rounds(&self) -> usize {
        self.failed / self.count
    }

    /// Records a failure and returns the delay before the next attempt. `after` is the delay that the replica
    /// requested, and `dice` is a random number from 0 to 999.
    pub(crate) fn failed(&mut self, after: Option<Duration>, dice: u64) -> Duration {
        self.failed += 1;
        self.at = (self.at + 1) % self.count;
        if !self.failed.is_multiple_of(self.count) {
            return Duration::ZERO;
        }
        let doublings = u32::try_from(self.rounds() - 1).unwrap_or(u32::MAX);
        let pause = backoff(PAUSE_FIRST, doublings, PAUSE_MAX);
        // Half is fixed and half is random, so that many clients do not retry at the same time.
        let jittered = pause / 2 + pause / 2 * u32::try_from(dice).unwrap_or(0) / 1000;
        after.unwrap_or_default().max(jittered)
    }
}

/// How an attempt failed, for deciding whether more attempts can help.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    /// A replica responded, but has no quorum.
    NoQuorum,
    /// The replica is unreachable.
    Unreachable,
    /// Anything else.
    Other,
}

/// The number of consecutive rounds without a quorum after which the client gives up.
const QUORUMLESS_ROUNDS: usize = 2;

/// Detects a lost quorum. If some replica has no quorum and the others are unreachable, retries cannot succeed until
/// those are started.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rounds {
    no_quorum: usize,
    unreachable: usize,
    other: usize,
    alike: usize,
}

impl Rounds {
    /// Records a failed attempt.
    pub(crate) fn saw(&mut self, seen: Seen) {
        match seen {
            Seen::NoQuorum => self.no_quorum += 1,
            Seen::Unreachable => self.unreachable += 1,
            Seen::Other => self.other += 1,
        }
    }

    /// Ends a round. Returns whether further rounds are pointless.
    pub(crate) fn over(&mut self) -> bool {
        let lost = self.no_quorum > 0 && self.unreachable > 0 && self.other == 0;
        let alike = if lost { self.alike + 1 } else { 0 };
        *self = Self { alike, ..Self::default() };
        alike >= QUORUMLESS_ROUNDS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_rounds_without_a_quorum_and_without_the_others_are_enough() {
        let mut rounds = Rounds::default();
        let mut round = |seen: &[Seen]| {
            seen.iter().for_each(|one| rounds.saw(*one));
            rounds.over()
        };
        let lost = [Seen::Unreachable, Seen::NoQuorum, Seen::Unreachable];
        assert!(!round(&lost));
        assert!(!round(&[Seen::Unreachable, Seen::NoQuorum, Seen::Other]), "one may be starting");
        assert!(!round(&lost));
        assert!(round(&lost));
        assert!(!round(&[Seen::NoQuorum; 3]), "all are there: they elect");
    }

    #[test]
    fn a_round_is_walked_at_once_and_rounds_are_paused() {
        let mut tries = Tries::new(3, 1);
        let mut walked = vec![];
        let mut pauses = vec![];
        for _ in 0..6 {
            walked.push(tries.address());
            pauses.push(tries.failed(None, 0).as_millis());
        }
        assert_eq!(walked, [1, 2, 0, 1, 2, 0]);
        assert_eq!(pauses, [0, 0, 12, 0, 0, 25]);
    }

    #[test]
    fn the_pause_has_an_end_and_the_server_is_heard() {
        let mut tries = Tries::new(1, 0);
        let last = (0..100).map(|_| tries.failed(None, 999)).last().unwrap();
        assert!(last <= PAUSE_MAX);
        assert_eq!(tries.failed(Some(Duration::from_secs(3)), 0), Duration::from_secs(3));
    }
}
