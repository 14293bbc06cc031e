//! The recent past of a route: its counts of the last minutes, whether it keeps failing, and its failed and slow requests.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use palisade_node_config::ingress::{KeptRequest, LATENCY_BUCKETS};
use tokio::sync::OwnedSemaphorePermit;

/// How often the counts are noted.
pub(crate) const STEP: Duration = Duration::from_secs(60);
/// The whole steps that figures cover, and for which a route must fail before that is reported.
const STEPS: usize = 5;
/// Fewer failures say too little about a route.
const FAILURES_MIN: u64 = 20;
/// A route keeps so many failed requests, and as many slow ones.
const KEPT_MAX: usize = 100;
/// All routes of a node keep so many. Each takes less than 1 KiB.
pub(super) const KEPT_ON_NODE_MAX: usize = 50_000;
const KEPT_FOR_MS: u64 = 7 * 24 * 3600 * 1000;

/// The counts of a route since the router got it.
#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) latencies: [u64; LATENCY_BUCKETS.len() + 1],
    pub(super) errors: u64,
    pub(super) served: u64,
    pub(super) failed: u64,
}

/// A kept request, with its share of the node's limit.
type Kept = (KeptRequest, OwnedSemaphorePermit);

pub(super) struct Recent {
    /// The counts at the start of the period, and at the end of each step since. It is never empty.
    notes: VecDeque<(Instant, Counts)>,
    /// The steps in a row in which most requests failed, and their failures. A step without requests does not count.
    failing_steps: usize,
    failures: u64,
    /// These are apart, so that a flood of one kind does not displace the other.
    failed: VecDeque<Kept>,
    slow: VecDeque<Kept>,
}

impl Recent {
    pub(super) fn new(since: Instant) -> Self {
        Self {
            notes: [(since, Counts::default())].into(),
            failing_steps: 0,
            failures: 0,
            failed: VecDeque::new(),
            slow: VecDeque::new(),
        }
    }

    /// Ends a step. Returns whether the route keeps failing.
    pub(super) fn end_step(&mut self, now: Instant, wall_ms: u64, counts: Counts) -> bool {
        let before = self.notes.back().map(|(_, counts)| *counts).unwrap_or_default();
        self.notes.push_back((now, counts));
        if self.notes.len() > STEPS + 1 {
            self.notes.pop_front();
        }

        let failed = counts.failed - before.failed;
        let served = counts.served - before.served;
        let has_recent_failure = self.start().1.failed < counts.failed;
        if failed > served {
            self.failing_steps += 1;
            self.failures += failed;
        } else if served > 0 || !has_recent_failure {
            self.failing_steps = 0;
            self.failures = 0;
        }

        for kept in [&mut self.failed, &mut self.slow] {
            kept.retain(|(request, _)| wall_ms.saturating_sub(request.at_ms) < KEPT_FOR_MS);
        }
        self.failing_steps >= STEPS && self.failures >= FAILURES_MIN
    }

    fn start(&self) -> (Instant, Counts) {
        self.notes.front().copied().unwrap_or_else(|| (Instant::now(), Counts::default()))
    }

    /// The length of the period, and the counts at its start.
    pub(super) fn period(&self, now: Instant) -> (Duration, Counts) {
        let (since, counts) = self.start();
        // The first note can be much older, but the route had no request until the period began.
        let longest = STEP * (STEPS as u32 + 1);
        (now.duration_since(since).clamp(Duration::from_secs(1), longest), counts)
    }

    /// Keeps a request. Without a permit, or beyond the route's limit, it takes the place of the oldest of its kind.
    pub(super) fn keep(&mut self, request: KeptRequest, permit: Option<OwnedSemaphorePermit>) {
        let kept = if request.status >= 500 { &mut self.failed } else { &mut self.slow };
        let permit = permit.filter(|_| kept.len() < KEPT_MAX);
        if let Some(permit) = permit.or_else(|| kept.pop_front().map(|(_, permit)| permit)) {
            kept.push_back((request, permit));
        }
    }

    pub(super) fn kept(&self) -> Vec<KeptRequest> {
        self.failed.iter().chain(&self.slow).map(|(request, _)| request.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Semaphore;

    use super::*;

    /// Whether a route keeps failing after steps with these numbers of served and failed requests.
    fn fails_after(steps: &[(u64, u64)]) -> bool {
        let now = Instant::now();
        let mut recent = Recent::new(now);
        let mut counts = Counts::default();
        let mut is_failing = false;
        for (served, failed) in steps {
            counts.served += served;
            counts.failed += failed;
            is_failing = recent.end_step(now, 0, counts);
        }
        is_failing
    }

    #[test]
    fn a_route_fails_after_five_bad_minutes_with_enough_requests() {
        let bad = [(3, 4); 5];
        assert!(fails_after(&bad));
        assert!(!fails_after(&[(0, 1000); 4]), "too short");
        assert!(!fails_after(&[(0, 1); 5]), "too few");
        assert!(!fails_after(&[(9, 9); 5]), "not most");
        assert!(!fails_after(&[(0, 1000), (0, 0), (0, 0), (0, 0), (0, 0)]), "one burst");
        assert!(fails_after(&[&bad[..], &[(0, 0); 4]].concat()), "a pause is no recovery");
        assert!(!fails_after(&[&bad[..], &[(0, 0); 5]].concat()));
        assert!(!fails_after(&[&bad[..], &[(1, 0)]].concat()));
    }

    #[test]
    fn kept_requests_are_limited_for_a_route_for_the_node_and_in_age() {
        let node = Arc::new(Semaphore::new(KEPT_MAX + 2));
        let mut recent = Recent::new(Instant::now());
        for status in [500, 200] {
            for at_ms in 0..1000 {
                let request = KeptRequest { status, at_ms, ..KeptRequest::default() };
                recent.keep(request, node.clone().try_acquire_owned().ok());
            }
        }
        let times = Vec::from_iter(recent.kept().iter().map(|request| request.at_ms));
        assert_eq!(times, Vec::from_iter((900..1000).chain(998..1000)));

        recent.end_step(Instant::now(), KEPT_FOR_MS + 998, Counts::default());
        assert_eq!(recent.kept().len(), 2);
        assert_eq!(node.available_permits(), KEPT_MAX);
    }
}
