//! What `doctor` reports about the cluster's wall clock.

use std::time::Duration;

use palisade_contract::{Finding, Result, Severity, time::rfc3339};
use palisade_state::{View, port::ClusterStatus, wall_clock};

/// How long a correction is reported.
const REPORTED_MS: u64 = 24 * 3600 * 1000;

/// Warns while the clock is ahead of this replica's, which reads `own_ms`, and for a day after it was set back.
pub(super) fn findings(view: &View, status: &ClusterStatus, own_ms: u64) -> Result<Vec<Finding>> {
    let (clock, mut found) = (view.clock(), vec![]);
    if let Some(ahead_ms) = wall_clock::ahead_ms(view, own_ms) {
        let message = format!(
            "the cluster's clock is at {}, {} ahead of replica {}: schedules and timestamps follow \
             the cluster's clock",
            rfc3339(clock.wall_ms),
            span(ahead_ms),
            status.replica
        );
        let fix =
            "set the right time on every replica; the cluster's clock then follows within seconds";
        found.push(warning("cluster.clock-ahead", message, fix));
    }
    let last = wall_clock::last_correction(view)?;
    if let Some(last) = last.filter(|last| clock.now_ms.saturating_sub(last.at_ms) < REPORTED_MS) {
        let message = format!(
            "the cluster's clock was {} ahead, and was set back from {} to {}: schedules may have \
             run early, and records from that period have times that are too late",
            span(last.from_ms.saturating_sub(last.to_ms)),
            rfc3339(last.from_ms),
            rfc3339(last.to_ms)
        );
        let fix = "check time synchronisation on every replica; this warning ends after a day";
        found.push(warning("cluster.clock-corrected", message, fix));
    }
    Ok(found)
}

fn warning(check: &str, message: String, fix: &str) -> Finding {
    let (check, fix) = (check.to_owned(), fix.to_owned());
    Finding { check, severity: Severity::Warning, message, fix, count: None }
}

/// A rough length of time.
fn span(ms: u64) -> String {
    match Duration::from_millis(ms).as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use palisade_state::{Store, memory::MemoryStore};

    use super::*;

    #[test]
    fn a_clock_that_is_ahead_is_reported_and_so_is_its_correction() {
        let store = MemoryStore::default();
        let right_ms = store.view().clock().wall_ms;
        let found = |passed_ms| findings(&store.view(), &store.status(), right_ms + passed_ms);
        assert_eq!(found(0).unwrap(), []);

        store.set_clock_ahead(365 * REPORTED_MS);
        let [ahead] = &found(0).unwrap()[..] else { panic!("not one finding") };
        assert!(ahead.message.contains("365 days ahead of replica 1"), "{ahead:?}");

        store.correct_clock().unwrap();
        let [corrected] = &found(0).unwrap()[..] else { panic!("not one finding") };
        assert!(corrected.message.contains("set back from 2024-11-13T"), "{corrected:?}");
        store.advance(REPORTED_MS);
        assert_eq!(found(REPORTED_MS).unwrap(), []);
    }
}
