//! The task that moves and deletes the volumes of databases, removes nodes and joins them again, and restores the
//! cluster from backups that were taken in the middle of all that, and of whatever the other tasks do.
//!
//! It does one of these at a time, because nothing could notice a disk that goes back together with the records.

mod images;
mod recovery;
mod restores;

use std::time::Duration;

use futures::FutureExt;
use serde_json::json;

use super::{
    super::{
        super::{nodes::now, runtime::world_sleep},
        Fleet,
        checks::{Backup, RELEASE, ledger::DATABASES},
        machine::Machine,
        programs::SERVE,
        rows::text,
    },
    Activity, Session,
    specs::resources,
};

struct Admin {
    session: Session,
    /// The databases, if the run has them.
    databases: &'static [&'static str],
    backups: Vec<Backup>,
    /// The ledger's count of fresh starts when the backups were taken.
    fresh_starts: usize,
    /// The earliest time for the next cluster restore.
    next_restore: Duration,
}

fn serves(fleet: &Fleet, database: &str) -> bool {
    let listed = fleet.observe();
    let is_listed =
        |id: &str| listed.instances.iter().any(|one| one.id == id && one.phase == "healthy");
    fleet.processes().iter().any(|one| one.spec.workload == database && is_listed(&one.spec.id))
}

pub(super) async fn run(session: Session) {
    let have_joined =
        |fleet: &Fleet| fleet.own_machines().iter().all(|one| one.node_id().is_some());
    session.expect("quiet", "the machines to join", have_joined).await;
    let databases: &[&str] =
        if session.operator.has(Activity::Databases) { &DATABASES } else { &[] };
    let mut admin =
        Admin { session, databases, backups: Vec::new(), fresh_starts: 0, next_restore: now() };
    admin.postpone_restores();
    admin.back_up(1).await;
    for database in databases {
        admin.deploy(database).await;
        admin.back_up(100).await;
    }
    let all_serve = |fleet: &Fleet| databases.iter().all(|one| serves(fleet, one));
    admin.session.expect("quiet", "the first start", all_serve).await;

    while !admin.session.is_over() {
        admin.act().await;
        admin.back_up(2_500).await;
        admin.recover().await;
    }

    let mut quiet_seconds = 0;
    while quiet_seconds < 4 {
        admin.recover().await;
        world_sleep(Duration::from_secs(1)).await;
        quiet_seconds = if all_serve(&admin.session.fleet) { quiet_seconds + 1 } else { 0 };
    }
    // The other tasks may still start instances whose volumes need a choice. The run does not wait for this loop.
    let fleet = admin.session.fleet.clone();
    let keep_recovering = async move {
        loop {
            world_sleep(Duration::from_secs(1)).await;
            admin.recover().await;
        }
    };
    fleet.nodes.spawn(0, keep_recovering.boxed());
}

impl Admin {
    async fn act(&mut self) {
        let database = DATABASES[self.session.random.index(DATABASES.len())];
        let mut machines = self.session.fleet.own_machines();
        let machine = machines.swap_remove(self.session.random.index(machines.len()));
        match self.session.random.below(14) {
            0..=2 => self.restore().await,
            3 if self.session.operator.has(Activity::Rejoins) => self.join_again(&machine).await,
            _ if self.databases.is_empty() => {}
            3..=9 => self.move_volume(database, &machine).await,
            10 => self.delete_by_mistake(database).await,
            11 => {
                self.session.fleet.end_agent(&machine, Duration::from_secs(20));
                machine.power_off();
            }
            _ => self.roll_back_disk(database).await,
        }
    }

    async fn deploy(&mut self, database: &str) {
        let spec = json!({
            "workload": database,
            "name": database,
            "task": { "command": [SERVE], "env": { RELEASE: "1" }, "mounts": [{ "volume": "data", "path": "data" }] },
            "resources": resources(10),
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
            self.session.cancel(&job).await;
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
        if self.fresh_starts == 0 && self.may_restore() && self.session.random.coin() {
            world_sleep(Duration::from_secs(2)).await;
            self.restore_backup(0).await;
        }
    }
}
