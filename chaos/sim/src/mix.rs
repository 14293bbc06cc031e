//! What the operator does in one run.
//!
//! With `--mixed`, the seed picks the activities and the faults. A small subset reaches states that a large one rarely
//! does, because there the other activities keep interrupting it. `--operator`, `--data`, `--snapshots`, `--backups`,
//! `--queue` and `--sweeps` are fixed subsets.

use std::fmt;

use palisade_chaos_common::random::Random;

use super::faults::{Fault, Planned};

/// A group of operations that is switched on or off as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    /// Two tenants roll out, scale, stop and remove workloads, and move and back up their volumes.
    Workloads,
    /// They run pipelines and schedules.
    Pipelines,
    /// A third tenant deploys apps, and takes deploys back.
    Apps,
    /// A fourth protects and opens routes.
    Routes,
    /// Nodes are drained and rebalanced, and instances preempted.
    Drains,
    /// A pool rents machines, and returns them.
    Cloud,
    /// The volumes of two databases are moved and deleted, and their disks go back in time.
    Databases,
    /// Nodes are removed by force, and their machines join again.
    Rejoins,
    /// The cluster is restored from its backups.
    Restores,
    /// Machines die, or only seem to. The timers are the product's defaults.
    Deaths,
    /// A database has a standby, and both suffer faults.
    Failover,
    /// An app's snapshots are taken and restored.
    Snapshots,
    /// That app also has images and backups, and goes back in every way that a user can ask for.
    Backups,
    /// Several tenants compete for a full pool.
    Queue,
    /// A tenant runs sweeps, at last beside a machine that fails them.
    Sweeps,
}

impl Activity {
    /// Those that a seed can pick. The checks of the others assume that nothing else changes the cluster.
    const ALL: [Self; 12] = [
        Self::Workloads,
        Self::Pipelines,
        Self::Apps,
        Self::Routes,
        Self::Drains,
        Self::Cloud,
        Self::Databases,
        Self::Rejoins,
        Self::Restores,
        Self::Deaths,
        Self::Failover,
        Self::Snapshots,
    ];
}

/// A set of activities. A run without an operator has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mix(u16);

impl Mix {
    pub(crate) const OPERATOR: Self = Self::of(&[
        Activity::Workloads,
        Activity::Pipelines,
        Activity::Apps,
        Activity::Routes,
        Activity::Drains,
        Activity::Cloud,
    ]);
    pub(crate) const DATA: Self =
        Self::of(&[Activity::Databases, Activity::Rejoins, Activity::Restores]);
    pub(crate) const SNAPSHOTS: Self = Self::of(&[Activity::Snapshots]);
    pub(crate) const BACKUPS: Self = Self::of(&[Activity::Snapshots, Activity::Backups]);
    pub(crate) const QUEUE: Self = Self::of(&[Activity::Queue]);
    pub(crate) const SWEEPS: Self = Self::of(&[Activity::Sweeps]);

    const fn of(activities: &[Activity]) -> Self {
        match activities {
            [] => Self(0),
            [first, rest @ ..] => Self(1 << *first as u16 | Self::of(rest).0),
        }
    }

    /// Picks each activity for half of the seeds.
    pub(crate) fn random(seed: u64) -> Self {
        Self(Random::part(seed, "mix").within(1, (1 << Activity::ALL.len()) - 1) as u16)
    }

    pub(crate) fn has(self, activity: Activity) -> bool {
        self.0 & 1 << activity as u16 != 0
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Whether the cluster can lose track of volumes, so that the operator has to choose between copies.
    pub(crate) fn loses_records(self) -> bool {
        self.has(Activity::Restores) || self.has(Activity::Rejoins)
    }

    /// Whether a fault belongs in a run with these activities.
    pub(crate) fn admits(self, fault: Fault) -> bool {
        match fault {
            Fault::MachineDeath => self.has(Activity::Deaths),
            Fault::Pair => self.has(Activity::Failover),
            _ => true,
        }
    }
}

impl fmt::Display for Mix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let chosen = Activity::ALL.into_iter().filter(|activity| self.has(*activity));
        let names = Vec::from_iter(chosen.map(|activity| format!("{activity:?}").to_lowercase()));
        f.write_str(&names.join(", "))
    }
}

/// Picks half of the kinds of faults for a seed. Those that come with an activity always stay.
pub(crate) fn choose_faults(seed: u64, allowed: &mut Vec<Fault>) {
    let mut random = Random::part(seed, "mix-faults");
    allowed.retain(|fault| random.coin() || fault.is_long());
}

/// Keeps all, half or a quarter of a plan's short faults. At the full rate, a job that needs several nodes for some
/// seconds rarely gets far.
pub(crate) fn thin_out(seed: u64, plan: &mut Vec<Planned>) {
    let one_in = 1 << Random::part(seed, "mix-rate").below(3);
    plan.retain(|planned| planned.fault.is_long() || planned.seed.is_multiple_of(one_in));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_seeds_have_each_pair_of_activities_together_and_apart() {
        let mixes = Vec::from_iter((1..=50).map(Mix::random));
        for first in Activity::ALL {
            for second in Activity::ALL.into_iter().filter(|second| *second != first) {
                for has_second in [true, false] {
                    let is_case = |mix: &Mix| mix.has(first) && mix.has(second) == has_second;
                    assert!(mixes.iter().any(is_case), "{first:?}, {second:?}: {has_second}");
                }
            }
        }
        assert_eq!(Mix::DATA.to_string(), "databases, rejoins, restores");
    }
}
