//! The module on a bench, with the real workloads module, and with simulated agents and routers.

mod acme;
mod addresses;
mod certificates;
mod cloudflare;
mod dns;
mod draining;
mod handover;
mod holding;
mod opened;
mod ports;
mod rollouts;
mod routes;
mod rules;
mod scripted_ca;
mod shares;
mod staying_up;

use std::{cell::RefCell, collections::BTreeSet, sync::Arc};

use palisade_capacity::CapacityModule;
use palisade_commands::CommandsModule;
use palisade_contract::{
    Module, NodeId, Registry, Result, SessionId,
    feed::IngressFeed,
    harms::HarmKind,
    node::{InstanceStatus, NodeSession, NodeStatus},
    node_spec::{self, NodeSpecRecord},
};
use palisade_node_config::ingress::{AddressReport, KEY, Report, Settings, Table};
use palisade_scheduler::NodeControllers;
use palisade_state::Tx;
use palisade_testing::{Bench, FakeSecrets, stub};
use palisade_workloads::WorkloadsModule;
use serde_json::{Value, json};

use crate::{IngressModule, feed::Feed};

const NODES: [&str; 3] = ["edge-1", "edge-2", "worker"];

struct World {
    bench: Bench,
    _registry: Registry,
    nodes: Vec<NodeId>,
    /// Ingress nodes whose requests do not end.
    busy: RefCell<BTreeSet<&'static str>>,
    /// Ingress nodes that cannot connect to any candidate. With `listeners`, none can connect to a disconnected node.
    /// With `handshakes`, those fail. With `silent`, none reports on candidates.
    blocked: RefCell<BTreeSet<&'static str>>,
    /// Ingress nodes that cannot take a public IP address.
    unplugged: RefCell<BTreeSet<&'static str>>,
    /// The ids of instances that fail their health check.
    unhealthy: RefCell<BTreeSet<String>>,
}

impl World {
    fn new() -> Self {
        let world = Self::without_secrets();
        world.bench.context.ports.secrets.fill(Arc::new(FakeSecrets::default())).unwrap();
        world
    }

    fn without_secrets() -> Self {
        let commands = Arc::new(CommandsModule::default());
        let registry = Registry::new(vec![
            stub("inventory"),
            Arc::new(CapacityModule),
            commands.clone(),
            Arc::new(WorkloadsModule),
            Arc::new(IngressModule),
        ])
        .unwrap();
        let controllers = NodeControllers::default();
        controllers.bind(&registry);
        commands.bind(&registry);
        let bench = Bench::new(&[
            &CapacityModule,
            &*commands,
            &WorkloadsModule,
            &IngressModule,
            &controllers,
        ]);
        let node = |name: &str| {
            bench.node(name, 1_000_000, 1 << 40);
            let id = SessionId::mint(&*bench.context.rt);
            bench.nodes.change(name, |node| {
                node.session =
                    Some(NodeSession { id, replica: 1, agent_incarnation: String::new() });
                node.labels
                    .extend(name.starts_with("edge").then(|| ("role".into(), "edge".into())));
            })
        };
        let nodes = NODES.into_iter().map(node).collect();
        Self {
            bench,
            _registry: registry,
            nodes,
            busy: RefCell::default(),
            blocked: RefCell::default(),
            unplugged: RefCell::default(),
            unhealthy: RefCell::default(),
        }
    }

    /// With two ingress nodes and these settings.
    fn with_ingress(mut settings: Value) -> Self {
        let world = Self::new();
        settings["selector"] = json!({"role": "edge"});
        world.call("ingress.enable", settings).unwrap();
        world
    }

    fn call(&self, method: &str, input: Value) -> Result<Value> {
        let response = self.bench.call(method, input);
        self.settle();
        response
    }

    /// Calls a method with `--allow open-route`.
    fn call_opening(&self, method: &str, input: Value) -> Result<Value> {
        let response = self.bench.request(method, input).allowing(HarmKind::OpenRoute).send();
        self.settle();
        response
    }

    /// Applies a workload with a port named `http`.
    fn apply(&self, name: &str, more: &Value) -> Result<Value> {
        self.call("workloads.apply", workload(name, more))
    }

    fn apply_opening(&self, name: &str, more: &Value) -> Result<Value> {
        self.call_opening("workloads.apply", workload(name, more))
    }

    fn id(&self, node: &str) -> &NodeId {
        &self.nodes[NODES.iter().position(|name| *name == node).unwrap()]
    }

    fn spec(&self, node: &str) -> NodeSpecRecord {
        node_spec::read(&self.bench.view(), self.id(node).as_str()).unwrap().unwrap_or_default()
    }

    /// The ids of the instances in the worker's spec.
    fn running(&self) -> BTreeSet<String> {
        self.spec("worker").spec.instances.keys().map(ToString::to_string).collect()
    }

    fn table_of(&self, node: &str) -> Result<Table> {
        let mut table = Table::default();
        for message in Feed.updates(&self.bench.context, self.id(node), &self.bench.view(), None)? {
            table.apply(serde_json::from_slice(message.reveal()).unwrap());
        }
        Ok(table)
    }

    fn table(&self) -> Table {
        self.table_of("edge-1").unwrap()
    }

    /// The first route of a workload, as its record shows it.
    fn route(&self, workload: &str) -> Value {
        self.bench.call("workloads.get", json!({"workload": workload})).unwrap()["routes"][0]
            .clone()
    }

    fn findings(&self) -> Vec<String> {
        let found = IngressModule.self_check(&self.bench.context, &self.bench.view()).unwrap();
        found.into_iter().map(|one| one.check).collect()
    }

    fn report(&self, name: &str) -> bool {
        let (cx, id, spec) = (&self.bench.context, self.id(name), self.spec(name));
        let instances = spec.spec.instances.values().map(|one| {
            let phase = if self.unhealthy.borrow().contains(one.id.as_str()) {
                "unhealthy"
            } else {
                "healthy"
            };
            let status =
                json!({"id": one.id, "phase": phase, "pid": 1, "specVersion": one.spec_version});
            serde_json::from_value::<InstanceStatus>(status).unwrap()
        });
        let (generation, instances) = (spec.generation, instances.collect());
        let status = NodeStatus { generation, instances, ..NodeStatus::default() };
        let mut tx = Tx::new(self.bench.view());
        for handler in WorkloadsModule.status_handlers() {
            (handler.handle)(cx, &mut tx, id, &status).unwrap();
        }
        if let Some((settings, table)) =
            spec.spec.host_config.get(KEY).zip(self.table_of(name).ok())
        {
            let settings: Settings = serde_json::from_value(settings.clone()).unwrap();
            let mut report = Report::default();
            for address in &settings.addresses {
                let outcome = if self.unplugged.borrow().contains(name) {
                    Err("it is unplugged".to_owned())
                } else {
                    Ok(address.is_routed || address.claim.is_some())
                };
                report.addresses.push(AddressReport::new(*address, outcome));
            }
            (report.listening, report.settings) = (true, settings);
            self.test_candidates(name, &table, &mut report);
            let drained = table.backends.into_iter().map(|(key, backend)| (key, backend.draining));
            report.drained = drained.filter(|_| !self.busy.borrow().contains(name)).collect();
            Feed.report(cx, &mut tx, id, &serde_json::to_vec(&report).unwrap()).unwrap();
        }
        !tx.is_empty() && self.bench.store.apply(tx.build().unwrap().into()).unwrap().is_applied()
    }

    fn settle(&self) {
        for _ in 0..100 {
            if self.bench.settle() + NODES.iter().filter(|node| self.report(node)).count() == 0 {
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

fn workload(name: &str, more: &Value) -> Value {
    let mut spec = json!({
        "workload": name, "name": name, "task": {"command": ["server"]}, "ports": [{"name": "http"}],
        "placement": {"includes": ["worker"]}, "update": {"minHealthy": "0s"},
    });
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    spec
}

#[track_caller]
fn has(text: impl ToString, part: &str) {
    let text = text.to_string();
    assert!(text.contains(part), "{text:?} lacks {part:?}");
}
