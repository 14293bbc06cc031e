//! Counts which operations were under way at the same time, to show where features have never met.
//!
//! It looks at the cluster and the machines, not at the operator's calls, so a call that was refused does not count.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use palisade_instances::pairs::Stage;
use serde_json::Value;

use crate::agents::{
    Fleet,
    machine::Tenure,
    operator::{SNAPSHOT_APP, URGENT},
    rows::text,
};

const OPERATIONS: [&str; 14] = [
    "rollout",
    "deploy",
    "pipeline",
    "drain",
    "preemption",
    "move",
    "backup",
    "snapshot",
    "app restore",
    "rental",
    "new join",
    "cluster restore",
    "dead machine",
    "fail-over",
];

/// The operation of each unfinished job, by the job's id.
pub(super) type Jobs = BTreeMap<String, &'static str>;

/// How often two operations began to overlap, by their names.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Overlaps(BTreeMap<String, u64>);

fn pair_name(first: &str, second: &str) -> String {
    format!("{} + {}", first.min(second), first.max(second))
}

impl Overlaps {
    pub(crate) fn add(&mut self, other: &Self) {
        for (pair, times) in &other.0 {
            *self.0.entry(pair.clone()).or_default() += times;
        }
    }
}

/// A triangular table, and the pairs that never overlapped.
impl fmt::Display for Overlaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns: String = (1..OPERATIONS.len()).map(|number| format!("{number:>6}")).collect();
        writeln!(f, "{:<18}{columns}", "overlaps")?;

        let mut never = Vec::new();
        for (row, operation) in OPERATIONS.iter().enumerate() {
            let mut line = format!("{:>2} {operation:<15}", row + 1);
            for earlier in &OPERATIONS[..row] {
                let pair = pair_name(earlier, operation);
                line.push_str(&format!("{:>6}", self.0.get(&pair).unwrap_or(&0)));
                never.extend((!self.0.contains_key(&pair)).then_some(pair));
            }
            writeln!(f, "{}", line.trim_end())?;
        }
        let never = if never.is_empty() { "none".to_owned() } else { never.join(", ") };
        writeln!(f, "never overlapped: {never}")
    }
}

#[derive(Default)]
pub(super) struct Operations {
    pub(super) jobs: Jobs,
    /// What was under way at the last count.
    active: BTreeSet<&'static str>,
    overlaps: Overlaps,
}

impl Operations {
    /// Takes in the event `job.submitted`.
    pub(super) fn submitted(&mut self, job: &Value) {
        let operation = match text(job, "/template") {
            "rollback" if job["subject"] == SNAPSHOT_APP => "app restore",
            "deploy" | "up" | "rollback" | "down" => "deploy",
            "pipeline" | "schedule" => "pipeline",
            "drain" => "drain",
            "move" => "move",
            "backup" => "backup",
            "app-snapshot" => "snapshot",
            _ => return,
        };
        self.jobs.insert(text(job, "/job").to_owned(), operation);
    }

    /// Takes in the event `job.finished`.
    pub(super) fn finished(&mut self, job: &Value) {
        self.jobs.remove(text(job, "/job"));
    }

    fn count(&mut self, active: BTreeSet<&'static str>) {
        for first in &active {
            for second in active.iter().filter(|second| *second > first) {
                if !self.active.contains(first) || !self.active.contains(second) {
                    *self.overlaps.0.entry(pair_name(first, second)).or_default() += 1;
                }
            }
        }
        self.active = active;
    }
}

impl Fleet {
    pub(crate) fn overlaps(&self) -> Overlaps {
        self.checks().operations.overlaps.clone()
    }

    fn active_operations(&self) -> BTreeSet<&'static str> {
        let snapshot = self.checks().snapshot.clone();
        let machines = || self.machines();
        let states = [
            ("rollout", snapshot.workloads.values().any(|one| one.rollout == "progressing")),
            ("preemption", snapshot.workloads.keys().any(|(_, name)| name == URGENT)),
            ("rental", machines().any(|machine| machine.state().tenure != Tenure::Owned)),
            ("new join", machines().any(|machine| machine.is_joining_again())),
            ("cluster restore", !self.nodes_unaware_of_restore().is_empty()),
            ("dead machine", snapshot.nodes.values().any(|node| node.phase == "lost")),
            ("fail-over", self.pair().is_some_and(|pair| pair.stage != Stage::Steady)),
        ];
        let states = states.into_iter().filter(|(_, is_active)| *is_active).map(|(name, _)| name);
        states.chain(self.checks().operations.jobs.values().copied()).collect()
    }

    pub(super) fn count_overlaps(&self) {
        let active = self.active_operations();
        self.checks().operations.count(active);
    }

    /// A restore overlaps what it interrupts, as well as what is under way in its backup.
    pub(super) fn count_restore(&self) {
        let mut active = self.active_operations();
        active.insert("cluster restore");
        self.checks().operations.count(active);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overlap_counts_once_however_long_it_lasts() {
        let mut operations = Operations::default();
        let moments: [&[&str]; 5] =
            [&["drain"], &["drain", "move"], &["drain", "move"], &["move"], &["move", "drain"]];
        for active in moments {
            operations.count(active.iter().copied().collect());
        }

        assert_eq!(operations.overlaps.0, BTreeMap::from([("drain + move".to_owned(), 2)]));
        let table = operations.overlaps.to_string();
        assert!(table.contains(" 6 move                0     0     0     2     0\n"), "{table}");
        assert!(table.contains("deploy + rollout") && !table.contains("drain + move"), "{table}");
    }
}
