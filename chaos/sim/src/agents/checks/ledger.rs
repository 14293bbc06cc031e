//! What was last written to each volume, whatever the cluster's records say.
//!
//! The user consents to two losses. Removing a node by force lets a cluster that does not know its volume start an empty
//! one, which begins another *branch* of that name. `volume switch` accepts a disk that went back. Deleting a volume
//! is no consent to an empty one that a restored cluster creates.
//!
//! Every writer must get the newest data of its branch. Empty starts and deletions are checked here only for the
//! [`DATABASES`], whose owner never wants to lose anything. `data` checks those of the tenants, who do.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

use palisade_node_config::disks::{CHECK_WAIT, CHECKED_LABEL};
use palisade_proto::agent::{InstanceSpec, Mount};
use serde_json::json;

use super::super::{
    super::{
        Breach,
        nodes::{lock, now},
    },
    Fleet,
    disks::Directory,
    driver::Rig,
    programs::variable,
};
use super::TENANT;

/// The workloads of [`Activity::Databases`](crate::mix::Activity::Databases).
pub(crate) const DATABASES: [&str; 2] = ["orders", "stock"];

pub(crate) fn is_database(spec: &InstanceSpec) -> bool {
    DATABASES.contains(&spec.workload.as_str())
}

fn is_of_database(branch: &str) -> bool {
    DATABASES.iter().any(|database| branch.starts_with(&full_name("", database)))
}

pub(crate) fn holds_database(directory: &Directory) -> bool {
    is_of_database(&directory.data.0)
}

fn full_name(tenant: &str, volume: &str) -> String {
    format!("{tenant}/{volume}")
}

#[derive(Default)]
pub(crate) struct Ledger {
    /// The number of starts, by branch.
    starts: Mutex<BTreeMap<String, u64>>,
    /// The branch that was last written, by the volume's [full name](full_name).
    served: Mutex<BTreeMap<String, String>>,
    /// The machines whose nodes the operator has removed by force.
    given_up: Mutex<BTreeSet<String>>,
    /// When the disk of a branch went back, until the operator accepts that.
    rolled_back: Mutex<BTreeMap<String, Duration>>,
    /// The ids of the volumes that the operator has deleted.
    named: Mutex<BTreeSet<String>>,
}

impl Ledger {
    pub(crate) fn name(&self, id: &str) {
        lock(&self.named).insert(id.to_owned());
    }

    pub(crate) fn is_named(&self, id: &str) -> bool {
        lock(&self.named).contains(id)
    }

    pub(crate) fn is_newest(&self, one: &Directory) -> bool {
        lock(&self.starts).get(&one.data.0) == Some(&one.data.1)
    }

    /// Whether a directory has the last write to a volume of this name.
    pub(crate) fn was_served_last(&self, tenant: &str, name: &str, one: &Directory) -> bool {
        lock(&self.served).get(&full_name(tenant, name)) == Some(&one.data.0) && self.is_newest(one)
    }

    pub(crate) fn is_given_up(&self, machine: &str) -> bool {
        lock(&self.given_up).contains(machine)
    }

    pub(crate) fn give_up(&self, machine: &str) {
        lock(&self.given_up).insert(machine.to_owned());
    }

    /// How often a database has started empty in place of one that was given up.
    pub(crate) fn fresh_starts(&self) -> usize {
        let branches = lock(&self.starts).keys().filter(|one| is_of_database(one)).count();
        branches - lock(&self.served).values().filter(|one| is_of_database(one)).count()
    }

    pub(crate) fn roll_back(&self, image: &Directory) {
        lock(&self.rolled_back).insert(image.data.0.clone(), now());
    }

    /// The operator chooses a directory that went back.
    pub(crate) fn accept(&self, directory: &mut Directory) {
        lock(&self.rolled_back).remove(&directory.data.0);
        directory.data = self.advance(&directory.data.0);
    }

    /// Records a write. Returns what the newest directory of the branch has then.
    pub(crate) fn advance(&self, branch: &str) -> (String, u64) {
        let mut starts = lock(&self.starts);
        let last = starts.entry(branch.to_owned()).or_default();
        *last += 1;
        (branch.to_owned(), *last)
    }

    /// A writer starts. Returns what its directory has then.
    pub(crate) fn write(
        &self,
        rig: &Rig,
        spec: &InstanceSpec,
        mount: &Mount,
        directory: &Directory,
    ) -> (String, u64) {
        // A takeover may lose writes, so a pair has a journal in place of this.
        if rig.fleet.is_paired(spec) {
            return Default::default();
        }
        let name = full_name(variable(spec, TENANT), &mount.volume_name);
        let branch = if directory.data.0.is_empty() {
            if is_database(spec) {
                self.check_empty(rig, &name, mount);
            }
            format!("{name}#{}", lock(&self.starts).len())
        } else {
            self.check_age(rig, spec, directory);
            directory.data.0.clone()
        };
        lock(&self.served).insert(name, branch.clone());
        self.advance(&branch)
    }

    /// `VOL-12`: only a new volume starts empty, and only if the data of its name is on a machine that was given up.
    fn check_empty(&self, rig: &Rig, name: &str, mount: &Mount) {
        let Some(branch) = lock(&self.served).get(name).cloned() else { return };
        let has_data =
            |directory: &Directory| directory.data.0 == branch && self.is_newest(directory);
        let holders =
            rig.fleet.machines().filter(|machine| machine.state().volumes.values().any(has_data));
        let holders = Vec::from_iter(holders.map(|machine| machine.name.clone()));

        let is_given_up = holders.iter().any(|machine| self.is_given_up(machine));
        rig.fleet.eyes.verify("VOL-12", is_given_up && !mount.must_exist, || {
            format!("{} serves an empty {name}, whose data is on {holders:?}", rig.machine.name)
        });
    }

    /// `VOL-12` and `VOL-15`: a writer gets the newest data, unless its agent has waited in vain for the control plane.
    fn check_age(&self, rig: &Rig, spec: &InstanceSpec, directory: &Directory) {
        let (branch, writes) = &directory.data;
        let last = lock(&self.starts).get(branch).copied().unwrap_or(0);
        let message = || {
            format!(
                "{} serves {branch} with the writes of {writes} of {last} starts",
                rig.machine.name
            )
        };
        let Some(rolled_back_at) = lock(&self.rolled_back).get(branch).copied() else {
            return rig.fleet.eyes.verify("VOL-12", *writes == last, message);
        };

        let is_checked = spec.labels.get(CHECKED_LABEL) == Some(&rig.machine.state().incarnation);
        // The machine's clock may run fast.
        let has_waited = now() >= rolled_back_at + CHECK_WAIT.mul_f64(0.9);
        rig.fleet.eyes.verify("VOL-15", has_waited && !is_checked, message);
    }

    /// `VOL-11`: an agent has removed a directory.
    pub(crate) fn removed(&self, rig: &Rig, id: &str, one: &Directory) {
        if !holds_database(one) || one.disk.trash_ms.is_some() {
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
