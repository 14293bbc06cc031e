//! Spaces out the attempts of a pull that keeps failing.
//!
//! A registry can count even a failed pull against a limit for the node's address, as Docker Hub does. An instance tries to
//! start far more often than that allows, so between attempts it gets the last failure.

use std::{collections::BTreeSet, time::Duration};

use palisade_backoff::backoff;
use palisade_proto::agent::InstanceSpec;
use tokio::time::Instant;

use super::pull::{RATE_LIMITED, Request};
use crate::driver::Problem;

/// Each pause is four times as long as the one before.
const PAUSE_FIRST: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_mins(30);
/// A registry that limits pulls lifts that only after a while.
const LIMITED_PAUSE_MIN: Duration = Duration::from_mins(5);
/// A schedule adds a revision with each run. This is more than a node has instances.
const REVISIONS_MAX: usize = 4096;

/// An instance's id and the version of its spec. A deploy or a restart changes one of them.
type Revision = (String, u64);

fn revision(spec: &InstanceSpec) -> Revision {
    (spec.id.clone(), spec.spec_version)
}

struct Failure {
    request: Request,
    problem: Problem,
    /// How many attempts before the last one have failed.
    repeats: u32,
    retry_at: Instant,
    /// Those that have had a failed attempt. Any other gets one at once.
    tried_for: BTreeSet<Revision>,
}

/// The pulls whose last attempt has failed.
#[derive(Default)]
pub(super) struct Failures(Vec<Failure>);

impl Failures {
    /// The failure that an instance gets in place of another attempt.
    pub(super) fn pausing(
        &self,
        request: &Request,
        spec: &InstanceSpec,
        now: Instant,
    ) -> Option<Problem> {
        let failure = self.0.iter().find(|failure| failure.request.is_same(request))?;
        let waits = now < failure.retry_at && failure.tried_for.contains(&revision(spec));
        waits.then(|| failure.problem.clone())
    }

    /// Notes a failed attempt, and returns its problem with the pause that follows.
    pub(super) fn add(
        &mut self,
        request: &Request,
        spec: &InstanceSpec,
        mut problem: Problem,
        now: Instant,
    ) -> Problem {
        // No instance wants what has been due for so long.
        self.0.retain(|failure| now < failure.retry_at + PAUSE_MAX);
        let (repeats, mut tried_for) = match self.take(request) {
            // Another instance has shared this attempt, or a new one has had its own.
            Some(last) if now < last.retry_at => (last.repeats, last.tried_for),
            Some(last) => (last.repeats.saturating_add(1), last.tried_for),
            None => (0, BTreeSet::new()),
        };
        if tried_for.len() >= REVISIONS_MAX {
            tried_for.clear();
        }
        tried_for.insert(revision(spec));

        let mut pause = backoff(PAUSE_FIRST, repeats.saturating_mul(2), PAUSE_MAX);
        if problem.code == RATE_LIMITED {
            pause = pause.max(LIMITED_PAUSE_MIN);
        }
        if let minutes @ 1.. = pause.as_secs() / 60 {
            problem.message += &format!(
                "; the node waits {minutes} min between attempts, and tries at once after a deploy"
            );
        }

        let request = request.clone();
        let retry_at = now + pause;
        self.0.push(Failure { request, problem: problem.clone(), repeats, retry_at, tried_for });
        problem
    }

    /// Ends the pause of a pull that has succeeded.
    pub(super) fn forget(&mut self, request: &Request) {
        self.take(request);
    }

    fn take(&mut self, request: &Request) -> Option<Failure> {
        let position = self.0.iter().position(|failure| failure.request.is_same(request))?;
        Some(self.0.swap_remove(position))
    }
}

#[cfg(test)]
mod tests {
    use super::{super::reference::Reference, *};

    const SIX_HOURS_S: u64 = 6 * 3600;

    fn request() -> Request {
        Request { reference: Reference::parse("web:1").unwrap(), login: None, has_secret: false }
    }

    fn instance(id: &str, spec_version: u64) -> InstanceSpec {
        InstanceSpec { id: id.to_owned(), spec_version, ..InstanceSpec::default() }
    }

    #[test]
    fn instances_that_start_every_second_pull_at_most_twenty_times_in_six_hours() {
        let mut failures = Failures::default();
        let start = Instant::now();
        let request = request();
        let instances = ["a", "b", "c"].map(|id| instance(id, 1));

        let mut attempts = Vec::new();
        for second in 0..SIX_HOURS_S {
            let now = start + Duration::from_secs(second);
            for spec in &instances {
                if failures.pausing(&request, spec, now).is_none() {
                    failures.add(&request, spec, Problem::new("IMAGE_PULL_FAILED", "no"), now);
                    attempts.push(second);
                }
            }
        }
        assert_eq!(attempts[..9], [0, 0, 0, 1, 5, 21, 85, 341, 1365]);
        assert!(attempts.len() <= 20, "{attempts:?}");
    }

    #[test]
    fn a_limited_pull_waits_minutes_except_for_a_new_revision() {
        let mut failures = Failures::default();
        let now = Instant::now();
        let limited = Problem::new(RATE_LIMITED, "too many");
        let problem = failures.add(&request(), &instance("a", 1), limited, now);
        assert!(problem.message.contains("waits 5 min"), "{problem}");

        let later = now + Duration::from_mins(4);
        assert_eq!(failures.pausing(&request(), &instance("a", 1), later), Some(problem));
        assert_eq!(failures.pausing(&request(), &instance("a", 2), later), None);
        assert_eq!(failures.pausing(&request(), &instance("b", 1), later), None);

        failures.forget(&request());
        assert_eq!(failures.pausing(&request(), &instance("a", 1), later), None);
    }
}
