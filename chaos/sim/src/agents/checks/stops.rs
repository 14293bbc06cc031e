//! `SAFE-4`: an instance that was stopped on purpose stays stopped, and so does whatever replaces it.
//!
//! A replacement has another id and can have another name, so the check counts the instances of a workload.

use std::{collections::BTreeMap, sync::Arc};

use super::{super::super::observer::Observer, Key, Process, Snapshot, names};

pub(crate) type Allowed = BTreeMap<Key, usize>;

pub(crate) struct Stops {
    eyes: Arc<Observer>,
    /// How many instances may run, for each workload of which some are stopped. The operator removes an entry before
    /// it asks for anything that may start one.
    pub(crate) allowed: Allowed,
}

impl Stops {
    pub(super) fn new(eyes: Arc<Observer>) -> Self {
        Self { eyes, allowed: BTreeMap::new() }
    }

    /// Nothing starts if all instances are stopped.
    pub(super) fn begun(&self, new: &Process) {
        let is_forbidden = self.allowed.get(&new.key()) == Some(&0) && !new.is_abandoned;
        if is_forbidden {
            let message =
                format!("{new} started, although all its workload's instances were stopped");
            self.eyes.breach("SAFE-4", message);
        }
    }

    /// If some are stopped, no more than the others run, except while one is being replaced.
    pub(super) fn observe(&self, snapshot: &Snapshot, running: &[Process]) {
        for (key, allowed) in &self.allowed {
            let Some(workload) = snapshot.workloads.get(key) else { continue };
            let listed = snapshot.instances_of(key);
            let is_steady = workload.rollout.is_empty()
                && listed.len() == workload.count
                && listed.iter().all(|one| matches!(one.phase.as_str(), "healthy" | "stopped"));
            if !is_steady {
                continue;
            }
            let is_listed = |one: &&Process| {
                !one.is_abandoned && listed.iter().any(|listed| listed.id == one.spec.id)
            };
            let up: Vec<&Process> = running.iter().filter(is_listed).collect();
            self.eyes.verify("SAFE-4", up.len() <= *allowed, || {
                format!("all but {allowed} instances were stopped, but these run: {}", names(up))
            });
        }
    }
}
