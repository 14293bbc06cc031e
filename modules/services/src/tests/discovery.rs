//! Workloads as services, consumers and contributors.

use palisade_contract::{
    Reconciler,
    node::{InstancePhase, NodePhase},
};
use palisade_state::limits::VALUE_BYTES_MAX;
use serde_json::{Value, json};

use super::{World, has};
use crate::node::Resolve;

impl World {
    /// The JSON file at this path of one of the node's instances.
    fn file(&self, node: &str, path: &str) -> Value {
        let plan = self.plan(node);
        let file = plan.instances.values().find_map(|one| one.files.files.get(path));
        serde_json::from_str(&file.expect("an instance with this file").content).unwrap()
    }

    /// The instances in the node's `db.json`.
    fn database(&self, node: &str) -> Vec<String> {
        let name = |one: &Value| one["instance"].as_str().unwrap().to_owned();
        self.file(node, "db.json")["endpoints"].as_array().unwrap().iter().map(name).collect()
    }

    fn message(&self, workload: &str) -> String {
        let record = self.bench.call("workloads.get", json!({"workload": workload})).unwrap();
        record["status"]["message"].as_str().unwrap().to_owned()
    }
}

fn needs_database() -> Value {
    json!({"requires": [{"name": "database", "file": "db.json", "local": true}]})
}

fn is_database() -> Value {
    json!({"provides": ["database"]})
}

#[test]
fn only_healthy_instances_are_listed_and_only_nodes_that_need_them_are_woken() {
    let world = World::new(&["a", "b", "c"]);
    world.run("web", &["b"], &needs_database());
    assert_eq!(world.database("b"), [""; 0], "it starts with an empty file");
    has(&world.message("web"), "nothing provides database");
    has(&world.refusals("b"), "workload/web: nothing provides database");
    assert_eq!(world.findings(), ["services.unresolved"]);

    world.run("db", &["a", "a"], &is_database());
    world.run("other", &["c"], &json!({}));
    assert_eq!(world.database("b"), ["db-1", "db-2"]);
    assert_eq!((world.message("web"), world.findings()), (String::new(), vec![]));
    let plan = world.plan("b");
    let link = &plan.instances.values().next().unwrap().links["database"];
    assert!(link.local && plan.services[&link.service].endpoints[0].address == "a.test");
    assert_eq!(Vec::from_iter(world.plan("c").services.into_keys()), ["other."]);

    world.phases.borrow_mut().insert("db-1".to_owned(), InstancePhase::Unhealthy);
    world.report("a");
    world.bench.step_only(crate::publish::KIND);
    let is_woken =
        |node| world.bench.view().work("node-controllers", world.nodes[node].as_str()).is_some();
    assert_eq!(["a", "b", "c"].map(is_woken), [true, true, false]);
    world.settle();
    assert_eq!(world.database("b"), ["db-2"]);

    let targets = world.call("services.prometheus", json!({"service": "db"})).unwrap();
    assert_eq!(targets.as_array().unwrap().len(), 1);
    has(targets[0]["targets"][0].as_str().unwrap(), "a.test:200");
    assert_eq!(targets[0]["labels"]["__meta_palisade_instance"], "db-2");

    world.run(
        "db",
        &["a", "a"],
        &json!({"provides": ["database"], "discovery": {"includeUnhealthy": true}}),
    );
    assert_eq!(world.database("b"), ["db-1", "db-2"], "the same instances, without a rollout");
    world.change("a", |node| node.facts.address = "moved.test".to_owned());
    assert_eq!(world.file("b", "db.json")["endpoints"][0]["address"], "moved.test");
    world.change("a", |node| node.phase = NodePhase::Lost);
    assert_eq!(world.database("b"), [""; 0]);
}

#[test]
fn a_workload_says_when_a_pin_splits_it_between_providers() {
    let world = World::new(&["a", "b", "c", "d"]);
    world.run("old", &["a"], &is_database());
    world.run("web", &["b", "d"], &needs_database());
    let shown = |name: &str| world.call("services.get", json!({"service": name}));
    assert_eq!(shown("database").unwrap()["name"], "old");
    world.run("new", &["c"], &is_database());
    has(&shown("database").unwrap_err().to_string(), "new, old");
    world.pin("b", "database", "workload/new").unwrap();
    has(&world.message("web"), "different providers of database (workload/new, workload/old)");
}

#[test]
fn a_second_provider_moves_no_consumer_until_it_is_pinned() {
    let world = World::new(&["a", "b", "c", "d"]);
    world.run("old", &["a"], &is_database());
    world.run("web", &["b"], &needs_database());
    world.run("new", &["c"], &is_database());
    assert_eq!(world.database("b"), ["old-1"], "SVC-1");
    has(&world.message("web"), "2 providers (workload/new, workload/old)");
    has(&world.message("web"), "`palisade pin b database workload/new`");
    world.run("web", &["d"], &needs_database());
    assert_eq!(world.database("d"), ["old-1"], "SVC-1: also on a node that it is new on");

    has(&world.pin("d", "database", "b").unwrap_err().detail, "b does not provide database");
    world.pin("d", "database", "c").unwrap();
    assert_eq!(
        (world.database("d"), world.message("web")),
        (vec!["new-1".to_owned()], String::new())
    );
    let dependents = world.call("plans.dependents", json!({"node": "c"})).unwrap();
    assert_eq!(
        (&dependents[0]["consumer"], &dependents[1]),
        (&json!("workload/web"), &Value::Null)
    );
    assert_eq!(world.call("plans.dependents", json!({"node": "a"})).unwrap(), json!([]));

    world.call("workloads.remove", json!({"workload": "new"})).unwrap();
    assert_eq!(world.database("d"), [""; 0], "SVC-1: a pin never falls back");
    has(&world.message("web"), "`palisade unpin d database`");
    assert_eq!(world.rows("service_pins"), 1);
    world.change("c", |node| node.phase = NodePhase::Retired);
    assert_eq!(world.database("d"), [""; 0], "SVC-1: not even when its node is removed");
    has(&world.message("web"), "`palisade unpin d database`");
    world.unpin("d", "database");
    assert_eq!(world.database("d"), ["old-1"]);
}

#[test]
fn a_requirement_stays_within_its_tenant_and_can_name_its_provider() {
    let world = World::new(&["a", "b"]);
    let of = |tenant: &str, mut spec: Value| {
        spec["tenant"] = tenant.into();
        spec
    };
    world.run("db", &["a"], &is_database());
    world.run("theirs", &["a"], &of("other", is_database()));
    world.run("web", &["b"], &of("acme", needs_database()));
    assert_eq!(Vec::from_iter(world.plan("b").services.into_keys()), ["web.acme"], "SVC-3");
    world.run("one", &["a"], &of("acme", is_database()));
    world.run("two", &["a"], &of("acme", is_database()));
    has(&world.message("web"), "`requires: [{name: database, from: one}]`");
    let from = json!({"requires": [{"name": "database", "file": "db.json", "from": "two"}]});
    world.run("web", &["b"], &of("acme", from));
    assert_eq!(world.database("b"), ["two-1"]);
    let listed = world.call("services.list", json!({"tenant": "other"})).unwrap();
    assert_eq!((&listed[0]["name"], &listed[1]), (&json!("theirs"), &Value::Null));
    let targets = world.call("services.prometheus", json!({"tenant": "other"})).unwrap();
    assert_eq!(targets.as_array().unwrap().len(), 1);
}

#[test]
fn contributions_stay_data_and_follow_their_receiver() {
    let world = World::new(&["a", "b", "c"]);
    let proxy = json!({"receives": {"reverse-proxy": "mesh.json"}, "reload": {"signal": "SIGHUP"}});
    world.run("nginx", &["a"], &proxy);
    assert_eq!(world.file("a", "mesh.json")["contributions"], json!([]));
    assert_eq!(world.plan("a").instances.values().next().unwrap().files.reload_signal, "SIGHUP");
    let values = json!({"host": "x\"; }\n${HOME}"});
    world.run("web", &["b"], &json!({}));
    world.run("web", &["b"], &json!({"contributes": {"reverse-proxy": values}}));
    let received = world.file("a", "mesh.json")["contributions"].take();
    assert_eq!(
        (&received[0]["values"], &received[0]["endpoints"][0]["instance"]),
        (&values, &json!("web-1"))
    );
    world.set_phase("web-1", InstancePhase::Unhealthy);
    assert_eq!(world.file("a", "mesh.json")["contributions"][0]["endpoints"], json!([]));
    world.set_phase("web-1", InstancePhase::Healthy);

    world.run("haproxy", &["c"], &proxy);
    assert_eq!(world.file("c", "mesh.json")["contributions"], json!([]));
    world.call("workloads.remove", json!({"workload": "nginx"})).unwrap();
    assert_eq!(world.file("c", "mesh.json")["contributions"], received);

    for name in ["web", "haproxy"] {
        world.call("workloads.remove", json!({"workload": name})).unwrap();
    }
    for table in crate::records::all() {
        assert_eq!(world.rows(table.name()), 0, "{}", table.name());
    }
}

#[test]
fn a_workload_without_ports_is_a_service_only_while_it_is_required() {
    let world = World::new(&["a", "b"]);
    world.run("database", &["a"], &json!({"ports": []}));
    assert_eq!(world.rows("services") + world.rows("service_interests"), 0);
    assert!(world.spec("a").spec.host_config.is_empty());
    world.run("web", &["b"], &needs_database());
    assert_eq!(world.database("b"), ["database-1"]);
    world.call("workloads.remove", json!({"workload": "web"})).unwrap();
    assert_eq!(world.rows("services"), 0);
}

#[test]
fn a_plan_that_is_too_large_lists_fewer_endpoints() {
    let world = World::new(&["a", "b"]);
    world.run("database", &["a"; 20], &json!({}));
    let mut spec = needs_database();
    let files = (0..16).map(|n| json!({"name": format!("d{n}"), "file": format!("d{n}")}));
    spec["requires"].as_array_mut().unwrap().extend(files);
    let names: Vec<String> = (0..16).map(|n| format!("d{n}")).collect();
    world.run("database", &["a"; 20], &json!({ "provides": names }));
    world.run("web", &["b"; 20], &spec);
    assert!(serde_json::to_vec(&world.plan("b")).unwrap().len() <= VALUE_BYTES_MAX, "SVC-4");
    assert_eq!(world.plan("b").instances.len(), 20);
    assert!((1..20).contains(&world.database("b").len()));
    assert_eq!(world.findings(), ["services.plan-size"]);
}

#[test]
fn bad_relations_are_refused_with_their_place() {
    let world = World::new(&[]);
    for (relations, at) in [
        (json!({"requires": ["DB"]}), "/requires/0"),
        (json!({"requires": ["db", {"name": "db"}]}), "/requires/1"),
        (json!({"requires": [{"name": "db", "file": "../x"}]}), "/requires/0/file"),
        (json!({"requires": [{"name": "db", "file": "x"}], "receives": {"p": "x"}}), "/receives/p"),
        (json!({"receives": {"p": "conf/mesh.json"}}), "/receives/p"),
        (json!({"provides": ["Data base"]}), "/provides/0"),
        (json!({"contributes": {"p": {"a": "x".repeat(5000)}}}), "/contributes/p"),
        (json!({"receives": {"p": "x"}, "reload": {"signal": "SIGFOO"}}), "/reload/signal"),
        (json!({"reload": {"signal": "SIGHUP"}}), "/reload"),
    ] {
        let mut spec = json!({"name": "w", "task": {"command": ["x"], "files": {"conf": ""}}});
        spec.as_object_mut().unwrap().extend(relations.as_object().unwrap().clone());
        let error = world.call("workloads.apply", spec).unwrap_err();
        assert_eq!(Vec::from_iter(error.problems.iter().map(|one| &one.pointer)), [at]);
    }
}

#[test]
fn a_resync_wakes_only_a_node_that_has_missed_a_change() {
    let world = World::new(&["a", "b"]);
    world.run("db", &["a"], &is_database());
    world.run("web", &["b"], &needs_database());
    let unsettled = || {
        let (cx, view) = (&world.bench.context, world.bench.view());
        let mut keys = Resolve.keys(&view).unwrap();
        keys.retain(|key| !Resolve.is_settled(cx, &view, key).unwrap());
        keys
    };
    assert_eq!(unsettled(), [""; 0]);
    world.bench.nodes.change("b", |node| node.phase = NodePhase::Retired);
    assert_eq!(unsettled(), [world.nodes["b"].as_str()]);
}
