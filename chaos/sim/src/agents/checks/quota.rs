//! `SAFE-6`: the processes of a tenant fit in its quota, apart from the surge of its updates and moves.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{
    super::super::{nodes::now, observer::Observer},
    Key, Process, Snapshot, is_recent, names,
    rollouts::Moves,
};

/// How long a workload keeps its surge after the last sign of an update or a move.
const LINGER: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Quota {
    pub(crate) instances: u64,
    pub(crate) cpu_milli: u64,
}

pub(crate) struct Quotas {
    eyes: Arc<Observer>,
    /// By tenant. The operator never lowers one.
    pub(crate) limits: BTreeMap<String, Quota>,
    /// When each workload last had an update or a move under way.
    surged: BTreeMap<Key, Duration>,
}

impl Quotas {
    pub(super) fn new(eyes: Arc<Observer>) -> Self {
        Self { eyes, limits: BTreeMap::new(), surged: BTreeMap::new() }
    }

    /// The operator is about to start an update, a restart or a drain.
    pub(crate) fn surge(&mut self, key: &Key) {
        self.surged.insert(key.clone(), now());
    }

    pub(super) fn observe(&mut self, moves: &Moves, snapshot: &Snapshot) {
        for (key, workload) in &snapshot.workloads {
            let listed = snapshot.instances_of(key);
            let is_mixed = listed.windows(2).any(|pair| pair[0].version != pair[1].version);
            let is_unfinished = listed.len() > workload.count && self.surged.contains_key(key);
            if !workload.rollout.is_empty() || is_mixed || is_unfinished || moves.is_possible(key) {
                self.surge(key);
            } else if !is_recent(self.surged.get(key), LINGER) {
                self.surged.remove(key);
            }
        }
    }

    pub(super) fn begun(&self, new: &Process, running: &[Process], snapshot: &Snapshot) {
        let tenant = new.key().0;
        let Some(quota) = self.limits.get(&tenant) else { return };
        let mut own: Vec<&Process> =
            running.iter().filter(|one| one.key().0 == tenant && !one.is_abandoned).collect();
        own.sort_by_key(|one| std::cmp::Reverse(one.cpu_milli));
        let surge = |key| snapshot.workloads.get(key).map_or(1, |workload| workload.surge);
        let mut free: BTreeMap<&Key, usize> =
            self.surged.keys().map(|key| (key, surge(key))).collect();
        own.retain(|one| match free.get_mut(&one.key()).filter(|left| **left > 0) {
            Some(left) => {
                *left -= 1;
                false
            }
            None => true,
        });
        let (instances, cpu_milli) = (own.len() as u64, own.iter().map(|one| one.cpu_milli).sum());
        let fits = instances <= quota.instances && quota.cpu_milli >= cpu_milli;
        self.eyes.verify("SAFE-6", fits, || {
            let used = Quota { instances, cpu_milli };
            format!(
                "{new} takes its tenant to {used:?} of {quota:?}, without surge: {}",
                names(own)
            )
        });
    }
}
