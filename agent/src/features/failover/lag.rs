//! Until when a primary may have written, as its standby knows it. That decides the wait of a takeover, and the lag.
//!
//! # Invariants
//! - `STANDBY-8` A standby makes no promise that the bound on its disk does not cover, so the bound holds after a restart.

use std::time::Duration;

use palisade_node_config::failover::{LeaseLimit, Phase, RENEW_INTERVAL, TAKEOVER_WAIT};
use palisade_state::planted;

use super::{
    end::{End, State, group_of},
    storage::{self, Promises},
};

/// A bound is a multiple of this, so a standby that keeps up never changes it.
const STEP_SECONDS: u64 = 10;
/// A bound is raised this early, so that the next promise need not wait for the disk.
const HEADROOM: Duration = Duration::from_secs(3);

/// What a standby knows about the primary's permission to write.
#[derive(Default)]
pub(super) struct Grants {
    /// The last of these: it began to follow this term, promised, or learned of a new limit on leases.
    pub last_at: Duration,
    /// The bound of an earlier agent, until this one promises or gets a round.
    pub inherited: Option<Promises>,
    /// The lowest bound that the disk may have.
    on_disk: Option<Duration>,
}

impl Grants {
    /// `stored` is the disk's bound in this term. An earlier agent may have promised until `now`.
    pub(super) fn new(now: Duration, stored: Option<Promises>) -> Self {
        Self { last_at: now, inherited: stored, on_disk: stored.map(|bound| bound.age_max) }
    }
}

impl State {
    /// Only a takeover keeps the limit from rising.
    fn final_lease_limit(&self) -> Option<LeaseLimit> {
        let is_final = self.pair.phase == Phase::Takeover && !planted::named("wait-always-in-full");
        self.pair.lease_limit.filter(|_| is_final)
    }

    /// `STANDBY-2`: when the primary must have stopped, for a standby that has seen the takeover by `now`.
    pub(super) fn primary_stops_at(&self, now: Duration) -> Duration {
        let in_full = now + TAKEOVER_WAIT;
        self.final_lease_limit()
            .map_or(in_full, |limit| in_full.min(self.grants.last_at + limit.wait()))
    }

    /// `STANDBY-3`: the age of the last round at that time.
    pub(super) fn final_age(&self, primary_stops_at: Duration) -> Option<Duration> {
        if let Some(asked_at) = self.asked_at {
            return Some(primary_stops_at.saturating_sub(asked_at));
        }
        self.recorded_age.or_else(|| {
            let (bound, limit) = self.grants.inherited.zip(self.final_lease_limit())?;
            (bound.lease_limit == limit.id).then(|| bound.age_max + limit.wait())
        })
    }

    fn age_at_last_grant(&self) -> Option<Duration> {
        Some(self.grants.last_at.saturating_sub(self.asked_at?))
    }

    /// `STANDBY-8`
    pub(super) fn disk_covers_promises(&self) -> bool {
        let Some(bound) = self.grants.on_disk else { return true };
        self.age_at_last_grant().is_some_and(|age| age <= bound)
            || planted::named("lag-bound-not-raised")
    }

    fn wanted_bound(&self) -> Option<Promises> {
        let age = self.age_at_last_grant()?;
        let age = if planted::named("lag-bound-not-raised") { Duration::ZERO } else { age };
        let seconds = ((age + HEADROOM).as_secs() + 1).next_multiple_of(STEP_SECONDS);
        Some(Promises {
            term: self.pair.term,
            lease_limit: self.pair.lease_limit?.id,
            age_max: Duration::from_secs(seconds),
        })
    }
}

/// Keeps the bound on the disk true.
pub(super) async fn keep_bound(end: &End) {
    end.until(|state| state.is_current && state.grants.inherited.is_none()).await;
    loop {
        let mut wanted = None;
        end.update(|state| {
            wanted = state.wanted_bound();
            // A crash during the write leaves either bound, so promises must keep to both from now on.
            let new = wanted.map(|bound| bound.age_max);
            state.grants.on_disk = state.grants.on_disk.into_iter().chain(new).min();
        });

        let mut outcome = store(end, wanted).await;
        if let Err(error) = &outcome {
            tracing::warn!(pair = end.id, %error, "cannot record the standby's lag for a restart");
            // This works on a full disk, and lets the promises continue.
            outcome = store(end, None).await;
        }

        if outcome.is_ok() {
            end.until(move |state| state.wanted_bound() != wanted).await;
        } else {
            end.parts.rt.sleep(RENEW_INTERVAL).await;
        }
    }
}

async fn store(end: &End, bound: Option<Promises>) -> Result<(), storage::Error> {
    let is_needed = end.state().grants.on_disk.is_some();
    if is_needed {
        end.parts.storage.record_promises(&group_of(&end.pair()), bound).await?;
        end.update(|state| state.grants.on_disk = bound.map(|bound| bound.age_max));
    }
    Ok(())
}
