//! The operator of `--data`, who moves and deletes the volumes of databases, switches machines off, removes nodes and
//! joins them again, and restores the cluster from backups that were taken in the middle of all that.

mod images;

use std::{sync::Arc, time::Duration};

use palisade_state::{Store, View};
use serde_json::{Value, json};

use super::{
    super::{
        super::runtime::world_sleep,
        Fleet,
        checks::RELEASE,
        machine::Machine,
        programs::SERVE,
        rows::text,
        users::{join_token, token_request},
    },
    Session,
    specs::resources,
};

const DATABASES: [&str; 2] = ["orders", "stock"];
const JOINS_MAX: usize = 100;

struct Admin {
    session: Session,
    backups: Vec<View>,
    /// The ledger's count of fresh starts when the backups were taken.
    fresh_starts: usize,
}

fn volumes(fleet: &Fleet, deleted: bool) -> Vec<Value> {
    fleet.list("volumes.list", json!({ "deleted": deleted })).unwrap_or_default()
}

fn is_newest(fleet: &Fleet, volume: &Value) -> bool {
    let has_it = |machine: &Arc<Machine>| machine.state().volumes.get(text(volume, "/id")).cloned();
    fleet.machines().find_map(has_it).is_some_and(|one| fleet.ledger.is_newest(&one))
}

fn has_directory(machine: &Machine, volume: &Value) -> bool {
    machine.state().volumes.contains_key(text(volume, "/id"))
}

/// Does what `volumes.cloned` says. A restored record keeps its id when it starts empty on another node, so the machine
/// that was given up returns with a second directory of that id.
fn move_clones_away(fleet: &Fleet) {
    for volume in volumes(fleet, false) {
        let is_home = |machine: &Machine| machine.node_id().is_some_and(|id| volume["node"] == id);
        if fleet.machines().any(|machine| is_home(machine) && has_directory(machine, &volume)) {
            for machine in fleet.machines().filter(|machine| !is_home(machine)) {
                machine.state().volumes.remove(text(&volume, "/id"));
            }
        }
    }
}

fn serves(fleet: &Fleet, database: &str) -> bool {
    let listed = fleet.list("instances.list", json!({})).unwrap_or_default();
    let is_listed =
        |id: &str| listed.iter().any(|one| one["id"] == id && one["status"]["phase"] == "healthy");
    fleet.processes().iter().any(|one| one.spec.workload == database && is_listed(&one.spec.id))
}

pub(super) async fn run(mut session: Session) {
    let created = session.require("joinTokens.create", token_request(JOINS_MAX)).await;
    let _ = session.fleet.token.set(join_token(&created));
    session
        .expect("quiet", "the machines to join", |fleet| {
            fleet.machines().all(|one| one.node_id().is_some())
        })
        .await;
    let mut admin = Admin { session, backups: Vec::new(), fresh_starts: 0 };
    admin.back_up(1).await;
    for database in DATABASES {
        admin.deploy(database).await;
        admin.back_up(100).await;
    }
    admin
        .session
        .expect("quiet", "the first start", |fleet| DATABASES.iter().all(|one| serves(fleet, one)))
        .await;
    while !admin.session.is_over() {
        let database = DATABASES[admin.session.random.index(DATABASES.len())];
        let mut machines = Vec::from_iter(admin.session.fleet.machines().cloned());
        let machine = machines.swap_remove(admin.session.random.index(machines.len()));
        match admin.session.random.below(14) {
            0..=5 => admin.move_volume(database, &machine).await,
            6 => admin.delete_by_mistake(database).await,
            7 => {
                admin.session.fleet.end_agent(&machine, Duration::from_secs(20));
                machine.power_off();
            }
            8 => admin.join_again(&machine).await,
            9 | 10 => admin.roll_back_disk(database).await,
            _ => admin.restore().await,
        }
        admin.back_up(2_500).await;
        admin.recover().await;
    }
    let mut quiet = 0;
    while quiet < 4 {
        admin.recover().await;
        world_sleep(Duration::from_secs(1)).await;
        quiet = if DATABASES.iter().all(|one| serves(&admin.session.fleet, one)) {
            quiet + 1
        } else {
            let fleet = &admin.session.fleet;
            let state = |one: Value| json!([one["name"], one["state"], one["message"]]);
            fleet.nodes.tell(|| {
                format!(
                    "not serving: {}",
                    Value::from_iter(volumes(fleet, false).into_iter().map(state))
                )
            });
            0
        };
    }
}

impl Admin {
    /// Takes a cluster backup within so many milliseconds.
    async fn back_up(&mut self, most_ms: u64) {
        world_sleep(Duration::from_millis(self.session.random.below(most_ms))).await;
        self.drop_obsolete_backups();
        self.backups.extend(self.session.fleet.newest_replica().map(|(_, held)| held.view()));
        self.session.fleet.nodes.tell(|| format!("cluster backup {}", self.backups.len()));
    }

    /// A user who has started again on an empty volume does not restore the records of the data that they gave up.
    fn drop_obsolete_backups(&mut self) {
        let fresh_starts = self.session.fleet.ledger.fresh_starts();
        if self.fresh_starts != fresh_starts {
            self.fresh_starts = fresh_starts;
            self.backups.clear();
        }
    }

    async fn deploy(&mut self, database: &str) {
        let spec = json!({
            "workload": database,
            "name": database,
            "task": { "command": [SERVE], "env": { RELEASE: "1" }, "mounts": [{ "volume": "data", "path": "data" }] },
            "resources": resources(100),
            "update": { "minHealthy": "0s" },
            "stopGrace": "1s",
        });
        let _ = self.session.call("workloads.apply", spec).await;
    }

    async fn move_volume(&mut self, database: &str, to: &Machine) {
        let keep = self.session.random.below(3).pow(6);
        let input =
            json!({ "volume": format!("{database}-1.data"), "to": to.name, "keepSeconds": keep });
        let Some(job) = self.session.submit("volumes.move", input).await else { return };
        self.back_up(2_000).await;
        if self.session.one_in(6) {
            let _ = self.session.call("jobs.cancel", json!({ "job": job })).await;
        } else if self.session.random.coin() {
            self.session.pause(4_000).await;
        }
    }

    async fn delete_by_mistake(&mut self, database: &str) {
        let _ = self.session.call("workloads.remove", json!({ "workload": database })).await;
        self.session.pause(2_500).await;
        let Ok(volume) = self
            .session
            .call("volumes.get", json!({ "volume": format!("{database}-1.data") }))
            .await
        else {
            return;
        };
        self.session.fleet.ledger.name(text(&volume, "/id"));
        let _ = self.session.call("volumes.remove", json!({ "volume": volume["id"] })).await;
        self.back_up(50).await;

        // The first backup knows neither the volume nor its deletion, so only the node's trash has the data.
        if self.fresh_starts == 0 && self.session.random.coin() {
            world_sleep(Duration::from_secs(2)).await;
            self.restore_backup(0).await;
        }
    }

    /// Its instances keep running, and its volumes stay.
    async fn join_again(&mut self, machine: &Machine) {
        self.session.fleet.ledger.give_up(&machine.name);
        self.session
            .fleet
            .end_agent(machine, Duration::from_millis(self.session.random.below(3_000)));
        machine.forget_node();
        let _ =
            self.session.call("nodes.remove", json!({ "node": machine.name, "force": true })).await;
        machine.state().may_join = true;
    }

    async fn restore(&mut self) {
        self.drop_obsolete_backups();
        let back = 1 + self.session.random.index(self.backups.len().clamp(1, 6));
        if let Some(at) = self.backups.len().checked_sub(back) {
            self.restore_backup(at).await;
        }
    }

    async fn restore_backup(&mut self, at: usize) {
        self.session.fleet.nodes.tell(|| format!("restoring cluster backup {}", at + 1));
        self.session.operator.world.restore(self.backups[at].clone()).await;
        // A pipeline deploys what the backup lacks, before the nodes have reported their data.
        if at == 0 && self.fresh_starts == 0 {
            for database in DATABASES {
                self.deploy(database).await;
            }
        }
        for machine in self.session.fleet.clone().machines() {
            let known = self
                .session
                .call("nodes.get", json!({ "node": machine.name }))
                .await
                .unwrap_or_default();
            if machine.node_id().is_none_or(|id| known["id"] != id)
                || known["status"]["phase"] == "retired"
            {
                self.join_again(machine).await;
            }
        }
    }

    /// Does what the manual says: undeletes, chooses between copies, and deploys what is missing.
    async fn recover(&mut self) {
        let fleet = self.session.fleet.clone();
        if fleet.ledger.fresh_starts() > 0 {
            move_clones_away(&fleet);
        }
        for database in DATABASES {
            let (name, live) = (format!("{database}-1.data"), volumes(&fleet, false));
            let is_right = |one: &&Value| {
                text(one, "/name").starts_with(&name)
                    && one["state"] != "deleting"
                    && is_newest(&fleet, one)
            };
            let current = live.iter().find(|one| one["name"] == name && one["state"] != "deleting");
            let is_named = |one: &&Value| fleet.ledger.is_named(text(one, "/id"));
            let is_stuck = |one: &Value| {
                // Its instance says that it is missing, if no node has ever reported it.
                let is_nowhere = one["used"] == true
                    && !fleet.machines().any(|machine| has_directory(machine, one));
                is_nowhere
                    || ["volume switch", "is missing"]
                        .iter()
                        .any(|words| text(one, "/message").contains(words))
            };
            if let Some(deleted) = volumes(&fleet, true).iter().filter(is_named).find(is_right) {
                self.session.submit("volumes.undelete", json!({ "volume": deleted["id"] })).await;
            } else if current.is_none_or(is_stuck) {
                // Wait until the faults are over, so that the cluster first has to be safe by itself.
                if let Some(right) = live
                    .iter()
                    .filter(is_right)
                    .min_by_key(|one| text(one, "/message").contains("is missing"))
                    && self.session.is_over()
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
    }
}
