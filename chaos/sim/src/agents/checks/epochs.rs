//! How the checks continue after a cluster restore.
//!
//! A restore takes the records back, and leaves the machines as they are. So a check keeps what it knows of the machines,
//! such as the data on their disks and the tasks that have run. What it knows of the records goes back with them: each
//! [`Backup`] carries a copy of that.

use std::{collections::BTreeSet, sync::Arc};

use palisade_state::{Store, View};

use super::{
    Snapshot, data::Homes, overlaps::Jobs, protections::Protections, stops::Allowed,
    tasks::Outcomes,
};
use crate::{
    agents::{Fleet, machine::Machine},
    runtime::true_wall_ms,
    world::World,
};

/// A backup of the cluster, and what the checks knew of its records then.
#[derive(Clone)]
pub(crate) struct Backup {
    view: View,
    snapshot: Arc<Snapshot>,
    event: u64,
    homes: Homes,
    stops: Allowed,
    protections: Protections,
    outcomes: Outcomes,
    jobs: Jobs,
}

impl Backup {
    /// Whether it has a record of an instance on this node.
    pub(super) fn has(&self, instance: &str, node: &str) -> bool {
        self.snapshot.instances.iter().any(|one| one.id == instance && one.node == node)
    }

    /// Replaces the cluster with one that is restored from this backup.
    pub(crate) async fn restore(self, world: &World, fleet: &Fleet) {
        let view = self.view.clone();
        fleet.checks().restored = Some(self);
        world.restore(view).await;
    }
}

impl Fleet {
    /// Backs up the newest state, if a replica has it.
    pub(crate) fn back_up(&self) -> Option<Backup> {
        let snapshot = self.observe();
        let view = self.newest_replica()?.1.view();
        let checks = self.checks();
        (snapshot.index == view.applied().index).then(|| Backup {
            view,
            snapshot,
            event: checks.event,
            homes: checks.data.homes.clone(),
            stops: checks.stops.allowed.clone(),
            protections: checks.protections.clone(),
            outcomes: checks.tasks.ended.clone(),
            jobs: checks.operations.jobs.clone(),
        })
    }

    /// Takes the checks back to the backup from which the cluster has just been restored.
    pub(crate) fn rewind_checks(&self) {
        let Some(backup) = self.checks().restored.clone() else { return };
        self.count_restore();

        // The restored cluster cannot wait for the volumes of a node that it does not know.
        for machine in self.machines() {
            if machine.node_id().is_some_and(|id| !backup.snapshot.nodes.contains_key(&id)) {
                self.ledger.give_up(&machine.name);
                self.checks().data.forgotten.insert(machine.name.clone());
            }
        }

        let checks = &mut *self.checks();
        checks.event = backup.event;
        checks.data.homes = backup.homes;
        checks.stops.allowed = backup.stops;
        checks.protections = backup.protections;
        checks.operations.jobs = backup.jobs;
        checks.tasks.rewind(backup.outcomes, true_wall_ms());
        checks.losses.rewind(&backup.snapshot);
        checks.status.rewind();
        // Any rollout or move of the backup continues, and its surge with it.
        backup.snapshot.workloads.keys().for_each(|key| checks.quotas.surge(key));
        checks.moves.is_rebalancing = false;
        checks.proven = Default::default();
        checks.restores = Default::default();
        checks.addresses = Default::default();
        // The new log starts again, so its first state must count as newer than this.
        checks.snapshot = Arc::new(Snapshot { index: 0, ..Snapshot::clone(&backup.snapshot) });
    }

    /// The ids of the nodes that still follow a spec from before the last restore.
    pub(super) fn nodes_unaware_of_restore(&self) -> BTreeSet<String> {
        let unaware = self.machines().filter(|machine| machine.state().epoch() < self.epoch());
        unaware.filter_map(|machine| machine.node_id()).collect()
    }

    /// Whether the control plane may have no record of an instance's run, after a restore or the removal of its node.
    pub(crate) fn may_have_forgotten(&self, machine: &Machine, instance: &str) -> bool {
        let began_in = machine.state().procs.get(instance).map(|proc| proc.epoch);
        began_in.is_some_and(|epoch| epoch < self.epoch())
            || self.checks().losses.was_removed(instance)
    }

    /// The operator is about to remove a machine's node by force. That gives up its processes and its host paths.
    pub(crate) fn give_up(&self, machine: &str) {
        self.ledger.give_up(machine);
        let Some(machine) = self.machines().find(|one| one.name == machine) else { return };
        let instances = Vec::from_iter(machine.state().procs.keys().cloned());

        let checks = &mut *self.checks();
        checks.losses.abandon(instances);
        checks.data.give_up_host_paths(&machine.name);
        if let Some(node) = machine.node_id() {
            checks.losses.lost(&node);
        }
    }
}
