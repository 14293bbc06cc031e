//! Cluster backups and restores, and the machines that join again.

use std::time::Duration;

use palisade_state::Store;
use serde_json::json;

use super::Admin;
use crate::{
    agents::{machine::Machine, rows},
    mix::{Activity, Mix},
    nodes::now,
    runtime::world_sleep,
};

/// How many of the newest backups count as recent.
const RECENT: usize = 6;

impl Admin {
    /// Takes a cluster backup within so many milliseconds.
    pub(super) async fn back_up(&mut self, most_ms: u64) {
        world_sleep(Duration::from_millis(self.session.random.below(most_ms))).await;
        if self.session.operator.has(Activity::Restores) {
            self.drop_obsolete_backups();
            self.backups.extend(self.session.fleet.back_up());
            self.session.fleet.nodes.tell(|| format!("cluster backup {}", self.backups.len()));
        }
    }

    /// A user who has started again on an empty volume does not restore the records of the data that they gave up.
    fn drop_obsolete_backups(&mut self) {
        let fresh_starts = self.session.fleet.ledger.fresh_starts();
        if self.fresh_starts != fresh_starts {
            self.fresh_starts = fresh_starts;
            self.backups.clear();
        }
    }

    /// Its instances keep running, and its volumes stay.
    pub(super) async fn join_again(&mut self, machine: &Machine) {
        let fleet = self.session.fleet.clone();
        fleet.give_up(&machine.name);
        fleet.end_agent(machine, Duration::from_millis(self.session.random.below(3_000)));
        machine.forget_node();
        self.remove_node(&machine.name).await;
        machine.state().may_join = true;
    }

    /// A join can take effect after its machine has forgotten the key. The next join is refused, and its hint says to
    /// remove that node.
    pub(super) async fn remove_abandoned_joins(&mut self) {
        let fleet = self.session.fleet.clone();
        let Some((_, replica)) = fleet.newest_replica() else { return };
        for (id, row) in rows::all(&replica.view(), "nodes") {
            if fleet.machines().any(|machine| machine.is_kept_out_by(&row["node"])) {
                self.remove_node(&id).await;
            }
        }
    }

    /// It is refused if the cluster has no such node.
    async fn remove_node(&mut self, node: &str) {
        let _ = self.session.call("nodes.remove", json!({ "node": node, "force": true })).await;
    }

    /// A restore interrupts all other tasks, so they get time to reach their later steps.
    pub(super) fn postpone_restores(&mut self) {
        if self.session.operator.plan.mix != Mix::DATA {
            self.next_restore = now() + Duration::from_secs(self.session.random.within(5, 30));
        }
    }

    /// No restore comes after the faults, when the other tasks are finishing.
    pub(super) fn may_restore(&self) -> bool {
        (self.next_restore..self.session.operator.plan.length).contains(&now())
            && !self.backups.is_empty()
    }

    /// Restores a backup, usually a recent one.
    pub(super) async fn restore(&mut self) {
        self.drop_obsolete_backups();
        if self.may_restore() {
            let count = self.backups.len();
            let candidates = if self.session.one_in(4) { count } else { count.min(RECENT) };
            let age = self.session.random.index(candidates);
            self.restore_backup(count - 1 - age).await;
        }
    }

    pub(super) async fn restore_backup(&mut self, at: usize) {
        let (world, fleet) = (self.session.operator.world.clone(), self.session.fleet.clone());
        fleet.nodes.tell(|| format!("restoring cluster backup {}", at + 1));
        self.backups[at].clone().restore(&world, &fleet).await;
        self.postpone_restores();
        fleet.machines().for_each(|machine| fleet.tell_servers(machine, &world.ids()));
        // A pipeline deploys what the backup lacks, before the nodes have reported their data.
        if at == 0 && self.fresh_starts == 0 {
            for database in self.databases {
                self.deploy(database).await;
            }
        }
        self.repeat_changes_of_nodes().await;
    }

    /// The manual's steps after a restore: join the newer machines again, and remove the nodes that were removed.
    async fn repeat_changes_of_nodes(&mut self) {
        let fleet = self.session.fleet.clone();
        self.session.require("nodes.list", json!({})).await;
        let nodes = fleet.observe().nodes.clone();
        let is_member = |id: &String| nodes.get(id).is_some_and(|node| node.phase != "retired");

        for machine in Vec::from_iter(fleet.machines().cloned()) {
            if !machine.awaits_setup() && !machine.node_id().is_some_and(|id| is_member(&id)) {
                self.join_again(&machine).await;
            }
        }
        for (id, node) in nodes.iter().filter(|(id, _)| is_member(id)) {
            if fleet.machines().all(|machine| machine.name != node.name) {
                self.remove_node(id).await;
            }
        }
    }
}
