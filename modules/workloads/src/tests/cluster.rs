//! A world in which time passes, and whose agents run programs that behave as their names say.
//!
//! `crash` exits with 3 three seconds after each start, `crash-once` only after the first, `missing` cannot start, `hang`
//! never becomes healthy, `done` exits with 0 and `fail` with 3 after a second. Any other program stays healthy.

use std::{cell::RefCell, collections::BTreeMap};

use palisade_contract::{
    InstanceId, Result,
    node::{Exit, InstancePhase, InstanceSpec, InstanceStatus, NodePhase, NodeStatus, Wanted},
};
use serde_json::{Value, json};

use super::{World, with};
use crate::NODES_KIND;

const TICK_MS: u64 = 500;

pub(super) struct Cluster {
    pub world: World,
    nodes: RefCell<Vec<&'static str>>,
    /// When each generation of each instance was first started.
    started: RefCell<BTreeMap<(InstanceId, u64), u64>>,
    /// A program that behaves as another one does.
    alias: RefCell<BTreeMap<String, String>>,
}

/// A workload of three instances of a program.
pub(super) fn spec(program: &str, changes: &Value) -> Value {
    with(json!({"name": "web", "count": 3, "task": {"command": [program]}}), changes)
}

impl Cluster {
    pub fn new(nodes: &[&'static str]) -> Self {
        Self {
            world: World::new(nodes),
            nodes: RefCell::new(nodes.to_vec()),
            started: RefCell::default(),
            alias: RefCell::default(),
        }
    }

    /// Two nodes that run the program `v1`.
    pub fn running(changes: &Value) -> Self {
        let cluster = Self::new(&["a", "b"]);
        cluster.apply(spec("v1", changes));
        cluster
    }

    pub(crate) fn behave(&self, program: &str, like: &str) {
        self.alias.borrow_mut().insert(program.to_owned(), like.to_owned());
    }

    pub fn apply(&self, spec: Value) -> Value {
        let applied = self.world.apply(spec);
        self.settle();
        applied
    }

    /// Calls a method of `workloads` on `web`.
    pub fn call(&self, method: &str, input: &Value) -> Result<Value> {
        let input = with(json!({"workload": "web"}), input);
        let response = self.world.call(&format!("workloads.{method}"), input);
        self.settle();
        response
    }

    pub fn act(&self, method: &str) -> Value {
        self.call(method, &json!({})).unwrap()
    }

    /// Puts a node into a phase in which its agent is silent.
    pub(crate) fn fail_node(&self, name: &str, phase: NodePhase) {
        self.nodes.borrow_mut().retain(|node| *node != name);
        self.world.bench.change_node(name, &[NODES_KIND], |node| node.phase = phase);
        self.settle();
    }

    /// Lets time pass. Returns the lowest number of ready instances at any step.
    pub fn pass(&self, seconds: u64) -> usize {
        let mut lowest = self.world.ready();
        for _ in 0..seconds * 1000 / TICK_MS {
            self.world.bench.advance(TICK_MS);
            lowest = lowest.min(self.settle());
        }
        lowest
    }

    fn settle(&self) -> usize {
        let mut lowest = usize::MAX;
        for _ in 0..2000 {
            let ran = self.world.bench.step();
            let news = self.nodes.borrow().iter().filter(|node| self.report(node)).count();
            lowest = lowest.min(self.world.ready());
            if ran == 0 && news == 0 {
                return lowest;
            }
        }
        panic!("the cluster never settles: {:?}", self.world.shown());
    }

    fn report(&self, node: &str) -> bool {
        let told = self.world.told(node);
        let instances = told.spec.instances.values().map(|spec| self.status_of(spec)).collect();
        let status = NodeStatus { generation: told.generation, instances, ..NodeStatus::default() };
        self.world.report_as(node, &status)
    }

    fn status_of(&self, spec: &InstanceSpec) -> InstanceStatus {
        let now = self.world.bench.view().clock().now_ms;
        let key = (spec.id.clone(), spec.spec_version);
        let age = now - *self.started.borrow_mut().entry(key).or_insert(now);
        let alias = self.alias.borrow();
        let program = alias.get(&spec.command[0]).unwrap_or(&spec.command[0]);
        let (phase, restarts) = match program.as_str() {
            _ if spec.wanted == Wanted::Offline => (InstancePhase::Stopped, 0),
            "crash" if age % 3500 >= 3000 => (InstancePhase::Failed, age / 3500),
            "crash" => (InstancePhase::Healthy, age / 3500),
            // The restart falls between two reports.
            "crash-once" => (InstancePhase::Healthy, u64::from(age >= 3000)),
            "missing" => (InstancePhase::Failed, 0),
            "hang" => (InstancePhase::Starting, 0),
            "done" if age >= 1000 => (InstancePhase::Exited, 0),
            "fail" if age >= 1000 => (InstancePhase::Failed, 0),
            _ => (InstancePhase::Healthy, 0),
        };
        let code = if phase == InstancePhase::Failed { 3 } else { 0 };
        let has_exited = program != "missing" && (code != 0 || phase == InstancePhase::Exited);
        InstanceStatus {
            id: spec.id.clone(),
            phase,
            pid: 1,
            started_at_ms: 1,
            restarts: u32::try_from(restarts).unwrap(),
            last_exit: has_exited.then_some(Exit {
                code,
                signal: 0,
                at_ms: 1,
                out_of_memory: false,
            }),
            message: if has_exited { format!("exited with code {code}") } else { String::new() },
            code: String::new(),
            spec_version: spec.spec_version,
        }
    }

    /// What the agents that still report are told to run.
    pub fn assigned(&self) -> Vec<InstanceSpec> {
        let of = |node: &&str| self.world.told(node).spec.instances.into_values();
        self.nodes.borrow().iter().flat_map(of).collect()
    }

    /// Their programs, sorted.
    pub fn programs(&self) -> Vec<String> {
        let mut all: Vec<String> = self.assigned().iter().map(|i| i.command[0].clone()).collect();
        all.sort();
        all
    }

    /// The id and generation of each process.
    pub fn processes(&self) -> Vec<(InstanceId, u64)> {
        self.assigned().into_iter().map(|spec| (spec.id, spec.spec_version)).collect()
    }

    pub fn status(&self) -> Value {
        self.world.workload("web")["status"].clone()
    }

    pub fn state(&self) -> String {
        self.status()["rollout"]["state"].as_str().unwrap_or("none").to_owned()
    }

    /// `<reason>: <rollout state>` of each version.
    pub fn history(&self) -> Vec<String> {
        let line = |item: &Value| {
            let (reason, state) = (item["reason"].as_str(), item["rollout"].as_str());
            format!("{}: {}", reason.unwrap(), state.unwrap_or("-"))
        };
        self.act("versions")["items"].as_array().unwrap().iter().map(line).collect()
    }
}
