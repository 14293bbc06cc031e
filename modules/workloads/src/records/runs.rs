//! What an instance remembers of its earlier runs. Its agent reports only the present one.

use palisade_contract::node::InstancePhase;
use palisade_instances::Seen;
use serde::{Deserialize, Serialize};

/// Crashes in a row that make a loop.
const LOOP_CRASHES_MIN: u32 = 3;
/// A crash after a longer run is not in a row with the one before it.
const SHORT_RUN_MS_MAX: u64 = 5 * 60 * 1000;
/// A loop is over when a run has lasted this long, and twice as long as the last one that crashed.
const RECOVERY_MS_MIN: u64 = 30_000;
/// Each takes space in the instance's row.
const EARLIER_VERSIONS_MAX: usize = 16;

/// For how long the successors of an instance avoid a node on which it was in a crash loop.
const AVOIDED_MS: u64 = 3_600_000;

/// A node that an instance has left because of a crash loop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CrashedOn {
    /// Its name.
    pub node: String,
    /// Logical milliseconds.
    pub at_ms: u64,
}

impl CrashedOn {
    /// Those that are still avoided.
    pub(crate) fn recent(all: &[Self], now_ms: u64) -> Vec<Self> {
        all.iter().filter(|one| now_ms < one.at_ms + AVOIDED_MS).cloned().collect()
    }
}

/// The crashes of an instance that have followed each other closely.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Crashes {
    pub count: u32,
    /// How long the last run lasted.
    run_ms: u64,
    /// Logical milliseconds of the last crash, or of the start after it.
    changed_at_ms: u64,
}

impl Crashes {
    /// The crashes after a report of the agent.
    pub(crate) fn after(
        known: Option<Self>,
        before: &Seen,
        now: &Seen,
        now_ms: u64,
    ) -> Option<Self> {
        let is_stopped = matches!(now.phase, InstancePhase::Stopping | InstancePhase::Stopped);
        let is_new_generation = before.generation != 0 && before.generation != now.generation;
        if is_stopped || is_new_generation {
            return None;
        }

        let new_exit = now.last_exit.as_ref().filter(|_| before.last_exit != now.last_exit);
        let Some(exit) = new_exit else {
            let has_started = before.restarts != now.restarts;
            return known.map(|known| {
                if has_started { Self { changed_at_ms: now_ms, ..known } } else { known }
            });
        };
        if exit.code == 0 && exit.signal == 0 {
            return None;
        }

        let mut crashes = Self { count: 1, run_ms: 0, changed_at_ms: now_ms };
        if let Some(known) = known.filter(|known| !known.is_over(now_ms)) {
            crashes.count = known.count.saturating_add(1);
            crashes.run_ms = now_ms.saturating_sub(known.changed_at_ms);
        }
        Some(crashes)
    }

    /// Whether the present run has lasted so long that a crash would begin a new row.
    pub(crate) fn is_over(self, now_ms: u64) -> bool {
        let limit_ms = if self.count < LOOP_CRASHES_MIN {
            SHORT_RUN_MS_MAX
        } else {
            self.run_ms.saturating_mul(2).clamp(RECOVERY_MS_MIN, 2 * SHORT_RUN_MS_MAX)
        };
        now_ms.saturating_sub(self.changed_at_ms) >= limit_ms
    }

    /// Whether an instance with these crashes is in a crash loop, even if its process runs at this moment.
    pub(crate) fn is_loop(self, seen: &Seen, now_ms: u64) -> bool {
        self.count >= LOOP_CRASHES_MIN && (seen.pid == 0 || !self.is_over(now_ms))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct EarlierVersion {
    /// 0 if it is forgotten.
    version: u64,
    /// Unix milliseconds.
    until_ms: u64,
}

/// The versions that an instance ran before it was updated in place, oldest first. Its log has lines of all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct EarlierVersions(Vec<EarlierVersion>);

impl EarlierVersions {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn add(&mut self, version: u64, until_ms: u64) {
        self.0.push(EarlierVersion { version, until_ms });
        if self.0.len() > EARLIER_VERSIONS_MAX {
            // The next entry now covers the lines of both, so its number would be wrong for some.
            self.0.remove(0);
            self.0[0].version = 0;
        }
    }

    /// The version at a time, unless that is the present one. It is 0 if it is forgotten.
    pub(crate) fn at(&self, at_ms: u64) -> Option<u64> {
        self.0.iter().find(|earlier| at_ms <= earlier.until_ms).map(|earlier| earlier.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forgotten_version_is_not_taken_for_a_later_one() {
        let mut earlier = EarlierVersions::default();
        for version in 1..=20 {
            earlier.add(version, version * 100);
        }
        let found = [50, 550, 600, 601, 2001].map(|at_ms| earlier.at(at_ms));
        assert_eq!(found, [Some(0), Some(6), Some(6), Some(7), None]);
    }
}
