//! What the manual tells an operator to do about volumes and machines that differ from the cluster's records.

use std::sync::Arc;

use palisade_node_config::volume_names::{is_aside, plain_name};
use serde_json::{Value, json};

use super::Admin;
use crate::agents::{Fleet, disks::Directory, machine::Machine, rows::text};

fn volumes(fleet: &Fleet, deleted: bool) -> Vec<Value> {
    fleet.list("volumes.list", json!({ "deleted": deleted })).unwrap_or_default()
}

fn directory(fleet: &Fleet, volume: &Value) -> Option<Directory> {
    let on = |machine: &Arc<Machine>| machine.state().volumes.get(text(volume, "/id")).cloned();
    fleet.machines().find_map(on)
}

fn is_newest(fleet: &Fleet, volume: &Value) -> bool {
    directory(fleet, volume).is_some_and(|one| fleet.ledger.is_newest(&one))
}

fn has_directory(machine: &Machine, volume: &Value) -> bool {
    machine.state().volumes.contains_key(text(volume, "/id"))
}

/// Whether a volume's instance waits for the user's choice.
fn is_stuck(fleet: &Fleet, volume: &Value) -> bool {
    // Its instance says that it is missing, if no node has ever reported it.
    let is_nowhere = volume["used"] == true && directory(fleet, volume).is_none();
    let message = text(volume, "/message");
    is_nowhere || message.contains("volume switch") || message.contains("is missing")
}

/// Of two copies with the same data, one that its node still has is the better.
fn best<'a>(copies: impl Iterator<Item = &'a Value>) -> Option<&'a Value> {
    copies.min_by_key(|copy| text(copy, "/message").contains("is missing"))
}

/// Does what `volumes.cloned` says. A restored record keeps its id when it starts empty on another node, so the machine
/// that was given up returns with a second directory of that id.
fn move_clones_away(fleet: &Fleet, live: &[Value]) {
    for volume in live {
        let is_home = |machine: &Machine| machine.node_id().is_some_and(|id| volume["node"] == id);
        if fleet.machines().any(|machine| is_home(machine) && has_directory(machine, volume)) {
            let others = fleet.machines().filter(|machine| !is_home(machine));
            for machine in others.filter(|machine| fleet.ledger.is_given_up(&machine.name)) {
                machine.state().volumes.remove(text(volume, "/id"));
            }
        }
    }
}

impl Admin {
    pub(super) async fn recover(&mut self) {
        let fleet = self.session.fleet.clone();
        for database in self.databases {
            self.recover_database(database).await;
        }
        if !self.session.operator.plan.mix.loses_records() {
            return;
        }

        self.remove_abandoned_joins().await;
        // `doctor` names the rented machines that have no record, and the user deletes them at the provider.
        for machine in Vec::from_iter(fleet.machines().filter(|one| fleet.is_orphan(one))) {
            fleet.give_up(&machine.name);
            fleet.checks().data.discard(&machine.name);
            fleet.take_back(machine);
        }
        let Some(live) = fleet.list("volumes.list", json!({})) else { return };
        move_clones_away(&fleet, &live);
        // Wait until the faults are over, so that the cluster first has to be safe by itself.
        if self.session.is_over() {
            self.choose_copies(&live).await;
        }
    }

    /// Undeletes a database's volume, chooses between its copies, or deploys it again.
    async fn recover_database(&mut self, database: &str) {
        let fleet = self.session.fleet.clone();
        let (name, live) = (format!("{database}-1.data"), volumes(&fleet, false));
        let is_right = |one: &&Value| {
            text(one, "/name").starts_with(&name)
                && one["state"] != "deleting"
                && is_newest(&fleet, one)
        };
        let current = live.iter().find(|one| one["name"] == name && one["state"] != "deleting");
        let is_named = |one: &&Value| fleet.ledger.is_named(text(one, "/id"));

        if let Some(deleted) = volumes(&fleet, true).iter().filter(is_named).find(is_right) {
            self.session.submit("volumes.undelete", json!({ "volume": deleted["id"] })).await;
        } else if current.is_none_or(|current| is_stuck(&fleet, current)) {
            if let Some(right) =
                best(live.iter().filter(is_right)).filter(|_| self.session.is_over())
            {
                self.session.submit("volumes.switch", json!({ "volume": right["id"] })).await;
            }
        } else if fleet
            .read("workloads.get", json!({ "workload": database }))
            .is_some_and(|read| read.is_err())
        {
            self.deploy(database).await;
        }
    }

    /// Switches to a copy, together with the others that a refusal names.
    async fn switch_to(&mut self, copy: &Value) {
        let mut input = json!({ "volume": copy["id"], "tenant": text(copy, "/tenant") });
        let Err(refusal) = self.session.call("volumes.switch", input.clone()).await else { return };
        let hint = refusal.hint.unwrap_or_default();
        let Some((_, command)) = hint.split_once("together: `palisade volume switch ") else {
            return;
        };
        let others = command.split([' ', '`']).take_while(|word| is_aside(word)).skip(1);
        input["with"] = others.collect();
        self.session.submit("volumes.switch", input).await;
    }

    /// Gives each other volume that waits the data that was written last. If its owner had deleted that, it starts empty.
    async fn choose_copies(&mut self, live: &[Value]) {
        let fleet = self.session.fleet.clone();
        for volume in live.iter().filter(|one| one["state"] != "deleting") {
            let (tenant, name) = (text(volume, "/tenant"), text(volume, "/name"));
            let is_database = self.databases.iter().any(|database| name.starts_with(database));
            if is_database || is_aside(name) || !is_stuck(&fleet, volume) {
                continue;
            }

            let has_last_write = |copy: &&Value| {
                let is_last = |one: Directory| {
                    let is_last = fleet.ledger.was_served_last(tenant, name, &one)
                        || fleet.has_last_write(&one);
                    is_last && one.disk.trash_ms.is_none()
                };
                copy["tenant"] == tenant
                    && plain_name(text(copy, "/name")) == name
                    && copy["state"] != "deleting"
                    && directory(&fleet, copy).is_some_and(is_last)
            };
            if let Some(right) = best(live.iter().filter(has_last_write)) {
                self.switch_to(right).await;
            } else if volume["used"] == false {
                let input = json!({ "volume": volume["id"], "tenant": tenant });
                self.session.submit("volumes.switch", input).await;
            } else {
                // The checks still fail at the empty start, unless the owner had released the data.
                let input = json!({ "volume": volume["id"], "tenant": tenant, "force": true });
                let _ = self.session.call("volumes.remove", input).await;
            }
        }
    }
}
