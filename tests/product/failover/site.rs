//! Three nodes and a database with `failover`. The agents do at once what their specs say, unless a test holds them back.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::executor::block_on;
use palisade_contract::{
    command::{self, CommandResult},
    node::{Node, NodeStatus, Wanted},
    node_spec,
    volumes::{PairReports, VolumeReports},
};
use palisade_instances::{
    pairs::{self, PAIRS_KIND, PairRow},
    volumes::{self, VOLUMES, VolumeRow},
};
use palisade_node_config::{
    disks::WAIT_LABEL,
    failover::{Answer, Pairs, Phase, Role},
    section::{Failover, Section},
    volumes::{Order, WORK_COMMAND, Work},
};
use palisade_state::{Fence, Tx, json::from_value};
use serde_json::{Value, json};

use crate::world::{Lab, World, admin};

pub const DATA: &str = "db-1.data";
const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The world puts every timer of a reconciler off for a minute.
const POLLED: [&str; 4] = [PAIRS_KIND, "workloads.volumes", "workloads.nodes", "inventory.nodes"];

pub struct Site {
    pub lab: Lab,
    /// The nodes that report nothing.
    pub silent: BTreeSet<&'static str>,
    /// Whether a standby finishes a takeover's wait, or gets the last round of a switch.
    pub finishes: bool,
    pub age_ms: Option<u64>,
    /// The kind of problem that a standby reports.
    pub problem: Option<&'static str>,
    /// Directories that differ from the records, by node and id.
    pub disks: BTreeMap<(&'static str, String), Value>,
    /// The term of each node's last round.
    rounds: BTreeMap<&'static str, u64>,
}

pub fn disk(name: &str, generations: &[&str]) -> Value {
    json!({"label": {"name": name, "tenant": "lab"}, "generations": generations, "isPool": true})
}

/// A node has room for one instance of it.
pub fn spec(name: &str) -> Value {
    json!({
        "name": name, "task": {"command": [name]}, "update": {"minHealthy": "0s"}, "shutdownDelay": "0s",
        "resources": {"cpumem": {"memory-request": "600MiB"}},
    })
}

/// Without a promotion, its successor would wait for ten minutes.
pub fn database(volumes: &[&str]) -> Value {
    let mut db = spec("db");
    db["task"]["mounts"] =
        volumes.iter().map(|name| json!({"volume": name, "path": name})).collect();
    db["failover"] = json!(true);
    db["disconnect"] = json!({"exclusive": true, "stopAfter": "10m"});
    db
}

impl Site {
    /// The database runs on `n1`, and its standby is on `n2`.
    pub fn new() -> Self {
        let mut site = Self::unpaired("");
        site.run();
        assert_eq!(site.roles(), ["n1", "n2"]);
        site
    }

    /// The database is placed on `n1`, and no agent has reported. `n2` belongs to this tenant.
    pub fn unpaired(owner_of_n2: &str) -> Self {
        let mut lab = Lab::new();
        lab.call("tenants.setIsolation", json!({"enabled": false}));
        lab.0.node("n2", owner_of_n2);
        lab.0.node("n3", "");
        let site = Self {
            lab,
            silent: BTreeSet::new(),
            finishes: true,
            age_ms: Some(3000),
            problem: None,
            disks: BTreeMap::new(),
            rounds: BTreeMap::new(),
        };

        for name in NODES {
            let mut node = site.node(name);
            let capabilities = ["process.v3", "process.v4", "failover.v1"];
            node.facts.drivers.extend(capabilities.map(str::to_owned));
            site.world().open(&node.id, &node.facts);
        }
        for name in ["n2", "n3"] {
            site.admin("nodes.cordon", &json!({"node": name}));
        }
        site.deploy(&["data"]);
        for name in ["n2", "n3"] {
            site.admin("nodes.uncordon", &json!({"node": name}));
        }
        site
    }

    pub fn deploy(&self, volumes: &[&str]) {
        self.lab.call("workloads.apply", database(volumes));
    }

    pub fn world(&self) -> &World {
        &self.lab.0
    }

    pub fn admin(&self, method: &str, input: &Value) -> Value {
        self.world().done(&admin(), method, input)
    }

    fn find(&self, name: &str) -> Option<Node> {
        self.world().cx.ports.nodes.get().unwrap().find(&self.world().view(), name).unwrap()
    }

    pub fn node(&self, name: &str) -> Node {
        self.find(name).unwrap()
    }

    pub fn volume(&self) -> VolumeRow {
        volumes::find(&self.world().view(), "lab", DATA).unwrap().unwrap()
    }

    pub fn volumes(&self) -> Vec<VolumeRow> {
        VOLUMES.all(&self.world().view()).unwrap().into_iter().map(|(_, row)| row.value).collect()
    }

    pub fn pair(&self) -> PairRow {
        pairs::of(&self.world().view(), &self.volume().id).unwrap().unwrap()
    }

    /// The nodes of the primary and the standby.
    pub fn roles(&self) -> Vec<String> {
        self.pair().ends().map(|end| end.node_name.clone()).collect()
    }

    /// The nodes whose specs let the database start.
    pub fn writers(&self) -> Vec<&'static str> {
        let mut nodes = Vec::new();
        for name in NODES {
            let Some(node) = self.find(name) else { continue };
            let stored = node_spec::read(&self.world().view(), node.id.as_str()).unwrap();
            for instance in stored.unwrap_or_default().spec.instances.into_values() {
                if instance.workload == "db"
                    && instance.wanted == Wanted::Up
                    && !instance.labels.contains_key(WAIT_LABEL)
                {
                    nodes.push(name);
                }
            }
        }
        nodes
    }

    pub fn section(&self, name: &str) -> Option<Pairs> {
        let stored = node_spec::read(&self.world().view(), self.node(name).id.as_str()).unwrap();
        Failover::read(&stored.unwrap_or_default().spec.host_config).unwrap()
    }

    pub fn doctor(&self) -> String {
        self.admin("system.selfCheck", &json!({})).to_string()
    }

    #[track_caller]
    pub fn assert_ended(&self, job: &Value, state: &str) {
        let job = self.admin("jobs.get", &json!({"job": job["id"]}));
        assert_eq!(job["state"], state, "{job}");
    }

    /// Whether a node that claims to be the primary in a term gets a lease.
    pub fn gets_lease(&self, name: &str, term: u64) -> bool {
        let id = self.pair().id;
        let report = json!({"pairs": {id: {"term": term, "role": "primary"}}}).to_string();
        let reports = self.world().cx.service::<dyn PairReports>().unwrap();
        let mut trial = Tx::new(self.world().view());
        let answer = reports.report(&mut trial, &self.node(name).id, report.as_bytes()).unwrap();
        !serde_json::from_slice::<Answer>(&answer).unwrap().leases.is_empty()
    }

    pub fn disconnect(&mut self, name: &'static str) {
        self.silent.insert(name);
        let (cx, node) = (&self.world().cx, self.node(name));
        let (nodes, session) = (cx.ports.nodes.get().unwrap(), node.session.clone().unwrap().id);
        block_on(cx.commit(|tx| nodes.session_closed(tx, &node.id, &session))).unwrap();
        self.reconcile();
    }

    pub fn lose(&mut self, name: &'static str) {
        self.disconnect(name);
        self.wait(33);
    }

    pub fn bring_back(&mut self, name: &'static str) {
        self.silent.remove(name);
        let node = self.node(name);
        self.world().open(&node.id, &node.facts);
        self.run();
    }

    pub fn wait(&mut self, seconds: u64) {
        self.world().pass(Duration::from_secs(seconds));
        self.run();
    }

    /// Lets reconcilers and agents work for 30 seconds.
    pub fn run(&mut self) {
        for _ in 0..10 {
            self.reconcile();
            for name in NODES {
                if !self.silent.contains(name) {
                    self.report_instances(name);
                    self.report_disks(name);
                    self.report_pairs(name);
                    self.finish_work(name);
                }
            }
            self.world().carry_out_commands();
            self.world().pass(Duration::from_secs(3));
        }
        self.reconcile();
    }

    fn reconcile(&self) {
        self.world().settle();
        let view = self.world().view();
        for ((kind, key), _) in view.all_work() {
            let (kind, key) = (kind.to_string(), key.to_string());
            if POLLED.contains(&kind.as_str()) {
                self.world().run_queued(&kind, &key);
            }
        }
        self.world().settle();
        assert!(self.writers().len() <= 1, "PAIR-1");
    }

    /// Each copy, import and undeletion succeeds.
    fn finish_work(&mut self, name: &'static str) {
        let (cx, node) = (self.world().cx.clone(), self.node(name));
        let port = cx.ports.deliveries.get().unwrap();
        let session_id = node.session.clone().unwrap().id;
        let session = (&node.id, &session_id);
        let result = CommandResult { data: json!({"isDone": true}), ..CommandResult::default() };
        let done = command::Answer::Succeeded(result);

        let due = port.due(&self.world().view(), &node.id).unwrap();
        for sent in due.into_iter().filter(|sent| sent.kind == WORK_COMMAND) {
            let order: Order = from_value(&sent.payload).unwrap();
            if let Work::Undelete { volume } = order.work {
                self.disks.remove(&(name, volume));
            }
            block_on(
                cx.commit(|tx| port.send(tx, &sent.id, session, Fence::NONE, false).map(drop)),
            )
            .unwrap();
            block_on(cx.commit(|tx| port.answered(tx, &sent.id, session, &done))).unwrap();
        }
    }

    fn report_instances(&self, name: &str) {
        let id = self.node(name).id;
        let stored =
            node_spec::read(&self.world().view(), id.as_str()).unwrap().unwrap_or_default();
        let mut status = NodeStatus { generation: stored.generation, ..NodeStatus::default() };
        for instance in stored.spec.instances.values() {
            let (phase, pid) =
                if instance.wanted == Wanted::Up { ("healthy", 1) } else { ("stopped", 0) };
            let seen = json!({
                "id": instance.id, "phase": phase, "pid": pid, "startedAtMs": 1, "specVersion": instance.spec_version,
            });
            status.instances.push(serde_json::from_value(seen).unwrap());
        }
        self.world().report(&id, &status);
    }

    fn report_disks(&mut self, name: &'static str) {
        let mut disks = BTreeMap::new();
        for volume in self.volumes().into_iter().filter(|volume| volume.node_name == name) {
            let mut own = disk(&volume.name, &["a"]);
            if volume.deletion.as_ref().is_some_and(|deletion| deletion.purges) {
                self.disks.remove(&(name, volume.id));
            } else if volume.deletion.is_some() {
                own["trashMs"] = json!([1, 2]);
                self.disks.insert((name, volume.id), own);
            } else {
                disks.insert(volume.id, own);
            }
        }
        for ((node, id), own) in &self.disks {
            if *node == name {
                disks.insert(id.clone(), own.clone());
            }
        }

        let (cx, node) = (&self.world().cx, self.node(name));
        let session = node.session.clone().unwrap().id;
        let report = json!({"disks": disks, "after": "", "isLast": true}).to_string();
        let reports = cx.service::<dyn VolumeReports>().unwrap();
        block_on(cx.commit(|tx| reports.report(cx, tx, (&node.id, &session), report.as_bytes())))
            .unwrap();
    }

    fn report_pairs(&mut self, name: &'static str) {
        let mut all = BTreeMap::new();
        for (id, pair) in self.section(name).unwrap_or_default().pairs {
            let mut own = json!({"term": pair.term, "role": pair.role, "progress": "ready"});
            if pair.role == Role::Standby {
                let primary = self.node(&pair.peer.as_ref().unwrap().node).name;
                if !self.silent.contains(primary.as_str()) {
                    self.rounds.insert(name, pair.term);
                }
                let round = self.rounds.get(name).copied();
                own["round"] = json!(round.map(|term| json!({"term": term, "number": 1})));
                own["ageMs"] = json!(self.age_ms);
                own["hasUnsent"] = json!(round != Some(pair.term));
                own["problem"] =
                    json!(self.problem.map(|kind| json!({"kind": kind, "message": kind})));
                own["progress"] = match pair.phase {
                    Phase::Takeover if self.finishes => json!("sealed"),
                    Phase::Switch(attempt) if self.finishes => json!({"switched": attempt}),
                    _ => json!("ready"),
                };
            }
            all.insert(id, own);
        }

        let (cx, node) = (&self.world().cx, self.node(name).id);
        let report = json!({"port": 7000, "pairs": all}).to_string();
        let reports = cx.service::<dyn PairReports>().unwrap();
        block_on(cx.commit(|tx| reports.report(tx, &node, report.as_bytes()).map(drop))).unwrap();
    }
}
