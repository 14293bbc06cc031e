//! A node whose container engine stays down, from its agent's reports to what users read.

use std::time::Duration;

use palisade_contract::{
    NodeId,
    node::{Condition, InstancePhase, InstanceSpec, InstanceStatus, NodeStatus, Wanted},
    node_spec,
};
use palisade_node_config::container::{ENGINE_AWAITED, ENGINE_UNAVAILABLE};
use serde_json::{Value, json};

use crate::world::{World, admin};

/// What the agent of `a` reports of a container that it is to run.
#[derive(Clone, Copy, PartialEq)]
enum Containers {
    Healthy,
    /// The engine is down, and they still run.
    Unconfirmed,
    /// The engine is down, and they have stopped with it.
    Stopped,
}

/// Two nodes. What is submitted starts on `a`.
struct Site {
    world: World,
    nodes: [NodeId; 2],
}

impl Site {
    fn running(method: &str, input: &Value) -> (Self, Value) {
        let mut world = World::new();
        let nodes = ["a", "b"].map(|name| NodeId::parse(&world.node(name, "").0).unwrap());
        let site = Self { world, nodes };
        site.offer_engine(0, true);
        let created = site.world.done(&admin(), method, input);
        site.pass(6, Containers::Healthy);
        site.offer_engine(1, true);
        site.offer_engine(0, false);
        (site, created)
    }

    fn offer_engine(&self, node: usize, is_up: bool) {
        let (cx, id) = (&self.world.cx, &self.nodes[node]);
        let port = cx.ports.nodes.get().unwrap();
        let mut facts = port.find(&self.world.view(), id.as_str()).unwrap().unwrap().facts;
        facts.drivers.retain(|name| !name.starts_with("docker"));
        if is_up {
            facts.drivers.extend(["docker", "docker.v2", "docker.v4"].map(str::to_owned));
        }
        futures::executor::block_on(cx.commit(|tx| port.facts_changed(tx, id, &facts))).unwrap();
    }

    fn pass(&self, seconds: u64, on_a: Containers) {
        for _ in 0..seconds / 3 {
            for _ in 0..3 {
                self.world.settle();
                self.report(&self.nodes[0], on_a);
                self.report(&self.nodes[1], Containers::Healthy);
            }
            self.world.pass(Duration::from_secs(3));
        }
        self.world.settle();
    }

    fn report(&self, node: &NodeId, containers: Containers) {
        let sent = node_spec::read(&self.world.view(), node.as_str()).unwrap().unwrap_or_default();
        let status_of = |spec: &InstanceSpec| {
            let (phase, pid, code) = match containers {
                _ if spec.wanted == Wanted::Offline => (InstancePhase::Stopped, 0, ""),
                Containers::Healthy => (InstancePhase::Healthy, 1, ""),
                Containers::Unconfirmed => (InstancePhase::Unhealthy, 1, ENGINE_UNAVAILABLE),
                Containers::Stopped => (InstancePhase::Pending, 0, ENGINE_AWAITED),
            };
            InstanceStatus {
                id: spec.id.clone(),
                phase,
                pid,
                started_at_ms: 1,
                restarts: 0,
                last_exit: None,
                message: if code.is_empty() { "" } else { "no engine" }.to_owned(),
                code: code.to_owned(),
                spec_version: spec.spec_version,
            }
        };
        let down =
            Condition { code: ENGINE_UNAVAILABLE.to_owned(), message: "no engine".to_owned() };
        let status = NodeStatus {
            generation: sent.generation,
            instances: sent.spec.instances.values().map(status_of).collect(),
            conditions: Vec::from_iter((containers != Containers::Healthy).then_some(down)),
            ..NodeStatus::default()
        };
        self.world.report(node, &status);
    }

    fn first(&self, method: &str, input: &Value) -> Value {
        self.world.done(&admin(), method, input)["items"][0].clone()
    }
}

#[test]
fn a_service_moves_after_a_minute_and_its_node_says_why() {
    let spec = json!({"workload": "web", "name": "web", "task": {"image": "web:1"}});
    let (site, _) = Site::running("workloads.apply", &spec);
    let instance = || site.first("instances.list", &json!({}));
    let node = || site.world.done(&admin(), "nodes.get", &json!({"node": "a"}));

    site.pass(54, Containers::Unconfirmed);
    assert_eq!(instance()["nodeName"], "a");
    assert!(instance()["status"]["message"].to_string().contains("moves to another node in"));
    assert_eq!(
        (&node()["status"]["phase"], &node()["engineDown"]),
        (&json!("ready"), &json!(true))
    );

    site.pass(15, Containers::Unconfirmed);
    assert_eq!(
        (&instance()["nodeName"], &instance()["status"]["phase"]),
        (&json!("b"), &json!("healthy"))
    );

    site.offer_engine(0, true);
    site.pass(6, Containers::Healthy);
    assert_eq!((&node()["engineDown"], &node()["allocations"]), (&Value::Null, &json!(0)));
}

#[test]
fn a_task_keeps_its_node_while_its_container_runs_and_is_then_retried_elsewhere() {
    let steps = json!([{"name": "work", "retries": 1, "task": {"image": "work:1"}}]);
    let (site, job) = Site::running("jobs.run", &json!({"name": "once", "steps": steps}));
    let step = || site.first("jobs.steps", &json!({"job": job["id"]}));

    site.pass(120, Containers::Unconfirmed);
    assert_eq!(step()["attempts"], 1);

    site.pass(120, Containers::Stopped);
    assert_eq!((&step()["attempts"], &step()["message"]), (&json!(2), &json!("running on b")));
}

#[test]
fn a_task_without_retries_fails_and_names_the_engine() {
    let steps = json!([{"name": "work", "task": {"image": "work:1"}}]);
    let (site, job) = Site::running("jobs.run", &json!({"name": "once", "steps": steps}));
    let step = || site.first("jobs.steps", &json!({"job": job["id"]}));

    // With no retry left, it waits for as long as it would for a silent node.
    site.pass(594, Containers::Stopped);
    assert_eq!(step()["state"], "running");

    site.pass(90, Containers::Stopped);
    assert_eq!(step()["state"], "failed");
    assert!(
        step()["message"].to_string().contains("container engine of node a is down"),
        "{}",
        step()
    );
}
