//! The autoscaler on a bench, with one node whose instances share a load that the test sets.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::SeqCst},
};

use futures::FutureExt;
use palisade_capacity::CapacityModule;
use palisade_commands::CommandsModule;
use palisade_contract::{
    Module, Registry, access::NodeHistory, method::ByteStream, node::NodeSession, node_spec,
};
use palisade_scheduler::NodeControllers;
use palisade_tenancy::Tenancy;
use palisade_testing::{Bench, stub};
use palisade_workloads::WorkloadsModule;
use serde_json::{Value, json};

use super::*;
use crate::HistoryModule;

/// The CPU of all instances together, in thousandths.
#[derive(Default)]
struct Agent(AtomicU64);

impl NodeHistory for Agent {
    fn ask(&self, _: NodeId, question: Vec<u8>) -> BoxFuture<'static, Result<ByteStream>> {
        let Ok(Question::Load(ids)) = serde_json::from_slice(&question) else { panic!() };
        let (each, mut load) = (self.0.load(SeqCst) / ids.len() as u64, Load::default());
        load.cpu_milli = ids.into_iter().map(|id| (id, each)).collect();
        let line = format!("{}\n", json!(load)).into_bytes();
        std::future::ready(Ok(Box::pin(stream::iter([Ok(line)])) as ByteStream)).boxed()
    }
}

struct World {
    bench: Bench,
    node: NodeId,
    agent: Arc<Agent>,
    _registry: Registry,
}

fn web(command: &str, autoscale: &Value) -> Value {
    json!({
        "workload": "web", "name": "web", "tenant": "acme", "count": 1, "autoscale": autoscale,
        "task": {"command": [command]}, "update": {"minHealthy": "0s"},
        "resources": {"cpumem": {"cpu-request": 0.1}},
    })
}

/// One instance for each 50m of load.
fn rule() -> Value {
    json!({"min": 2, "max": 8, "cpu": 50, "scaleDownDelay": "1m"})
}

impl World {
    fn new(quotas: &Value) -> Self {
        let (commands, controllers) =
            (Arc::new(CommandsModule::default()), NodeControllers::default());
        let modules: Vec<Arc<dyn Module>> = vec![
            stub("inventory"),
            Arc::new(CapacityModule),
            commands.clone(),
            Arc::new(WorkloadsModule),
        ];
        let registry = Registry::new(modules.clone()).unwrap();
        controllers.bind(&registry);
        commands.bind(&registry);
        let tenancy = Tenancy::default();
        let mut all: Vec<&dyn Module> = modules.iter().map(|module| &**module).collect();
        all.extend([&tenancy as &dyn Module, &HistoryModule, &controllers]);
        let (bench, agent) = (Bench::new(&all), Arc::new(Agent::default()));
        bench.context.provide::<dyn NodeHistory>(agent.clone()).unwrap();
        let node = bench.node("a", 4000, 4 << 30);
        bench.change_node("a", &[], |node| {
            let id = palisade_contract::SessionId::mint(&*bench.context.rt);
            node.session = Some(NodeSession { id, replica: 1, agent_incarnation: String::new() });
        });
        bench.call("tenants.create", json!({"name": "acme", "quotas": quotas})).unwrap();
        let world = Self { bench, node, agent, _registry: registry };
        world.call("apply", web("v1", &rule()));
        world
    }

    /// Lets the reconcilers run, and the node report all its instances as healthy.
    fn settle(&self) {
        for _ in 0..40 {
            self.bench.settle();
            let told = node_spec::read(&self.bench.view(), self.node.as_str())
                .unwrap()
                .unwrap_or_default();
            let instances: Vec<Value> = (told.spec.instances.values())
                .map(|one| {
                    let phase = if json!(one.wanted) == "up" { "healthy" } else { "stopped" };
                    json!({"id": one.id, "phase": phase, "pid": 1, "specVersion": one.spec_version})
                })
                .collect();
            let status = json!({"generation": told.generation, "instances": instances});
            let (status, mut tx) =
                (serde_json::from_value(status).unwrap(), Tx::new(self.bench.view()));
            let handler = WorkloadsModule.status_handlers().remove(0);
            (handler.handle)(&self.bench.context, &mut tx, &self.node, &status).unwrap();
            if tx.is_empty() {
                return;
            }
            self.bench.store.apply(tx.build().unwrap().into()).unwrap();
        }
        panic!("the world never settles");
    }

    fn call(&self, method: &str, mut input: Value) -> Value {
        input["workload"] = json!("web");
        let response = self.bench.call(&format!("workloads.{method}"), input).unwrap();
        self.settle();
        response
    }

    /// The workload after so many periods under a load.
    fn under(&self, cpu_milli: u64, periods: usize) -> Value {
        self.agent.0.store(cpu_milli, SeqCst);
        for _ in 0..periods {
            self.bench.advance(PERIOD_MS);
            self.settle();
        }
        self.call("get", json!({}))
    }

    fn events(&self, kind: &str) -> usize {
        self.bench.view().events(1).filter(|(_, event)| &*event.kind == kind).count()
    }
}

#[test]
fn the_count_follows_the_load_without_new_versions_and_survives_apply_and_rollback() {
    let world = World::new(&json!({}));
    assert_eq!(world.under(0, 1)["count"], 2);
    let grown = world.under(300, 3);
    assert_eq!((&grown["count"], &grown["version"]), (&json!(6), &json!(1)));
    let reason = "scaled from 2 to 6: CPU is at 150% of the request (target 50%)";
    assert_eq!(grown["autoscale"]["lastChange"], reason);
    assert_eq!(world.call("apply", web("v1", &rule()))["change"], "unchanged");
    assert_eq!(world.call("apply", web("v2", &rule()))["count"], 6);
    let back = world.call("rollback", json!({}));
    assert_eq!((&back["count"], &back["spec"]["task"]["command"][0]), (&json!(6), &json!("v1")));
    assert_eq!(world.under(0, 4)["count"], 6);
    assert_eq!(world.under(0, 2)["count"], 2);
    assert_eq!(world.events("workload.autoscaled"), 2);
    let lower = json!({"max": 1, "cpu": 50});
    assert_eq!(world.call("apply", web("v1", &lower))["count"], 1);
    assert_eq!(world.call("rollback", json!({"to": 1}))["count"], 2);
    world.call("remove", json!({}));
    world.bench.advance(PERIOD_MS);
    world.settle();
    let view = world.bench.view();
    assert!(view.work(autoscale::KIND, "default").is_none());
    assert_eq!(view.count("workload_autoscaling"), 0);
}

#[test]
fn it_grows_as_far_as_the_quota_allows_and_says_so_once() {
    let world = World::new(&json!({"instances": 3}));
    let limited = world.under(400, 5);
    assert_eq!((&limited["count"], &limited["autoscale"]["limited"]), (&json!(3), &json!(true)));
    assert!(
        limited["autoscale"]["message"].as_str().unwrap().contains("of tenant acme: instances")
    );
    assert_eq!(world.events("workload.autoscale.limited"), 1);
    world
        .bench
        .call("tenants.update", json!({"tenant": "acme", "quotas": {"instances": 20}}))
        .unwrap();
    let free = world.under(400, 3);
    assert_eq!((&free["count"], &free["autoscale"]["limited"]), (&json!(8), &json!(false)));
}

#[test]
fn nothing_shrinks_while_the_workload_is_stopped_or_its_node_is_away() {
    let world = World::new(&json!({}));
    world.call("scale", json!({"count": 5}));
    world.call("stop", json!({}));
    let stopped = world.under(0, 10);
    assert_eq!(stopped["autoscale"]["message"], "inactive while the workload is stopped");
    world.call("start", json!({}));
    world.bench.change_node("a", &[], |node| node.session = None);
    let away = world.under(0, 10);
    assert_eq!(away["autoscale"]["message"], "cannot measure CPU: the node is not connected");
    assert_eq!(away["count"], 5);
}

#[test]
fn bad_settings_and_a_count_outside_the_bounds_are_refused() {
    let world = World::new(&json!({}));
    let refusal =
        |method: &str, input: Value| format!("{:?}", world.bench.call(method, input).unwrap_err());
    let with = |field: &str, value: Value| {
        let mut spec = web("v1", &rule());
        spec[field] = value;
        spec
    };
    for (spec, expected) in [
        (web("v1", &json!({"max": 3})), "must have a target"),
        (web("v1", &json!({"min": 4, "max": 3, "cpu": 50})), "must be at least min"),
        (web("v1", &json!({"min": 0, "max": 3, "cpu": 50})), "/autoscale/min"),
        (web("v1", &json!({"max": 3, "cpu": 0})), "/autoscale/cpu"),
        (web("v1", &json!({"max": 3, "requests": 5})), "needs routes"),
        (web("v1", &json!({"max": 3, "cpu": 5, "scaleDownDelay": "1s"})), "scaleDownDelay"),
        (with("resources", json!({})), "cpu-request"),
        (with("mode", json!("perNode")), "cannot be used with mode perNode"),
    ] {
        let refusal = refusal("workloads.apply", spec);
        assert!(refusal.contains(expected), "{expected}: {refusal}");
    }
    let scale = refusal("workloads.scale", json!({"workload": "web", "count": 0}));
    assert!(scale.contains("autoscaled from 2 to 8"), "{scale}");
}
