//! Which backup a restore takes by default (`VOL-14`), with an agent whose stores are in memory.

mod rebuild;
mod risks;
mod setting;
mod trash;
mod undelete;
mod uploads;
mod waiting;

use std::collections::BTreeMap;

use futures::executor::block_on;
use palisade_contract::{
    NodeId, SessionId,
    command::{Answer, CommandResult},
};
use palisade_instances::volumes::{VOLUMES, VolumeRow};
use palisade_node_config::volumes::{Backup, Work};
use palisade_state::{Fence, Table};
use serde_json::{Value, json};

use crate::world::{Team, admin, db, node_for_backups};

const DATA: &str = "db-1.data";
const WAL: &str = "db-1.wal";

struct Site {
    team: Team,
    node: NodeId,
    /// By store and volume, the newest first.
    stored: BTreeMap<(String, String), Vec<Backup>>,
    passes: u64,
    fails: fn(&Work) -> bool,
    refuses_deletes: bool,
    /// Otherwise the agent deletes at once.
    has_trash: bool,
    /// The passes whose backups the last job restored.
    restored: Vec<u64>,
}

impl Site {
    fn new() -> Self {
        let (team, mut spec) = (Team::new(), db(1));
        for store in ["default", "old"] {
            let input = json!({"store": store, "url": "/nowhere", "password": "a-long-password"});
            team.lab.0.done(&admin(), "volumeStores.set", &input);
        }
        team.lab.call("tenants.setIsolation", json!({"enabled": false}));
        let node = node_for_backups(&team);
        spec["task"]["mounts"] =
            json!(["data", "wal"].map(|one| json!({"volume": one, "path": one})));
        (spec["count"], spec["backup"]["schedule"]) = (json!(1), json!("@yearly"));
        for (id, name) in [("vol_a", DATA), ("vol_b", WAL)] {
            let row = json!({"id": id, "tenant": "lab", "name": name, "node": node, "nodeName": "n1", "used": true, "createdAtMs": 1});
            let row: VolumeRow = serde_json::from_value(row).unwrap();
            block_on(team.lab.0.cx.commit(|tx| Ok(tx.put(&VOLUMES, &row.id, &row)?))).unwrap();
        }
        spec["backup"]["consistency"] = json!("live");
        team.lab.call("workloads.apply", spec);
        let (stored, passes, refuses_deletes, restored) = Default::default();
        Self {
            team,
            node,
            stored,
            passes,
            fails: |_| false,
            refuses_deletes,
            restored,
            has_trash: false,
        }
    }

    fn carry_out(&mut self, work: Work) -> Value {
        match work {
            Work::Snapshot { volumes, .. } => {
                self.passes += 1;
                json!(vec![
                    json!({"id": format!("{:08}", self.passes), "atMs": self.passes});
                    volumes.len()
                ])
            }
            Work::Verify { store, name, backup, .. } => {
                self.stored.entry((store, name)).or_default().insert(0, backup.clone());
                json!([backup])
            }
            Work::Expire { store, name, like, due, .. } => {
                let due = due.filter(|_| self.has_trash);
                let waits = |id: &String| due.as_ref().is_some_and(|due| !due.contains(id));
                let all = self.stored.entry((store, name)).or_default();
                all.retain(|backup| backup.is_foreign || backup.id == like.id || waits(&backup.id));
                json!(all)
            }
            Work::List { store, name } | Work::Prune { store, name, .. } => {
                json!(self.stored[&(store, name)])
            }
            Work::Restore { store, name, backup, .. } => {
                let chosen =
                    Backup::choose(&self.stored[&(store, name)], backup.as_deref()).unwrap();
                self.restored.push(chosen.at_ms);
                json!([chosen])
            }
            _ => json!([]),
        }
    }

    /// The repositories in which a check does not find the expected backup.
    fn lacking(&self, work: &Work) -> Vec<String> {
        let Work::CheckStore { store, expected } = work else { return Vec::new() };
        let mut lacking = Vec::new();
        for (path, id) in expected {
            let key = (store.clone(), path.strip_prefix("lab/").unwrap().to_owned());
            let mut backups = self.stored.get(&key).into_iter().flatten();
            if !backups.any(|backup| id.as_ref().is_none_or(|id| *id == backup.id)) {
                lacking.push(path.clone());
            }
        }
        lacking
    }

    /// Changes the default store, has the agent check it, and returns its record.
    fn set_store(&mut self, mut input: Value) -> Value {
        let world = &self.team.lab.0;
        input["store"] = json!("default");
        world.done(&admin(), "volumeStores.set", &input);
        world.settle();
        self.finish();
        self.team.lab.0.done(&admin(), "volumeStores.get", &json!({"store": "default"}))
    }

    /// Runs a job for the data volume, and returns why it was refused or has failed.
    fn run(&mut self, verb: &str, mut input: Value) -> String {
        input["volume"] = json!(DATA);
        self.restored.clear();
        let job = match self.team.lab.try_call(&format!("volumes.{verb}"), input) {
            Ok(job) => job,
            Err(error) => return error.detail,
        };
        self.finish();
        let job = self.team.lab.call("jobs.get", json!({"job": job["id"]}));
        job["error"].as_str().unwrap_or_default().to_owned()
    }

    /// Carries out all work that is due.
    fn finish(&mut self) {
        let (cx, node) = (self.team.lab.0.cx.clone(), self.node.clone());
        let (port, session) =
            (cx.ports.deliveries.get().unwrap(), (&node, &SessionId::mint(&*cx.rt)));
        loop {
            let due = port.due(&self.team.lab.0.view(), &node).unwrap();
            let Some(command) = due.iter().find(|one| one.payload["work"].is_object()) else {
                return;
            };
            let work: Work = serde_json::from_value(command.payload["work"].clone()).unwrap();
            let answer = if (self.fails)(&work) {
                Answer::Failed(CommandResult::default())
            } else {
                let lacking = self.lacking(&work);
                let expires = self.has_trash && matches!(work, Work::Expire { .. });
                let backups = self.carry_out(work);
                let older = backups.as_array().unwrap().iter().skip(1);
                let trashed = expires.then(|| Vec::from_iter(older.map(|backup| &backup["id"])));
                let data = json!({
                    "isDone": true, "backups": backups, "isUnpruned": self.refuses_deletes, "lacking": lacking,
                    "trashed": trashed,
                });
                Answer::Succeeded(CommandResult { data, ..CommandResult::default() })
            };
            block_on(
                cx.commit(|tx| port.send(tx, &command.id, session, Fence::NONE, false).map(drop)),
            )
            .unwrap();
            block_on(cx.commit(|tx| port.answered(tx, &command.id, session, &answer))).unwrap();
            self.team.lab.0.settle();
        }
    }

    #[track_caller]
    fn ok(&mut self, verb: &str, input: Value) -> &[u64] {
        assert_eq!(self.run(verb, input), "");
        &self.restored
    }

    fn finds(&self, text: &str) -> bool {
        self.team.lab.0.done(&admin(), "system.selfCheck", &json!({})).to_string().contains(text)
    }
}

#[test]
fn a_node_checks_a_store_each_time_it_is_set() {
    let mut site = Site::new();
    let store = json!({"store": "default"});
    for is_wrong in [true, true, false] {
        site.fails = if is_wrong { |_| true } else { |_| false };
        let set = site.team.lab.0.done(&admin(), "volumeStores.set", &store);
        assert!(set["checkJob"].is_string(), "{set}");
        site.team.lab.0.settle();
        site.finish();
        let got = site.team.lab.0.done(&admin(), "volumeStores.get", &store);
        assert!(got["checkJob"].is_null() && got["checkError"].is_string() == is_wrong, "{got}");
    }
}

#[test]
fn a_store_that_lacks_the_known_backups_fails_its_check_until_they_are_back() {
    let mut site = Site::new();
    site.ok("backup", json!({}));
    let outdated = site.stored.clone();
    site.ok("backup", json!({}));
    let current = site.stored.clone();

    for (stored, input) in [
        (BTreeMap::new(), json!({"url": "/wrong"})),
        (BTreeMap::new(), json!({})),
        (outdated, json!({"url": "/copy", "password": "another-password"})),
    ] {
        site.stored = stored;
        let store = site.set_store(input);
        assert!(store["checkError"].to_string().contains("lab/db-1.data, lab/db-1.wal"), "{store}");
        assert!(site.finds("volumes.store-check"));
    }

    site.stored = current;
    assert_eq!(site.set_store(json!({"url": "/nowhere"}))["checkError"], Value::Null);
    assert!(!site.finds("volumes.store-check"));
}

#[test]
fn a_backup_proves_a_store_that_failed_its_check() {
    let mut site = Site::new();
    // Both stores pass their first check.
    site.finish();
    site.fails = |work| matches!(work, Work::CheckStore { .. });
    site.set_store(json!({}));
    assert!(site.finds("volumes.store-check"));
    site.ok("backup", json!({}));
    assert!(!site.finds("volumes.store-check"));
}

#[test]
fn an_append_only_store_passes_its_check() {
    let mut site = Site::new();
    for refuses in [true, false] {
        site.refuses_deletes = refuses;
        let store = site.set_store(json!({}));
        assert_eq!(store["checkError"], Value::Null);
        assert_eq!(store["refusesDeletes"] == true, refuses);
    }
}

#[test]
fn reading_an_earlier_store_does_not_make_it_the_default() {
    let mut site = Site::new();
    site.ok("backup", json!({"store": "old"}));
    site.ok("backup", json!({}));
    site.ok("findBackups", json!({"store": "old"}));
    let listed = site.team.lab.call("volumes.backups", json!({"volume": DATA}));
    assert_eq!(site.ok("restore", json!({"backup": "00000001", "only": true})), [1]);
    assert_eq!(site.ok("restore", json!({})), [2, 2]);
    assert_eq!(listed["store"], "old");
}

#[test]
fn an_outdated_copy_of_a_store_is_not_switched_to() {
    let mut site = Site::new();
    site.ok("backup", json!({}));
    let copy = site.stored.clone();
    site.ok("backup", json!({}));
    site.stored = copy;
    let error = site.run("restore", json!({"switch": true}));
    assert!(error.contains("newer backup 00000002"), "{error}");
    assert_eq!(site.ok("restore", json!({"backup": "00000001", "only": true})), [1]);
}

#[test]
fn a_switch_does_not_guess_between_the_unrelated_volumes_of_two_clusters() {
    for (lineage, is_refused) in [("other", true), ("vol_a", false)] {
        let mut site = Site::new();
        let foreign = json!([{"id": "ffffffff", "lineage": lineage, "isForeign": true}]);
        site.stored
            .insert(("default".into(), DATA.into()), serde_json::from_value(foreign).unwrap());
        site.ok("backup", json!({}));
        let error = site.run("restore", json!({"switch": true}));
        assert_eq!(error.contains("ffffffff"), is_refused, "{error}");
        assert_eq!(site.restored.is_empty(), is_refused, "{error}");
    }
}

#[test]
fn half_of_a_failed_backup_is_not_restored_and_pushes_out_nothing() {
    let mut site = Site::new();
    site.ok("backup", json!({}));
    site.fails = |work| matches!(work, Work::Verify { name, .. } if name == WAL);
    for _ in 0..2 {
        assert!(site.run("backup", json!({})).contains("verify"));
    }
    assert_eq!(site.ok("restore", json!({})), [1, 1]);
}

#[test]
fn doctor_reports_a_store_that_deletes_nothing_or_was_removed() {
    let mut site = Site::new();
    for refuses in [true, false] {
        site.refuses_deletes = refuses;
        site.ok("backup", json!({}));
        assert_eq!(site.finds("volumes.backup-unpruned"), refuses);
    }
    for store in ["old", "default"] {
        assert!(!site.finds("volumes.backup-no-store"));
        site.team.lab.0.done(
            &admin(),
            "volumeStores.remove",
            &json!({"store": store, "force": true}),
        );
    }
    assert!(site.finds("volumes.backup-no-store"));
}

#[test]
fn doctor_reports_an_images_volume_that_backups_omit() {
    let mut site = Site::new();
    site.ok("backup", json!({}));
    assert!(!site.finds("volumes.backup-partial"));
    let table = Table::<String, Value>::new("workload_instances", &[]);
    let (id, _) = table.all(&site.team.lab.0.view()).unwrap().remove(0);
    let (world, mut status) = (&site.team.lab.0, palisade_contract::node::NodeStatus::default());
    let message = "the data in the image's VOLUME /iv, /more stays on this node";
    let seen = json!({"id": id, "phase": "healthy", "specVersion": 1, "message": message});
    status.instances.push(serde_json::from_value(seen).unwrap());
    status.generation = world.generation(&site.node);
    world.report(&site.node, &status);
    assert!(site.finds("lab/db-1 (/iv /more)"));
}

#[test]
fn a_backup_of_another_volume_is_refused_before_any_job() {
    let mut site = Site::new();
    site.ok("backup", json!({}));
    let world = &site.team.lab.0;
    let table = Table::<String, Value>::new("volume_backups", &[]);
    let mut row = table.get(&world.view(), &format!("lab/{DATA}")).unwrap().unwrap().value;
    row["backups"][0]["id"] = json!("0000000f");
    block_on(world.cx.commit(|tx| Ok(tx.put(&table, &"lab/other".to_owned(), &row)?))).unwrap();

    let input = json!({"volume": DATA, "tenant": "lab", "backup": "0000000f"});
    let refusal = world.call(&admin(), "volumes.restore", &input, true).unwrap_err();
    assert!(refusal.detail.contains("is of volume other"), "{refusal:?}");
}
