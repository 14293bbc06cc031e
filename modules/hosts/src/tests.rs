//! The waves on a bench, with the real node controllers.

use std::sync::Arc;

use palisade_contract::{
    Module, NodeId, Registry, SessionId,
    node::{Condition, NodePhase, NodeSession, NodeStatus},
    node_spec,
};
use palisade_node_config::{
    host::{Assigned, FAILED, TRIED},
    section::{Host, Section},
};
use palisade_scheduler::NodeControllers;
use palisade_testing::{Bench, OpenAccess, stub};
use serde_json::{Value, json};

use crate::{HostsModule, records};

struct World {
    bench: Bench,
    nodes: Vec<NodeId>,
    _registry: Registry,
}

impl World {
    fn new(count: usize) -> Self {
        let controllers = Arc::new(NodeControllers::default());
        let modules: Vec<Arc<dyn Module>> =
            vec![controllers.clone(), stub("inventory"), Arc::new(HostsModule)];
        let registry = Registry::new(modules).unwrap();
        controllers.bind(&registry);
        let bench = Bench::new(&[&*controllers, &HostsModule]);
        bench.context.ports.access.fill(Arc::new(OpenAccess)).unwrap();
        let mut world = Self { bench, nodes: Vec::new(), _registry: registry };
        (0..count).for_each(|_| world.join());
        world
    }

    fn join(&mut self) {
        let name = format!("n{}", self.nodes.len());
        self.nodes.push(self.bench.node(&name, 1000, 1 << 30));
        let id = SessionId::mint(&*self.bench.context.rt);
        self.bench.change_node(&name, &[node_spec::NODE_SPEC_KIND], |node| {
            node.session = Some(NodeSession { id, replica: 1, agent_incarnation: String::new() });
        });
        self.pass();
    }

    fn pass(&self) {
        for _ in 0..3 {
            self.bench.advance(1000);
            self.bench.settle();
        }
    }

    fn apply(&self, value: &str) {
        let input =
            json!({"pool": "default", "sysctls": {"a.b": value}, "parallel": 2, "pauseSeconds": 0});
        self.bench.call("hostConfigs.apply", input).unwrap();
        self.pass();
    }

    fn assigned(&self, node: &NodeId) -> Assigned {
        let stored = node_spec::read(&self.bench.view(), node.as_str()).unwrap().unwrap();
        Host::read(&stored.spec.host_config).unwrap().unwrap_or_default()
    }

    /// The value in each node's spec; `-` without one.
    fn values(&self) -> String {
        let value = |node| self.assigned(node).settings.sysctls.remove("a.b").unwrap_or("-".into());
        self.nodes.iter().map(value).collect()
    }

    /// Each agent reports on what its spec has.
    fn report(&self, failure: &str) {
        for node in &self.nodes {
            let revision = self.assigned(node).revision;
            let conditions = [(TRIED, revision.to_string()), (FAILED, failure.to_owned())];
            let conditions =
                conditions.map(|(code, message)| Condition { code: code.into(), message });
            let status = NodeStatus {
                conditions: conditions.into_iter().filter(|_| revision > 0).collect(),
                ..NodeStatus::default()
            };
            self.bench.commit(|tx| crate::record_report(&self.bench.context, tx, node, &status));
        }
        self.pass();
    }

    fn shown(&self) -> Value {
        self.bench.call("hostConfigs.get", json!({"pool": "default"})).unwrap()
    }
}

#[test]
fn a_change_goes_out_in_waves_and_a_removal_leaves_nothing() {
    let mut world = World::new(4);
    world.apply("1");
    assert!(!world.assigned(&world.nodes[0]).is_confirmed);
    for expected in ["1---", "111-", "1111"] {
        assert_eq!(
            (world.values().as_str(), &world.shown()["state"]),
            (expected, &json!("rolling"))
        );
        world.report("");
    }
    assert!(world.shown()["state"] == "done" && world.assigned(&world.nodes[0]).is_confirmed);
    world.join();
    assert_eq!(world.values(), "11111");
    world.report("");
    let revision = world.assigned(&world.nodes[0]).revision;
    world.apply("1");
    assert_eq!(world.assigned(&world.nodes[0]).revision, revision);

    world.bench.call("hostConfigs.remove", json!({"pool": "default"})).unwrap();
    world.pass();
    assert_eq!(world.values(), "-1111");
    (0..4).for_each(|_| world.report(""));
    assert_eq!(world.values(), "-----");
    let tables = [records::POOLS.name(), records::SETTINGS.name(), records::TARGETS.name()];
    assert_eq!(tables.map(|table| world.bench.view().count(table)), [0; 3]);
}

#[test]
fn a_node_that_fails_or_disappears_halts_the_change() {
    let mut world = World::new(3);
    world.apply("1");
    (0..2).for_each(|_| world.report(""));
    world.apply("2");
    world.report("no such parameter");
    world.join();
    assert_eq!(world.values(), "2111", "HOST-5");
    assert_eq!(world.shown()["message"], "node n0: no such parameter");

    world.apply("3");
    world.report("");
    assert_eq!(world.values(), "3331");
    world.bench.change_node("n2", &[], |node| (node.phase, node.session) = (NodePhase::Lost, None));
    world.report("");
    assert_eq!(
        (world.values().as_str(), &world.shown()["state"]),
        ("3331", &json!("halted")),
        "HOST-5"
    );
    let findings = HostsModule.self_check(&world.bench.context, &world.bench.view()).unwrap();
    assert!(findings[0].message.contains("n2 has disappeared"), "{findings:?}");

    // A node that was away before its turn holds nothing up.
    world.apply("4");
    (0..3).for_each(|_| world.report(""));
    assert_eq!((world.values().as_str(), &world.shown()["state"]), ("4444", &json!("done")));
}

#[test]
fn a_misspelled_pool_is_no_success() {
    let world = World::new(1);
    let input = json!({"pool": "defualt", "modules": ["nbd"]});
    assert!(world.bench.call("hostConfigs.apply", input).is_err());
}

#[test]
fn a_drop_in_that_nothing_guards_is_applied_with_a_warning() {
    let world = World::new(1);
    let warnings = |unit: &str| {
        let files =
            json!({format!("/etc/systemd/system/{unit}.service.d/a.conf"): {"content": ""}});
        let input = json!({"pool": "default", "files": files});
        world.bench.call("hostConfigs.apply", input).unwrap()["warnings"].to_string()
    };
    assert_eq!(warnings("palisade-agent"), "null");
    assert!(warnings("palisade").contains("replicas' unit"));
    let findings = HostsModule.self_check(&world.bench.context, &world.bench.view()).unwrap();
    assert_eq!(findings[0].check, "hosts.unguarded");
}
