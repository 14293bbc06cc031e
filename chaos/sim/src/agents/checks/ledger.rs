//! What was last written to each volume, whatever the cluster's records say. Only a run with `--data` keeps it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use serde_json::json;

use super::super::{
    super::{Breach, nodes::lock},
    Fleet,
    disks::Directory,
    driver::Rig,
};

#[derive(Default)]
pub(crate) struct Ledger {
    is_kept: AtomicBool,
    /// The number of starts, by the volume's name.
    starts: Mutex<BTreeMap<String, u64>>,
    /// The ids of the volumes that the operator has deleted.
    named: Mutex<BTreeSet<String>>,
}

impl Ledger {
    pub(crate) fn keep(&self) {
        self.is_kept.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_kept(&self) -> bool {
        self.is_kept.load(Ordering::Relaxed)
    }

    pub(crate) fn name(&self, id: &str) {
        lock(&self.named).insert(id.to_owned());
    }

    pub(crate) fn is_named(&self, id: &str) -> bool {
        lock(&self.named).contains(id)
    }

    pub(crate) fn is_newest(&self, one: &Directory) -> bool {
        lock(&self.starts).get(&one.data.0) == Some(&one.data.1)
    }

    /// `VOL-12`: a writer starts. Returns what its directory has then.
    pub(crate) fn write(&self, rig: &Rig, name: &str, one: &Directory) -> (String, u64) {
        if !self.is_kept() {
            return Default::default();
        }
        let mut starts = lock(&self.starts);
        let last = starts.entry(name.to_owned()).or_default();
        rig.fleet.eyes.verify("VOL-12", one.data.1 == *last, || {
            format!(
                "{} serves {name} with the writes of {} of {last} starts",
                rig.machine.name, one.data.1
            )
        });
        *last += 1;
        (name.to_owned(), *last)
    }

    /// `VOL-11`: an agent has removed a directory.
    pub(crate) fn removed(&self, rig: &Rig, id: &str, one: &Directory) {
        if !self.is_kept() || one.disk.trash_ms.is_some() {
            return;
        }
        let is_twin = |(id, other): (&String, &Directory)| {
            other.data == one.data && (other.disk.trash_ms.is_none() || self.is_named(id))
        };
        let has_twin =
            rig.fleet.machines().any(|machine| machine.state().volumes.iter().any(is_twin));
        rig.fleet.eyes.verify(
            "VOL-11",
            !self.is_newest(one) || has_twin || self.is_named(id),
            || format!("{} removed {id}, the newest copy of {}", rig.machine.name, one.data.0),
        );
    }
}

/// `VOL-13`: at the end, each directory is listed, on its node.
pub(crate) fn unlisted(fleet: &Fleet) -> Vec<Breach> {
    let mut breaches = Vec::new();
    for deleted in [false, true] {
        let listed = fleet.list("volumes.list", json!({ "deleted": deleted })).unwrap_or_default();
        for machine in fleet.machines() {
            let (node, volumes) = (json!(machine.node_id()), machine.state().volumes.clone());
            for (id, _) in volumes.iter().filter(|(_, one)| one.disk.trash_ms.is_some() == deleted)
            {
                if !listed.iter().any(|one| one["id"] == *id && one["node"] == node) {
                    breaches.push(Breach {
                        check: "VOL-13",
                        message: format!("{id} on {} is not listed", machine.name),
                    });
                }
            }
        }
    }
    breaches
}
