//! What a deploy has changed so far. The step `app:undo` reports it, or takes it back.

use std::collections::BTreeMap;

use palisade_contract::InstanceId;
use palisade_workloads::apps::Deployed;
use serde::{Deserialize, Serialize};

/// The changes of a deploy that has not succeeded.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Journal {
    /// A failure takes them back, as a cancel does.
    pub is_atomic: bool,
    pub workloads: Vec<Entry>,
    /// It has given the app the schedules of its document.
    pub has_set_schedules: bool,
    /// Why the earlier schedules are not back. Empty if they are, or nothing has tried.
    pub schedules_problem: String,
    /// What ran when the deploy ended. Empty if it had changed nothing.
    pub summary: String,
}

/// One workload that a deploy has changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    /// Its full name.
    pub name: String,
    pub action: Action,
    pub fate: Fate,
    /// An instance that had failed when the change was taken back. Its log says why.
    pub culprit: Option<InstanceId>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Action {
    Applied(Applied),
    Removed(Removed),
}

/// A workload that a deploy has created or updated.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Applied {
    pub versions: Deployed,
    /// See [`crate::admit::Planned`], also for the next.
    pub displaced: Vec<String>,
    pub taken_routes: BTreeMap<String, String>,
}

/// What the earlier document does not say about a workload that a deploy has removed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Removed {
    pub count: u32,
    pub was_stopped: bool,
    pub had_image_data: bool,
}

/// What has become of a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Fate {
    /// Nothing has tried to take it back.
    InForce,
    /// The new workload is removed once the others are back.
    Leaving,
    Undone,
    /// It cannot be taken back, for this reason.
    Kept(String),
}

impl Entry {
    pub fn applied(&self) -> Option<&Applied> {
        match &self.action {
            Action::Applied(applied) => Some(applied),
            Action::Removed(_) => None,
        }
    }

    pub(crate) fn is_creation(&self) -> bool {
        self.applied().is_some_and(|applied| applied.versions.is_creation())
    }

    pub fn is_kept(&self) -> bool {
        matches!(self.fate, Fate::Kept(_))
    }
}

impl Journal {
    pub fn entry(&self, name: &str) -> Option<&Entry> {
        self.workloads.iter().find(|entry| entry.name == name)
    }

    /// Adds a change. A deploy that moves routes applies a workload more than once.
    pub fn add(&mut self, name: &str, action: Action) {
        let Some(known) = self.workloads.iter_mut().find(|entry| entry.name == name) else {
            let name = name.to_owned();
            self.workloads.push(Entry { name, action, fate: Fate::InForce, culprit: None });
            return;
        };
        if let (Action::Applied(first), Action::Applied(later)) = (&mut known.action, action) {
            first.versions.extend_to(later.versions);
        }
    }
}
