//! The data on the machines' disks. `SAFE-2`: instances stay with it. `SAFE-3`: only the user deletes it.
//! `VOL-4`: an instance gets a copy only if that has all that was written.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use palisade_proto::agent::Mount;
use serde_json::Value;

use super::{
    super::{
        super::{Breach, nodes::now, observer::Observer},
        programs::variable,
        rows::text,
    },
    INCARNATION, Key, Process, Snapshot,
    losses::Losses,
    names,
    rollouts::Moves,
};

/// A volume that a process has written to, or a copy of one.
#[derive(Clone)]
struct Volume {
    tenant: String,
    name: String,
    machine: String,
    /// The number of the last start whose writes it has; 0 for a copy that may lack some.
    version: u64,
}

/// How long after a scale-down an agent may still start an instance that it has removed.
const LATE_START: Duration = Duration::from_secs(5);

/// A machine on which a workload has used its host path.
#[derive(Clone)]
pub(super) struct Home {
    machine: String,
    node: String,
    since: Duration,
    is_written: bool,
}

/// By workload and incarnation, the oldest first. No node reports its host paths, so a restore forgets the newer ones.
pub(super) type Homes = BTreeMap<(Key, String), Vec<Home>>;

pub(crate) struct Data {
    eyes: Arc<Observer>,
    /// By id.
    volumes: BTreeMap<String, Volume>,
    /// The first volume from which each copy descends, by id.
    origins: BTreeMap<String, String>,
    starts: u64,
    pub(super) homes: Homes,
    /// The machines that a restored cluster has not known. It may have started their volumes again, empty.
    pub(super) forgotten: BTreeSet<String>,
    /// When each workload was last scaled, or had a node removed under it.
    unpinned: BTreeMap<Key, Duration>,
    /// The ids of volumes, and the names of tenants, whose data the operator has asked to delete.
    pub(crate) released: BTreeSet<String>,
}

impl Data {
    pub(super) fn new(eyes: Arc<Observer>) -> Self {
        Self {
            eyes,
            volumes: BTreeMap::new(),
            origins: BTreeMap::new(),
            starts: 0,
            homes: BTreeMap::new(),
            forgotten: BTreeSet::new(),
            unpinned: BTreeMap::new(),
            released: BTreeSet::new(),
        }
    }

    fn origin<'a>(&'a self, id: &'a str) -> &'a str {
        self.origins.get(id).map_or(id, String::as_str)
    }

    pub(crate) fn is_released(&self, id: &str) -> bool {
        self.released.iter().any(|other| self.origin(other) == self.origin(id))
    }

    /// The volumes that must not be lost.
    fn kept(&self) -> impl Iterator<Item = (&String, &Volume)> {
        self.volumes
            .iter()
            .filter(|(id, one)| !self.is_released(id) && !self.released.contains(&one.tenant))
    }

    pub(crate) fn machine_of(&self, id: &str) -> Option<String> {
        self.volumes.get(id).map(|volume| volume.machine.clone())
    }

    /// A machine has copied a volume. A copy `is_whole` if nothing ran with the source meanwhile.
    pub(crate) fn copied(&mut self, machine: &str, (id, source): (&str, &str), is_whole: bool) {
        let Some(original) = self.volumes.get(source).cloned() else { return };
        let version = if is_whole { original.version } else { 0 };
        self.origins.insert(id.to_owned(), self.origin(source).to_owned());
        self.volumes
            .insert(id.to_owned(), Volume { machine: machine.to_owned(), version, ..original });
    }

    /// Whether a machine's disk holds a volume, or files in a host path.
    pub(super) fn is_on(&self, machine: &str) -> bool {
        self.volumes.values().any(|volume| volume.machine == machine)
            || self.homes.values().flatten().any(|home| home.machine == machine && home.is_written)
    }

    /// A machine's node is removed by force, so its instances may start elsewhere.
    pub(super) fn give_up_host_paths(&mut self, machine: &str) {
        let has_home_there =
            |_: &_, homes: &mut Vec<Home>| homes.iter().any(|home| home.machine == machine);
        let homeless: Vec<_> = self.homes.extract_if(.., has_home_there).collect();

        // An update can start a successor before the loss is handled. If a rollback then drops that successor, the
        // instance on the removed node is replaced as a lost one, on any node.
        for ((key, _), _) in homeless {
            self.unpin(&key);
        }
    }

    /// The operator deletes a rented machine that the cluster has no record of.
    pub(crate) fn discard(&mut self, machine: &str) {
        let volumes = self.volumes.iter().filter(|(_, volume)| volume.machine == machine);
        self.released.extend(Vec::from_iter(volumes.map(|(id, _)| id.clone())));
        self.give_up_host_paths(machine);
    }

    /// If the workload only reads its host path, its next instance may go to any node.
    pub(crate) fn unpin(&mut self, key: &Key) {
        self.unpinned.insert(key.clone(), now());
    }

    pub(super) fn begun(&mut self, new: &Process, moves: &Moves, losses: &Losses) {
        for mount in &new.spec.mounts {
            if !mount.volume.is_empty() {
                self.mount_volume(new, mount);
            } else if !new.is_forgotten {
                self.mount_host_path(new, mount, moves, losses);
            }
        }
    }

    fn mount_volume(&mut self, new: &Process, mount: &Mount) {
        let (tenant, name) = (new.key().0, mount.volume_name.clone());
        let is_named = |(_, one): &(&String, &Volume)| one.tenant == tenant && one.name == name;
        if !mount.must_exist && !self.volumes.contains_key(&mount.volume) {
            let unknown = self.kept().filter(is_named);
            let unknown = unknown.filter(|(_, one)| self.forgotten.contains(&one.machine));
            self.released.extend(Vec::from_iter(unknown.map(|(id, _)| id.clone())));
        }
        let newest = self.kept().filter(is_named).map(|(_, one)| one).max_by_key(|one| one.version);
        if let Some(data) = newest.filter(|_| !self.is_released(&mount.volume)) {
            let own = self.volumes.get(&mount.volume).filter(|own| own.machine == new.machine);
            self.eyes.verify("SAFE-2", own.is_some(), || {
                format!("{new} got an empty volume {name}, whose data is on {}", data.machine)
            });
            self.eyes.verify("VOL-4", own.is_none_or(|own| own.version == data.version), || {
                format!(
                    "{new} got a copy of {name} that lacks what was written on {}",
                    data.machine
                )
            });
        }
        self.starts += 1;
        let volume = Volume { tenant, name, machine: new.machine.clone(), version: 0 };
        self.volumes.entry(mount.volume.clone()).or_insert(volume).version = self.starts;
    }

    /// An instance that writes to a host path never leaves its node. One that only reads leaves it only if it must.
    fn mount_host_path(&mut self, new: &Process, mount: &Mount, moves: &Moves, losses: &Losses) {
        let incarnation = variable(&new.spec, INCARNATION).to_owned();
        let homes = self.homes.entry((new.key(), incarnation)).or_default();
        let is_at_home = homes.iter().any(|home| home.machine == new.machine);
        if let Some(last) = homes.last() {
            let had_to_leave = |home: &Home| {
                self.unpinned.get(&new.key()).is_some_and(|at| *at + LATE_START >= home.since)
                    || moves.was_possible(&new.key(), home.since)
                    || losses.was_lost(&home.node, home.since)
            };
            let may_leave = mount.read_only && homes.iter().any(had_to_leave);
            self.eyes.verify("SAFE-2", is_at_home || may_leave, || {
                format!("{new} has left its host path {} on {}", mount.host_path, last.machine)
            });
        }
        if !is_at_home {
            let (machine, node) = (new.machine.clone(), new.node.clone());
            homes.push(Home { machine, node, since: now(), is_written: !mount.read_only });
        }
    }

    /// An agent deletes a volume.
    pub(crate) fn deleted(&mut self, machine: &str, id: &str) {
        let Some(Volume { tenant, name, version, .. }) = self.volumes.get(id) else { return };
        let has_twin = self.volumes.iter().any(|(other, one)| {
            other != id && self.origin(other) == self.origin(id) && one.version >= *version
        });
        self.eyes.verify("SAFE-3", has_twin || self.kept().all(|(kept, _)| kept != id), || {
            format!("{machine} deleted volume {tenant}/{name}, which nobody had named or forced")
        });
        self.volumes.remove(id);
    }

    /// A provider deletes a machine, on which `running` still run.
    pub(super) fn returned(&mut self, machine: &str, running: &[Process], snapshot: &Snapshot) {
        let volumes = self.kept().filter(|(_, volume)| volume.machine == machine);
        let mut lost: Vec<String> =
            volumes.map(|(_, one)| format!("volume {}/{}", one.tenant, one.name)).collect();
        for ((key, incarnation), homes) in &self.homes {
            let exists =
                snapshot.workloads.get(key).is_some_and(|one| one.incarnation == *incarnation);
            if exists && homes.iter().any(|home| home.machine == machine && home.is_written) {
                lost.push(format!("the host path of {}/{}", key.0, key.1));
            }
        }
        lost.extend((!running.is_empty()).then(|| names(running)));
        self.eyes.verify("SAFE-3", lost.is_empty(), || {
            format!("{machine} was returned to its provider with {}", lost.join(", "))
        });
        self.volumes.retain(|_, volume| volume.machine != machine);
    }

    /// At the end, the volumes that are listed are those on the disks.
    pub(super) fn unsettled(&self, listed: &[Value]) -> Vec<Breach> {
        let is_listed = |id: &str| listed.iter().any(|item| item["id"] == id);
        let forgotten = self.volumes.iter().filter(|(id, _)| !is_listed(id)).map(|(_, one)| {
            let Volume { tenant, name, machine, .. } = one;
            let message = format!("volume {tenant}/{name} is on {machine}, but is not listed");
            Breach { check: "SAFE-3", message }
        });
        let deleting = listed.iter().filter(|item| item["state"] == "deleting").map(|item| {
            let message = format!("volume {} is still being deleted", text(item, "/name"));
            Breach { check: "quiet", message }
        });
        forgotten.chain(deleting).collect()
    }
}
