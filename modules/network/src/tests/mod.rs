//! The module on a bench, with the real workloads, services and ingress modules, and with simulated agents.

mod addresses;
mod faults;
mod route_ports;
mod rules;
mod scale;
mod settings;

use std::{cell::RefCell, collections::BTreeSet, net::Ipv4Addr, sync::Arc};

use palisade_capacity::CapacityModule;
use palisade_commands::CommandsModule;
use palisade_contract::{
    Module, NodeId, Registry, Result, SessionId,
    feed::NetworkReports,
    node::{InstanceStatus, Node, NodeSession, NodeStatus},
    node_spec::{self, NodeSpecRecord},
};
use palisade_ingress::IngressModule;
use palisade_node_config::network::{CAPABILITY, KEY, PRIVATE_PORTS_CAPABILITY, Plan};
use palisade_scheduler::NodeControllers;
use palisade_services::ServicesModule;
use palisade_state::Tx;
use palisade_testing::{Bench, stub};
use palisade_workloads::WorkloadsModule;
use serde_json::{Value, json};

use crate::{NetworkModule, reports::Reports};

struct World {
    bench: Bench,
    registry: Registry,
    /// `n0`, `n1` and so on.
    nodes: Vec<NodeId>,
    /// The nodes whose agents report nothing.
    silent: RefCell<BTreeSet<usize>>,
    /// The names of the instances that are not healthy.
    starting: RefCell<BTreeSet<String>>,
}

fn key(node: usize) -> String {
    format!("{node:043}=")
}

impl World {
    fn without_network(nodes: usize) -> Self {
        let (commands, controllers) =
            (Arc::new(CommandsModule::default()), NodeControllers::default());
        let modules: Vec<Arc<dyn Module>> = vec![
            stub("inventory"),
            Arc::new(CapacityModule),
            commands.clone(),
            Arc::new(WorkloadsModule),
            Arc::new(ServicesModule),
            Arc::new(IngressModule),
            Arc::new(NetworkModule::default()),
        ];
        let registry = Registry::new(modules.clone()).unwrap();
        controllers.bind(&registry);
        commands.bind(&registry);
        let mut started: Vec<&dyn Module> = modules.iter().map(|module| &**module).collect();
        started.push(&controllers);
        let (bench, (silent, starting)) = (Bench::new(&started), Default::default());
        let mut world = Self { bench, registry, nodes: Vec::new(), silent, starting };
        (0..nodes).for_each(|_| world.join());
        world.settle();
        world
    }

    fn new(nodes: usize) -> Self {
        let world = Self::without_network(nodes);
        world.call("network.enable", json!({})).unwrap();
        world
    }

    fn join(&mut self) {
        let number = self.nodes.len();
        self.nodes.push(self.bench.node(&format!("n{number}"), 2000, 1 << 40));
        let id = SessionId::mint(&*self.bench.context.rt);
        self.change(number, |node| {
            let drivers = ["docker", "docker.v4", "process.v4", "plan.v1"];
            let drivers = drivers.into_iter().chain([CAPABILITY, PRIVATE_PORTS_CAPABILITY]);
            node.facts.drivers.extend(drivers.map(str::to_owned));
            node.facts.address = format!("192.0.{}.{}", 2 + number / 250, 1 + number % 250);
            node.session = Some(NodeSession { id, replica: 1, agent_incarnation: String::new() });
        });
        self.report(number, &json!({ "publicKey": key(number) })).unwrap();
    }

    /// Changes a node, and wakes what inventory would.
    fn change(&self, node: usize, change: impl FnOnce(&mut Node)) {
        let id = self.bench.nodes.change(&format!("n{node}"), change);
        self.bench.commit(|tx| {
            tx.enqueue("capacity.nodes", id.as_str())?;
            Ok(tx.enqueue(palisade_workloads::NODES_KIND, id.as_str())?)
        });
    }

    fn report(&self, node: usize, report: &Value) -> Result<()> {
        let (mut tx, bytes) = (Tx::new(self.bench.view()), report.to_string().into_bytes());
        Reports.report(&self.bench.context, &mut tx, &self.nodes[node], None, &bytes)?;
        self.apply_tx(tx);
        Ok(())
    }

    fn apply_tx(&self, tx: Tx) -> bool {
        !tx.is_empty() && self.bench.store.apply(tx.build().unwrap().into()).unwrap().is_applied()
    }

    fn call(&self, method: &str, input: Value) -> Result<Value> {
        let response = self.bench.call(method, input);
        self.settle();
        response
    }

    /// Applies a container on the network, with one instance on this node unless `more` says otherwise.
    fn try_apply(&self, name: &str, node: usize, more: &Value) -> Result<Value> {
        let mut spec = json!({
            "workload": name, "name": name, "task": {"image": "app"}, "network": "cluster",
            "placement": {"includes": [format!("n{node}")]}, "update": {"minHealthy": "0s"},
        });
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        self.call("workloads.apply", spec)
    }

    #[track_caller]
    fn apply(&self, name: &str, node: usize, more: &Value) {
        self.try_apply(name, node, more).unwrap();
    }

    fn spec(&self, node: usize) -> NodeSpecRecord {
        node_spec::read(&self.bench.view(), self.nodes[node].as_str()).unwrap().unwrap_or_default()
    }

    fn plan(&self, node: usize) -> Plan {
        let plan = self.spec(node).spec.host_config.remove(KEY);
        plan.map(|plan| serde_json::from_value(plan).unwrap()).unwrap_or_default()
    }

    /// The plan of an instance's node, its address and its profile.
    #[track_caller]
    fn instance(&self, name: &str) -> (Plan, Ipv4Addr, String) {
        let record = self.bench.call("instances.get", json!({ "instance": name })).unwrap();
        let plan =
            self.plan(self.nodes.iter().position(|id| record["node"] == id.as_str()).unwrap());
        let attachment = plan.instances[record["id"].as_str().unwrap()].clone();
        (plan, attachment.address, attachment.profile)
    }

    #[track_caller]
    fn address(&self, instance: &str) -> Ipv4Addr {
        self.instance(instance).1
    }

    #[track_caller]
    fn resolve(&self, instance: &str, name: &str) -> Option<Vec<Ipv4Addr>> {
        let (plan, _, profile) = self.instance(instance);
        plan.resolve(&profile, name)
    }

    #[track_caller]
    fn reaches(&self, from: &str, to: &str) -> bool {
        let (from, (plan, _, profile)) = (self.address(from), self.instance(to));
        plan.profiles[&profile].accepts.iter().any(|group| plan.groups[group].contains(&from))
    }

    fn peers(&self, node: usize) -> String {
        Vec::from_iter(self.plan(node).peers.into_keys()).join(" ")
    }

    fn problems(&self) -> String {
        self.bench.call("network.get", json!({})).unwrap()["problems"].to_string()
    }

    /// Reports the node's spec as applied. Returns whether that was news.
    fn send_status(&self, node: usize) -> bool {
        let spec = self.spec(node);
        let instances = spec.spec.instances.values().map(|one| {
            let phase =
                if self.starting.borrow().contains(&one.name) { "unhealthy" } else { "healthy" };
            let status =
                json!({"id": one.id, "phase": phase, "pid": 1, "specVersion": one.spec_version});
            serde_json::from_value::<InstanceStatus>(status).unwrap()
        });
        let (generation, instances) = (spec.generation, instances.collect());
        let status = NodeStatus { generation, instances, ..NodeStatus::default() };
        let mut tx = Tx::new(self.bench.view());
        for handler in
            [WorkloadsModule.status_handlers(), NetworkModule::default().status_handlers()].concat()
        {
            (handler.handle)(&self.bench.context, &mut tx, &self.nodes[node], &status).unwrap();
        }
        self.apply_tx(tx)
    }

    fn settle(&self) {
        for _ in 0..100 {
            let steps = self.bench.settle();
            let nodes = (0..self.nodes.len()).filter(|node| !self.silent.borrow().contains(node));
            if steps + nodes.filter(|node| self.send_status(*node)).count() == 0 {
                return;
            }
        }
        panic!("the cluster never settles");
    }

    fn advance(&self, ms: u64) {
        self.bench.advance(ms);
        self.settle();
    }
}

#[track_caller]
fn has(text: impl ToString, part: &str) {
    let text = text.to_string();
    assert!(text.contains(part), "{text:?} lacks {part:?}");
}
