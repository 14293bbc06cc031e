//! `ROLL-3`: a rollout that is halted or paused adds no instance of its version. `ROLL-5`: a failed update goes back.

use std::{collections::BTreeMap, time::Duration};

use super::{
    super::super::{nodes::now, observer::Observer},
    Key, Snapshot, is_recent,
    snapshot::Workload,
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

    /// A drain can cordon a node and move its instance between two snapshots.
    pub(super) fn observe_drains(&mut self, before: &Snapshot, after: &Snapshot) {
        for instance in &before.instances {
            if after.nodes.get(&instance.node).is_some_and(|node| node.is_cordoned) {
                self.last.insert(instance.key.clone(), now());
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
        let may_move = moves.is_possible(key);
        let Some(version) = workload.untried.filter(|_| is_held && !may_move) else {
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

/// Each workload as it was when its rollout was last seen complete.
#[derive(Default)]
pub(super) struct Proven(BTreeMap<Key, Workload>);

impl Proven {
    /// `ROLL-5`: an instance that has taken the place of a proven version leaves when it halts its rollout.
    pub(super) fn check(&mut self, eyes: &Observer, before: &Snapshot, after: &Snapshot) {
        for (key, now) in after.workloads.iter().filter(|(_, one)| one.stops_first) {
            if now.is_proven {
                self.0.insert(key.clone(), now.clone());
            }
            let follows_proven = self.0.get(key).is_some_and(|good| {
                (good.version + 1, &good.incarnation) == (now.version, &now.incarnation)
                    && good.release != now.release
            });
            let has_just_halted = now.rollout == "halted"
                && before.workloads.get(key).is_some_and(|was| was.rollout == "progressing");
            // One whose node is away stays until that node returns.
            let holds_place = |state: &Snapshot| {
                let listed = state.instances_of(key);
                listed.len() <= now.count
                    && listed.iter().any(|one| {
                        (&one.id, one.version) == (&now.culprit, now.version)
                            && matches!(
                                &*one.phase,
                                "starting" | "healthy" | "failed" | "crashLoop"
                            )
                    })
            };
            if follows_proven && has_just_halted && holds_place(before) {
                eyes.verify("ROLL-5", !holds_place(after), || {
                    format!(
                        "{} of {}/{} has failed, and keeps the old version out",
                        now.culprit, key.0, key.1
                    )
                });
            }
        }
    }
}
