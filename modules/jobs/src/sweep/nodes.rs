//! How the copies of a sweep fare on each node, and which nodes are paused for that.

use std::collections::BTreeMap;

use palisade_contract::{InstanceId, Result};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::records::is_default;

/// After so many failures in a row, a node is paused if another does better.
pub(crate) const STREAK_MIN: u32 = 3;
const PAUSE_MS_FIRST: u64 = 2000;
const PAUSE_MS_MAX: u64 = 60_000;
/// The most nodes that have a record, which bounds the sweep's row.
const RECORDS_MAX: usize = 100;

/// A node that fails the copies of a sweep, while another node does better.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "JobSweepNode")]
pub struct FailingNode {
    /// Its name.
    pub node: String,
    /// How many attempts have failed there.
    pub failed: u32,
    /// How many have succeeded there. On over 100 nodes, this can lack those before its first failure.
    pub succeeded: u32,
}

impl std::fmt::Display for FailingNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { node, failed, succeeded } = self;
        write!(f, "{failed} attempts failed on node {node}, and {succeeded} succeeded")
    }
}

/// The nodes that sweeps have paused, each with the id of the job.
pub(crate) fn paused_nodes(view: &View) -> Result<Vec<(String, FailingNode)>> {
    let mut found = Vec::new();
    for (key, sweep) in super::SWEEPS.all(view)? {
        let job = key.split('/').next().unwrap_or_default();
        found.extend(sweep.value.nodes.failing().into_iter().map(|node| (job.to_owned(), node)));
    }
    Ok(found)
}

/// The time in which a node gets no copy. A single copy, the *probe*, follows it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Pause {
    length_ms: u64,
    /// Logical milliseconds.
    until_ms: u64,
    /// The runner that has the probe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    prober: Option<InstanceId>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Record {
    #[serde(skip_serializing_if = "is_default")]
    succeeded: u32,
    #[serde(skip_serializing_if = "is_default")]
    failed: u32,
    /// The failures since its last success.
    #[serde(skip_serializing_if = "is_default")]
    streak: u32,
    /// How long the last of those ran.
    #[serde(skip_serializing_if = "is_default")]
    failure_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pause: Option<Pause>,
}

/// A node whose latest copies have failed.
pub(super) struct Suspect {
    pub node: String,
    /// How long the last of them ran.
    pub failure_ms: u64,
}

/// How many copies a node may get now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Allowance {
    Any,
    Probe,
    Nothing,
}

/// By the names of the nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct NodeRecords(BTreeMap<String, Record>);

impl NodeRecords {
    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= RECORDS_MAX
    }

    pub(super) fn note_success(&mut self, node: &str) {
        // If only failing nodes have a record, they need this one to be compared with.
        if self.is_full() && !self.0.contains_key(node) && self.succeeding().next().is_some() {
            return;
        }
        let record = self.0.entry(node.to_owned()).or_default();
        *record =
            Record { succeeded: record.succeeded + 1, failed: record.failed, ..Record::default() };
    }

    pub(super) fn note_failure(&mut self, node: &str, ran_ms: u64) {
        if self.is_full() && !self.0.contains_key(node) {
            // The first node that succeeds keeps its record.
            let Some(spare) = self.succeeding().nth(1).cloned() else { return };
            self.0.remove(&spare);
        }
        let record = self.0.entry(node.to_owned()).or_default();
        record.failed += 1;
        record.streak += 1;
        record.failure_ms = ran_ms;
    }

    /// The nodes that have had a success, and have not begun to fail since.
    pub(super) fn succeeding(&self) -> impl Iterator<Item = &String> {
        let succeeds = |record: &Record| record.succeeded > 0 && record.streak < STREAK_MIN;
        self.0.iter().filter(move |(_, record)| succeeds(record)).map(|(node, _)| node)
    }

    /// The nodes that have only failures, or enough in a row.
    pub(super) fn suspects(&self) -> Vec<Suspect> {
        let fails = |record: &Record| record.succeeded == 0 || record.streak >= STREAK_MIN;
        let failing = self.0.iter().filter(|(_, record)| fails(record));
        failing
            .map(|(node, record)| Suspect { node: node.clone(), failure_ms: record.failure_ms })
            .collect()
    }

    pub(super) fn has_just_failed(&self, node: &str) -> bool {
        self.0.get(node).is_some_and(|record| record.streak > 0)
    }

    /// Pauses a node that another outdoes, once it has failed often enough. Returns whether a pause has begun.
    pub(super) fn pause(&mut self, node: &str, now_ms: u64) -> bool {
        let is_due = |record: &&mut Record| record.streak >= STREAK_MIN && record.pause.is_none();
        let Some(record) = self.0.get_mut(node).filter(is_due) else { return false };
        let until_ms = now_ms + PAUSE_MS_FIRST;
        record.pause = Some(Pause { length_ms: PAUSE_MS_FIRST, until_ms, prober: None });
        true
    }

    pub(super) fn resume(&mut self, node: &str) {
        if let Some(record) = self.0.get_mut(node) {
            record.pause = None;
        }
    }

    fn pauses(&self) -> impl Iterator<Item = (&String, &Pause)> {
        self.0.iter().filter_map(|(node, record)| Some((node, record.pause.as_ref()?)))
    }

    /// The nodes that are paused, also if they may have a probe.
    pub(super) fn paused(&self) -> Vec<String> {
        self.pauses().map(|(node, _)| node.clone()).collect()
    }

    pub(super) fn next_probe_ms(&self, now_ms: u64) -> Option<u64> {
        self.pauses().map(|(_, pause)| pause.until_ms).filter(|at_ms| *at_ms > now_ms).min()
    }

    pub(super) fn allowance(&self, node: &str, now_ms: u64) -> Allowance {
        match self.0.get(node).and_then(|record| record.pause.as_ref()) {
            None => Allowance::Any,
            Some(pause) if pause.prober.is_none() && pause.until_ms <= now_ms => Allowance::Probe,
            Some(_) => Allowance::Nothing,
        }
    }

    fn pause_of(&mut self, node: &str) -> Option<&mut Pause> {
        self.0.get_mut(node)?.pause.as_mut()
    }

    pub(super) fn begin_probe(&mut self, node: &str, runner: &InstanceId) {
        if let Some(pause) = self.pause_of(node) {
            pause.prober = Some(runner.clone());
        }
    }

    /// A runner has no task left. If it had a probe that did not succeed, the pause doubles. Returns whether it has grown.
    pub(super) fn end_probe(&mut self, node: &str, runner: &InstanceId, now_ms: u64) -> bool {
        let probed = self.pause_of(node).filter(|pause| pause.prober.as_ref() == Some(runner));
        let Some(pause) = probed else { return false };
        let grows = pause.length_ms < PAUSE_MS_MAX;
        let length_ms = PAUSE_MS_MAX.min(2 * pause.length_ms);
        *pause = Pause { length_ms, until_ms: now_ms + length_ms, prober: None };
        grows
    }

    /// The paused nodes with their counts.
    pub(super) fn failing(&self) -> Vec<FailingNode> {
        let paused = self.0.iter().filter(|(_, record)| record.pause.is_some());
        let counts = |(node, record): (&String, &Record)| FailingNode {
            node: node.clone(),
            failed: record.failed,
            succeeded: record.succeeded,
        };
        paused.map(counts).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_pool_keeps_the_records_of_failing_nodes_and_of_one_to_compare_them_with() {
        let mut records = NodeRecords::default();
        (0..300).for_each(|number| records.note_success(&format!("good-{number}")));
        (0..300).for_each(|number| records.note_failure(&format!("bad-{number}"), 1));
        assert_eq!((records.succeeding().count(), records.suspects().len()), (1, RECORDS_MAX - 1));
    }
}
