//! What a database and its routes keep if the control plane is lost: in the middle of a volume backup, or for good.

use std::time::Duration;

use futures::executor::block_on;
use palisade_contract::{
    NodeId, SessionId,
    command::{Answer, CommandResult},
    feed::IngressFeed,
    node::{InstanceSpec, NodeStatus, Wanted},
    node_spec,
};
use palisade_state::{Fence, Table};
use serde_json::{Value, json};

use crate::{
    restored::restore,
    world::{World, admin},
};

/// One ingress node, which runs `db`.
struct Site(World, NodeId);

impl Site {
    fn new() -> Self {
        let mut world = World::new();
        world.node("a", "");
        let node = world.cx.ports.nodes.get().unwrap().find(&world.view(), "a").unwrap().unwrap();
        world.open(&node.id, &node.facts);
        let site = Self(world, node.id);
        site.call("ingress.enable", &json!({}));
        site.apply("db", &json!({"host": "a.test", "tls": false}));
        site
    }

    fn call(&self, method: &str, input: &Value) -> Value {
        let response = self.0.done(&admin(), method, input);
        self.settle();
        response
    }

    fn apply(&self, name: &str, route: &Value) {
        let task = json!({"command": ["db"], "mounts": [{"volume": "data", "path": "data"}]});
        let spec =
            json!({"name": name, "task": task, "ports": [{"name": "http"}], "routes": [route]});
        self.call("workloads.apply", &spec);
    }

    fn instances(&self) -> Vec<InstanceSpec> {
        let stored = node_spec::read(&self.0.view(), self.1.as_str()).unwrap().unwrap_or_default();
        stored.spec.instances.into_values().collect()
    }

    /// Time passes, and the agent follows its spec.
    fn settle(&self) {
        for _ in 0..5 {
            self.0.settle();
            let status = |one: InstanceSpec| {
                let (phase, pid) =
                    if one.wanted == Wanted::Up { ("healthy", 1) } else { ("stopped", 0) };
                let status = json!({"id": one.id, "phase": phase, "pid": pid, "startedAtMs": 1, "specVersion": one.spec_version});
                serde_json::from_value(status).unwrap()
            };
            let instances = self.instances().into_iter().map(status).collect();
            let generation = node_spec::head(&self.0.view(), self.1.as_str())
                .unwrap()
                .map_or(0, |head| head.generation);
            self.0.report(&self.1, &NodeStatus { generation, instances, ..NodeStatus::default() });
            self.0.pass(Duration::from_secs(3));
        }
    }

    fn backend(&self, key: &str) -> Value {
        let table = Table::<String, Value>::new("ingress_backends", &[]);
        table.get(&self.0.view(), &key.to_owned()).unwrap().unwrap().value["backend"].clone()
    }

    /// Runs a backup up to its last pass, and returns its job.
    fn stop_for_backup(&self) -> Value {
        let store = json!({"store": "default", "url": "/nowhere", "password": "a-long-password"});
        self.0.done(&admin(), "volumeStores.set", &store);
        // The agent checks the store.
        self.0.settle();
        self.0.carry_out_commands();

        let job = self.call("volumes.backup", &json!({"volume": "db-1.data"}));
        let (cx, data) = (&self.0.cx, json!({"isDone": true, "backups": [{"id": "1"}]}));
        let done = Answer::Succeeded(CommandResult { data, ..CommandResult::default() });
        let (port, session) =
            (cx.ports.deliveries.get().unwrap(), (&self.1, &SessionId::mint(&*cx.rt)));
        let due = port.due(&self.0.view(), &self.1).unwrap();
        let pass = due.into_iter().find(|one| one.payload["work"].is_object()).unwrap();
        block_on(cx.commit(|tx| port.send(tx, &pass.id, session, Fence::NONE, false).map(drop)))
            .unwrap();
        block_on(cx.commit(|tx| port.answered(tx, &pass.id, session, &done))).unwrap();
        self.settle();
        assert_eq!(self.instances()[0].wanted, Wanted::Offline);
        json!({"job": job["id"]})
    }

    /// The node reports that its table has an allow list for these paths.
    fn report_protected(&self, paths: &[&str]) {
        let route = |path| json!(["/db", {"host": "a.test", "path": path, "plain": true, "rules": {"allow": ["10.0.0.1"]}}]);
        let report = json!({"protected": Vec::from_iter(paths.iter().map(route))}).to_string();
        let (cx, feed) = (&self.0.cx, self.0.cx.service::<dyn IngressFeed>().unwrap());
        block_on(cx.commit(|tx| feed.report(cx, tx, &self.1, report.as_bytes()))).unwrap();
    }

    fn allow_lists(&self) -> Value {
        let backend = self.backend("/db");
        let routes = backend["routes"].as_array().unwrap().iter();
        routes.map(|route| json!([route["path"], route["rules"]["allow"][0]])).collect()
    }
}

/// `ENG-3`
#[test]
fn a_stop_for_a_backup_may_be_undone_by_the_agent_and_keeps_its_target_unlike_a_users() {
    let site = Site::new();
    let seen = || {
        let is_paused = site.instances()[0].labels.contains_key("palisade.paused");
        (is_paused, site.backend("/db")["targets"].as_array().unwrap().len())
    };
    let job = site.stop_for_backup();
    assert_eq!(seen(), (true, 1));
    site.call("instances.stop", &json!({"workload": "db"}));
    site.call("jobs.cancel", &job);
    assert_eq!(seen(), (false, 0));
}

#[test]
fn a_backup_ends_if_the_job_of_its_last_pass_is_gone() {
    let site = Site::new();
    let job = site.stop_for_backup();
    let table = Table::<String, Value>::new("job_steps", &[]);
    let mut steps = table.all(&site.0.view()).unwrap().into_iter();
    let (key, mut step) =
        steps.find(|(_, step)| step.value["memo"]["stop"]["child"].is_string()).unwrap();
    step.value["memo"]["stop"]["child"] = json!("jb_gone");
    block_on(site.0.cx.commit(|tx| Ok(tx.put(&table, &key, &step.value)?))).unwrap();
    site.settle();
    assert_eq!(site.call("jobs.get", &job)["state"], "failed");
}

/// `ING-8`
#[test]
fn protections_from_after_the_backup_stay_until_the_routes_are_changed() {
    let site = Site::new();
    site.report_protected(&["/"]);
    assert_eq!(site.allow_lists(), json!([["/", null]]), "without a restore, the spec decides");
    restore(&site.0);
    site.report_protected(&["/", "/admin"]);
    let both = json!([["/", "10.0.0.1"], ["/admin", "10.0.0.1"]]);
    assert_eq!(site.allow_lists(), both);
    site.apply("db", &json!({"host": "a.test", "tls": false}));
    site.call("workloads.scale", &json!({"workload": "db", "count": 0}));
    assert_eq!(site.allow_lists(), both);
    site.apply(
        "admin",
        &json!({"host": "a.test", "tls": false, "path": "/admin", "allow": ["10.0.0.2"]}),
    );
    assert_eq!(site.allow_lists(), json!([["/", "10.0.0.1"]]));
    site.apply("db", &json!({"host": "a.test", "tls": false, "allow": ["10.0.0.3"]}));
    assert_eq!(site.allow_lists(), json!([["/", "10.0.0.3"]]));
}
