//! Which processes the control plane may have given up. They can run beside their replacements until their node hears
//! of it, so most checks leave them out.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{super::super::nodes::now, Snapshot};

/// How long an agent that is back may still start instances of its earlier spec.
const CATCH_UP: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Losses {
    /// When each node that was ever lost was ready again; `None` if it is not yet.
    back: BTreeMap<String, Option<Duration>>,
    /// When each instance first ran.
    begun: BTreeMap<String, Duration>,
    /// Instances that were listed as `lost`.
    listed: BTreeSet<String>,
    /// Instances whose node the operator has removed.
    removed: BTreeSet<String>,
}

impl Losses {
    pub(super) fn lost(&mut self, node: &str) {
        self.back.insert(node.to_owned(), None);
    }

    /// The operator has given these instances up with their node.
    pub(super) fn abandon(&mut self, instances: Vec<String>) {
        self.removed.extend(instances);
    }

    pub(super) fn was_removed(&self, instance: &str) -> bool {
        self.removed.contains(instance)
    }

    /// A restore brings back the losses of its backup, without any event.
    pub(super) fn rewind(&mut self, backup: &Snapshot) {
        let lost = backup.nodes.iter().filter(|(_, node)| node.phase == "lost");
        lost.for_each(|(id, _)| self.lost(id));
    }

    pub(super) fn begun(&mut self, instance: &str) {
        self.begun.entry(instance.to_owned()).or_insert_with(now);
    }

    pub(super) fn observe(&mut self, snapshot: &Snapshot) {
        for (node, back) in self.back.iter_mut().filter(|(_, back)| back.is_none()) {
            *back = snapshot.nodes.get(node).filter(|node| node.phase == "ready").map(|_| now());
        }
        let lost = snapshot.instances.iter().filter(|one| one.phase == "lost");
        self.listed.extend(lost.map(|one| one.id.clone()));
    }

    /// Whether a node has been lost at any time from `since` on.
    pub(super) fn was_lost(&self, node: &str, since: Duration) -> bool {
        self.back.get(node).is_some_and(|back| back.is_none_or(|back| since <= back + CATCH_UP))
    }

    pub(super) fn may_have_abandoned(&self, node: &str, instance: &str) -> bool {
        self.listed.contains(instance)
            || self.was_removed(instance)
            || self.was_lost(node, self.begun.get(instance).copied().unwrap_or_else(now))
    }
}
