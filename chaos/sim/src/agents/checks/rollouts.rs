//! `ROLL-3`: a rollout that is halted or paused adds no instance of its version.

use std::{collections::BTreeMap, time::Duration};

use super::{
    super::super::{nodes::now, observer::Observer},
    Key, Snapshot, is_recent,
};

/// How long after its cause a move can still create an instance.
const LINGER: Duration = Duration::from_secs(1);

/// When workloads may have had an instance moved. A move creates an instance of the old one's version on another node,
/// which several checks must allow.
#[derive(Default)]
pub(crate) struct Moves {
    last: BTreeMap<Key, Duration>,
    /// Instances that a rebalance or a preemption has chosen.
    chosen: Vec<String>,
    /// The operator has asked for a rebalance, and does not know its moves yet.
    pub(crate) is_rebalancing: bool,
}

impl Moves {
    /// A rebalance or a preemption has chosen an instance.
    pub(crate) fn requested(&mut self, snapshot: &Snapshot, id: &str) {
        self.chosen.push(id.to_owned());
        self.observe(snapshot);
    }

    pub(super) fn observe(&mut self, snapshot: &Snapshot) {
        for one in &snapshot.instances {
            let node = snapshot.nodes.get(&one.node);
            let must_leave = node.is_some_and(|node| node.is_cordoned) || one.phase == "lost";
            if must_leave || self.is_rebalancing || self.chosen.contains(&one.id) {
                self.last.insert(one.key.clone(), now());
            }
        }
    }

    pub(super) fn is_possible(&self, key: &Key) -> bool {
        is_recent(self.last.get(key), LINGER)
    }

    pub(super) fn was_possible(&self, key: &Key, since: Duration) -> bool {
        self.last.get(key).is_some_and(|last| *last >= since)
    }
}

/// Compares two consecutive snapshots.
pub(super) fn check(eyes: &Observer, moves: &Moves, before: &Snapshot, after: &Snapshot) {
    for (key, workload) in &after.workloads {
        let is_held = matches!(workload.rollout.as_str(), "halted" | "paused")
            && before.workloads.get(key).is_some_and(|earlier| {
                earlier.rollout == workload.rollout && earlier.untried == workload.untried
            });
        let Some(version) = workload.untried.filter(|_| is_held && !moves.is_possible(key)) else {
            continue;
        };
        let mut listed = after.instances_of(key).into_iter().filter(|one| one.version >= version);
        let added = listed.find(|one| before.instances.iter().all(|old| old.id != one.id));
        eyes.verify("ROLL-3", added.is_none(), || {
            let name = added.map(|one| format!("{}/{} ({})", key.0, one.name, one.id));
            let (name, state) = (name.unwrap_or_default(), &workload.rollout);
            format!("{name} was created on version {version}, whose rollout is {state}")
        });
    }
}
