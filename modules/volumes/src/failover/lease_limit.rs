//! Records how late a primary may get a lease before it gets one, so that this outlives the replica that grants it.
//!
//! A primary whose standby promises needs no lease, so a healthy pair causes no write. `docs/internals/failover.md` has
//! the argument.
//!
//! # Invariants
//! - `PAIR-5` No lease is granted beyond the pair's committed limit, and a takeover leaves that limit as it is.

use palisade_contract::{Result, ports::Nodes};
use palisade_instances::pairs::PairRow;
use palisade_node_config::failover::{LeaseLimit, PairReport};
use palisade_state::{View, planted};

/// A promise up to this age is the one that is due, so the primary needs no lease.
const FRESH_MS: u64 = 3000;
/// How far a limit is raised beyond what is needed, so that few reports cause a write.
const STEP_MS: u64 = 7000;
/// After so long without a promise, the limit is lifted, which ends those writes.
const LIMIT_MS_MAX: u64 = 60_000;

/// `PAIR-5`
pub(super) fn allows(pair: &PairRow, report: &PairReport) -> bool {
    let Some(limit) = pair.lease_limit else { return true };
    report.promise_age_ms.is_some_and(|age_ms| age_ms <= limit.after_promise_ms)
        || planted::named("lease-beyond-limit")
}

/// Sets the limit that the primary needs after this report.
pub(super) fn follow(
    nodes: &dyn Nodes,
    view: &View,
    pair: &mut PairRow,
    report: &PairReport,
) -> Result<()> {
    // A leader whose disk fills up could no longer raise a limit, and the standby's agent may fail on the same disk.
    let mut may_limit = true;
    for end in pair.ends() {
        may_limit &= !nodes.file_systems(view, &end.node)?.iter().any(|disk| disk.low);
    }

    if pair.lease_limit.is_none() || !planted::named("lease-beyond-limit") {
        let age_ms = report.promise_age_ms.filter(|_| may_limit);
        pair.lease_limit =
            age_ms.and_then(|age_ms| next(pair.lease_limit, age_ms, view.revision()));
    }
    Ok(())
}

/// A lower limit gets a new id. So a report that arrives late does no harm.
fn next(before: Option<LeaseLimit>, age_ms: u64, new_id: u64) -> Option<LeaseLimit> {
    if age_ms <= FRESH_MS {
        let unchanged = before.filter(|limit| limit.after_promise_ms == 0);
        return unchanged.or(Some(LeaseLimit::new(new_id, 0)));
    }

    let mut limit = before.filter(|_| age_ms <= LIMIT_MS_MAX)?;
    if age_ms > limit.after_promise_ms {
        limit.after_promise_ms = age_ms + STEP_MS;
    }
    Some(limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_limit_falls_only_under_a_new_id() {
        let limit = |id, ms| Some(LeaseLimit::new(id, ms));
        for (before, age_ms, after) in [
            (None, 2000, limit(2, 0)),
            (None, 4000, None),
            (limit(1, 0), 2000, limit(1, 0)),
            (limit(1, 0), 4000, limit(1, 11_000)),
            (limit(1, 19_000), 4000, limit(1, 19_000)),
            (limit(1, 19_000), 2000, limit(2, 0)),
            (limit(1, 19_000), u64::MAX, None),
        ] {
            assert_eq!(next(before, age_ms, 2), after, "PAIR-5: {before:?}, {age_ms}");
        }
    }
}
