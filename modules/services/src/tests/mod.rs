//! The module on a bench, with the real workloads module and agents that run what they are told.

mod bundles;
mod credentials;
mod discovery;
mod properties;
mod workload_credentials;

use std::{cell::RefCell, collections::BTreeMap, sync::Arc};

use palisade_capacity::CapacityModule;
use palisade_commands::CommandsModule;
use palisade_contract::{
    Module, NodeId, Registry, Result,
    node::{InstancePhase, InstanceStatus, Node, NodePhase, NodeStatus, RestartMode},
    node_spec::{self, NodeSpecRecord},
};
use palisade_node_config::{KEY, Plan};
use palisade_scheduler::NodeControllers;
use palisade_state::Tx;
use palisade_testing::{Bench, stub};
use palisade_workloads::WorkloadsModule;
use serde_json::{Value, json};

use crate::ServicesModule;

struct World {
    bench: Bench,
    _registry: Registry,
    nodes: BTreeMap<&'static str, NodeId>,
    /// What agents report of instances, by name. Others are healthy, or exit with success if they are meant to exit.
    phases: RefCell<BTreeMap<String, InstancePhase>>,
}

impl World {
    fn new(names: &[&'static str]) -> Self {
        let commands = Arc::new(CommandsModule::default());
        let registry = Registry::new(vec![
            stub("inventory"),
            Arc::new(CapacityModule),
            commands.clone(),
            Arc::new(WorkloadsModule),
            Arc::new(ServicesModule),
        ])
        .unwrap();
        let controllers = NodeControllers::default();
        controllers.bind(&registry);
        commands.bind(&registry);
        let bench = Bench::new(&[
            &CapacityModule,
            &*commands,
            &WorkloadsModule,
            &ServicesModule,
            &controllers,
        ]);
        let node = |name: &&'static str| {
            bench.node(name, 1_000_000, 1 << 40);
            (
                *name,
                bench
                    .nodes
                    .change(name, |node| node.facts.drivers.push("plan.root=/etc".to_owned())),
            )
        };
        let nodes = names.iter().map(node).collect();
        Self { bench, _registry: registry, nodes, phases: RefCell::default() }
    }

    fn call(&self, method: &str, input: Value) -> Result<Value> {
        let response = self.bench.call(method, input);
        self.settle();
        response
    }

    /// Applies a workload with a port and one instance on each of these nodes.
    fn run(&self, name: &str, nodes: &[&str], more: &Value) {
        let mut spec = json!({
            "workload": name, "name": name, "count": nodes.len(), "task": {"command": ["server"]},
            "ports": [{"name": "main"}], "placement": {"includes": nodes}, "update": {"minHealthy": "0s"},
        });
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        self.call("workloads.apply", spec).unwrap();
    }

    fn define(&self, bundle: Value) {
        self.call("bundles.apply", bundle).unwrap();
    }

    /// Returns the response's message.
    fn assign(&self, bundle: &str, node: &str) -> String {
        let response = self.call("bundles.assign", json!({"bundle": bundle, "node": node}));
        response.unwrap()["message"].as_str().unwrap().to_owned()
    }

    fn unassign(&self, bundle: &str, node: &str) {
        self.call("bundles.unassign", json!({"bundle": bundle, "node": node})).unwrap();
    }

    fn pin(&self, node: &str, provision: &str, from: &str) -> Result<Value> {
        self.call("pins.set", json!({"node": node, "provision": provision, "from": from}))
    }

    fn unpin(&self, node: &str, provision: &str) {
        self.call("pins.remove", json!({"node": node, "provision": provision})).unwrap();
    }

    fn change(&self, node: &str, change: impl FnOnce(&mut Node)) {
        self.bench.change_node(node, &[palisade_workloads::NODES_KIND], change);
        self.settle();
    }

    fn set_phase(&self, instance: &str, phase: InstancePhase) {
        self.phases.borrow_mut().insert(instance.to_owned(), phase);
        self.settle();
    }

    fn spec(&self, node: &str) -> NodeSpecRecord {
        node_spec::read(&self.bench.view(), self.nodes[node].as_str()).unwrap().unwrap_or_default()
    }

    /// The node's plan, as its agent parses it.
    fn plan(&self, node: &str) -> Plan {
        let text = self.spec(node).spec.host_config.get(KEY).map(Value::to_string);
        Plan::parse(text.unwrap_or_default().as_bytes()).unwrap()
    }

    fn refusals(&self, node: &str) -> String {
        let plan = self.bench.call("plans.get", json!({"node": node})).unwrap();
        let all = plan["refusals"].as_array().unwrap().iter().map(|one| one.as_str().unwrap());
        all.collect::<Vec<_>>().join("\n")
    }

    fn findings(&self) -> Vec<String> {
        let found = ServicesModule.self_check(&self.bench.context, &self.bench.view()).unwrap();
        found.into_iter().map(|one| one.check).collect()
    }

    fn rows(&self, table: &str) -> usize {
        self.bench.view().count(table)
    }

    fn report(&self, name: &str) -> bool {
        let (id, spec, view) = (&self.nodes[name], self.spec(name), self.bench.view());
        let node = self.bench.context.ports.nodes.get().unwrap().find(&view, id.as_str()).unwrap();
        if node.unwrap().phase != NodePhase::Ready {
            return false;
        }
        let instances = spec.spec.instances.values().map(|one| {
            let exits = one.restart.mode == RestartMode::OnFailure;
            let usual = if exits { InstancePhase::Exited } else { InstancePhase::Healthy };
            let phase = self.phases.borrow().get(&one.name).copied().unwrap_or(usual);
            let status =
                json!({"id": one.id, "phase": phase, "pid": 1, "specVersion": one.spec_version});
            serde_json::from_value::<InstanceStatus>(status).unwrap()
        });
        let (generation, instances) = (spec.generation, instances.collect());
        let (status, mut tx) =
            (NodeStatus { generation, instances, ..NodeStatus::default() }, Tx::new(view));
        for handler in
            [WorkloadsModule.status_handlers(), ServicesModule.status_handlers()].concat()
        {
            (handler.handle)(&self.bench.context, &mut tx, id, &status).unwrap();
        }
        !tx.is_empty() && self.bench.store.apply(tx.build().unwrap().into()).unwrap().is_applied()
    }

    fn settle(&self) {
        for _ in 0..100 {
            if self.bench.settle() + self.nodes.keys().filter(|node| self.report(node)).count() == 0
            {
                return;
            }
        }
        panic!("the cluster never settles");
    }
}

#[track_caller]
fn has(text: &str, part: &str) {
    assert!(text.contains(part), "{text:?} lacks {part:?}");
}
