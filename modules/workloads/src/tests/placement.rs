//! Placement rules, preemption, resizing, rebalancing and the policies of pools.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{World, web, with};

const NODES: [&str; 3] = ["a", "b", "c"];

fn sized(name: &str, count: u32, cpus: f64, more: &Value) -> Value {
    let resources = json!({"cpumem": {"cpu-request": cpus, "cpu-limit": cpus}});
    with(with(web(count), &json!({"name": name, "resources": resources})), more)
}

fn run(world: &World, nodes: &[&str], spec: Value) -> Value {
    let applied = world.apply(spec);
    world.settle(nodes);
    applied
}

/// The nodes of a workload's instances, sorted; `-` for those that wait.
fn nodes_of(world: &World, name: &str) -> String {
    let own = world.shown().into_iter().filter(|(instance, _)| instance.starts_with(name));
    let shown = |node: String| if node.is_empty() { "-".to_owned() } else { node };
    let mut nodes: Vec<String> = own.map(|(_, (node, _))| shown(node)).collect();
    nodes.sort();
    nodes.concat()
}

#[test]
fn a_rollout_leaves_the_spread_even() {
    for (count, even) in [(3, "abc"), (6, "aabbcc")] {
        let world = World::new(&NODES);
        for (program, surge) in [("v1", 1), ("v2", 1), ("v3", 2), ("v4", 1)] {
            let update = json!({"minHealthy": "0s", "maxSurge": surge});
            run(
                &world,
                &NODES,
                with(web(count), &json!({"task": {"command": [program]}, "update": update})),
            );
            assert_eq!(nodes_of(&world, "web"), even, "{program}");
        }
    }
}

#[test]
fn constraints_spread_and_affinity_decide_the_nodes() {
    let world = World::new(&NODES);
    for (node, zone) in [("a", "x"), ("b", "x"), ("c", "y")] {
        world
            .change_node(node, |node| node.labels = BTreeMap::from([("zone".into(), zone.into())]));
    }
    let place = |name: &str, count, placement: Value| {
        run(&world, &NODES, sized(name, count, 0.1, &json!({"placement": placement})));
        nodes_of(&world, name)
    };
    assert_eq!(place("zoned", 4, json!({"spread": ["zone"]})), "abcc");
    assert_eq!(place("cache", 1, json!({"affinity": [{"near": "db"}]})), "-");
    assert_eq!(place("db", 1, json!({"constraints": ["labels.zone = y"]})), "c");
    assert_eq!(nodes_of(&world, "cache"), "c");
    assert_eq!(place("lone", 3, json!({"affinity": [{"awayFrom": "db"}], "limit": 1})), "-ab");
    assert!(world.workload("lone")["status"]["pendingSince"].is_string());
    assert_eq!(place("db", 1, json!({"constraints": ["name = a"]})), "a");
    for (placement, problem) in [
        (json!({"constraints": ["label.zone = y"]}), "/placement/constraints/0"),
        (json!({"affinity": [{"near": "web"}]}), "/placement/affinity/0/near"),
        (json!({"affinity": [{}]}), "exactly one"),
        (json!({"strategy": "spread"}), "/placement/spread"),
    ] {
        let refusal = world.refusal(&with(web(1), &json!({"placement": placement})));
        assert!(refusal.contains(problem), "{refusal}");
    }
    assert!(world.refusal(&with(web(1), &json!({"priority": 1_000_001}))).contains("/priority"));
}

#[test]
fn a_dry_run_gives_the_reason_of_every_node() {
    let names: Vec<String> = (0..40).map(|number| format!("n{number}")).collect();
    let world = World::new(&Vec::from_iter(names.iter().map(String::as_str)));
    let spec = sized("web", 1, 5.0, &json!({"workload": "web"}));
    let plan = world.call_as("workloads.apply", spec, true, None).unwrap()["plan"].take();
    assert_eq!(plan["misfits"].as_array().unwrap().len(), 40);
    assert_eq!(plan["misfits"][0], json!({"node": "n0", "reason": "needs 5 CPUs, 4 free"}));
}

#[test]
fn a_dry_run_keeps_the_instances_of_a_new_workload_apart() {
    let world = World::new(&["a", "b"]);
    let more = json!({"workload": "web", "placement": {"affinity": [{"awayFrom": "web"}]}});
    let spec = sized("web", 3, 0.1, &more);
    let plan = world.call_as("workloads.apply", spec, true, None).unwrap()["plan"].take();
    let start = plan["start"].as_array().unwrap();
    assert_eq!(start.iter().filter(|one| one["node"].is_string()).count(), 2, "{plan}");
    assert_eq!(plan["misfits"][0], json!({"node": "a", "reason": "has an instance of web"}));
}

#[test]
fn a_higher_priority_preempts_within_the_budget() {
    let world = World::new(&["a"]);
    run(&world, &["a"], sized("low", 4, 1.0, &json!({})));
    run(&world, &["a"], sized("high", 2, 1.0, &json!({})));
    assert_eq!(nodes_of(&world, "high"), "--", "equal priorities do not preempt");
    run(&world, &["a"], sized("high", 2, 1.0, &json!({"priority": 10})));
    for _ in 0..3 {
        world.bench.advance(6000);
        world.settle(&["a"]);
    }
    assert_eq!([nodes_of(&world, "high"), nodes_of(&world, "low")], ["-a", "-aaa"]);
    assert!(world.events().contains(&"instance.preempted".to_owned()));
    run(&world, &["a"], sized("low", 4, 1.0, &json!({"disruptionBudget": {"maxUnavailable": 3}})));
    world.bench.advance(6000);
    world.settle(&["a"]);
    assert_eq!([nodes_of(&world, "high"), nodes_of(&world, "low")], ["aa", "--aa"]);
    world.books_balance();
}

#[test]
fn a_preemption_ends_when_no_higher_priority_waits_for_the_node() {
    let nodes = ["a", "b"];
    let world = World::new(&nodes);
    for node in nodes {
        let drivers = ["process.v2".to_owned(), "process.v3".to_owned()];
        world.change_node(node, |node| node.facts.drivers.extend(drivers));
    }
    let on = |node: &str, priority: i64| json!({"priority": priority, "placement": {"includes": [node]}});
    let cannot_leave =
        json!({"disconnect": {"exclusive": true}, "disruptionBudget": {"minAvailable": 1}});
    run(&world, &nodes, sized("low", 1, 1.0, &cannot_leave));
    run(&world, &nodes, sized("high", 1, 4.0, &on("a", 10)));
    run(&world, &nodes, sized("huge", 1, 8.0, &on("b", 10)));
    run(&world, &nodes, sized("other", 1, 1.0, &on("a", 0)));
    assert_eq!([nodes_of(&world, "low"), nodes_of(&world, "other")], ["-a", "-"]);

    world.call("workloads.remove", json!({"workload": "high"})).unwrap();
    world.settle(&nodes);
    assert_eq!([nodes_of(&world, "low"), nodes_of(&world, "other")], ["a", "a"]);
    world.books_balance();
}

#[test]
fn preemption_waits_briefly_for_a_node_that_may_reconnect() {
    let world = World::new(&["a", "b"]);
    world.change_node("b", |node| {
        node.phase = palisade_contract::node::NodePhase::Unhealthy;
        node.session = None;
    });
    run(&world, &["a"], sized("low", 4, 1.0, &json!({})));
    run(&world, &["a"], sized("high", 1, 1.0, &json!({"priority": 10})));

    for is_preempted in [false, false, true] {
        world.bench.advance(6000);
        world.settle(&["a"]);
        assert_eq!(world.events().contains(&"instance.preempted".to_owned()), is_preempted);
    }
}

#[test]
fn an_instance_is_resized_where_it_has_room_and_replaced_where_it_has_none() {
    let world = World::new(&["a", "b"]);
    run(&world, &["a", "b"], sized("web", 1, 1.0, &json!({})));
    let told = || world.told("a").spec.instances.into_values().next().unwrap();
    let before = told();
    let applied = run(&world, &["a", "b"], sized("web", 1, 3.0, &json!({})));
    assert_eq!(
        (&applied["plan"]["resize"], &applied["plan"]["replace"]),
        (&json!(["web-1"]), &json!([]))
    );
    assert_eq!((told().id, told().spec_version), (before.id, before.spec_version));
    assert_eq!((told().resources.cpu_limit_milli, world.phase("web")), (3000, "running".into()));

    run(&world, &["a", "b"], sized("other", 1, 1.0, &json!({"placement": {"includes": ["a"]}})));
    let applied = run(&world, &["a", "b"], sized("web", 1, 3.5, &json!({})));
    assert_eq!(
        (&applied["plan"]["replace"], nodes_of(&world, "web")),
        (&json!(["web-1"]), "b".into())
    );
    world.books_balance();
}

#[test]
fn a_rebalance_uses_new_nodes_and_then_has_nothing_to_do() {
    let world = World::new(&["a"]);
    run(&world, &["a"], web(6));
    for node in ["b", "c"] {
        world.bench.node(node, 4000, 4 << 30);
    }
    let moves = |method| world.call(method, json!({})).unwrap()["moves"].as_array().unwrap().len();
    assert_eq!((moves("rebalance.plan"), nodes_of(&world, "web")), (4, "aaaaaa".into()));
    assert_eq!(moves("rebalance.run"), 4);
    world.settle(&NODES);
    assert_eq!((moves("rebalance.plan"), nodes_of(&world, "web")), (0, "aabbcc".into()));
}

#[test]
fn the_policy_of_a_pool_limits_tenants_but_lets_them_stop() {
    let world = World::new(&["a"]);
    let spec = with(web(2), &json!({"tenant": "red", "priority": 5}));
    world.apply(spec.clone());
    let rights = json!({"runAsRoot": false, "processDriver": false, "maxPriority": 1});
    world.call("pools.apply", json!({"name": "default", "policy": {"tenants": rights}})).unwrap();
    let refusal = world.refusal(&with(spec, &json!({"count": 3})));
    for pointer in ["/driver", "/priority"] {
        assert!(refusal.contains(pointer), "{refusal}");
    }
    assert!(!refusal.contains("/task/user"), "the default user is not root: {refusal}");
    let as_root = json!({"tenant": "red", "task": {"command": ["server"], "user": "root"}});
    assert!(world.refusal(&with(web(1), &as_root)).contains("/task/user"));
    world.call("workloads.stop", json!({"workload": "web", "tenant": "red"})).unwrap();
    world.apply(with(web(1), &json!({"name": "of-the-cluster"})));
}

fn allow_tenants(world: &World, rights: &Value) {
    world.call("pools.apply", json!({"name": "default", "policy": {"tenants": rights}})).unwrap();
}

#[test]
fn a_tenant_gets_only_the_listed_drivers() {
    let world = World::new(&["a"]);
    let on = |driver: &str| with(web(0), &json!({"tenant": "red", "driver": driver}));
    allow_tenants(&world, &json!({"processDriver": false}));
    assert!(world.refusal(&on("firecracker")).contains("tenants.drivers"));

    allow_tenants(&world, &json!({"drivers": ["firecracker"]}));
    for driver in ["process", "wasmtime"] {
        assert!(world.refusal(&on(driver)).contains(&format!("the {driver} driver")));
    }
    world.apply(on("firecracker"));
}

#[test]
fn a_tenant_takes_a_privileged_port_only_if_the_pool_allows_it() {
    let world = World::new(&["a"]);
    let on = |port: u16, tenant: &str| {
        with(web(1), &json!({"tenant": tenant, "ports": [{"name": "http", "port": port}]}))
    };
    assert!(world.refusal(&on(80, "red")).contains("tenants.privilegedPorts"));
    world.apply(on(80, ""));
    world.apply(on(1024, "red"));
    allow_tenants(&world, &json!({"privilegedPorts": true}));
    world.apply(on(1023, "red"));
    allow_tenants(&world, &json!({}));
    world.call("workloads.stop", json!({"workload": "web", "tenant": "red"})).unwrap();
}

#[test]
fn a_tenant_cannot_run_as_the_user_of_another() {
    let world = World::new(&["a"]);
    let run_as = |user: &str, tenant: &str| json!({"name": "web", "tenant": tenant, "task": {"image": "a", "user": user}});
    for user in
        ["2100000000", "+02100000000", "1000:2100000001", "isolated:2100000000", "6394967296"]
    {
        assert!(world.refusal(&run_as(user, "red")).contains("reserved"), "TEN-11: {user}");
        // As an earlier release may have stored it.
        let stored = serde_json::from_value(run_as(user, "red")).unwrap();
        let user =
            crate::tenancy::user(&world.bench.context, &world.bench.view(), &stored).unwrap();
        assert!(!user.contains(char::is_numeric), "TEN-11: {user}");
    }
    world.apply(run_as("2100000000", ""));
    allow_tenants(&world, &json!({"runAsRoot": false}));
    let mut named = run_as("app", "red");
    world.apply(named.clone());
    named["task"]["mounts"] = json!([{"hostPath": "/srv", "path": "/srv"}]);
    assert!(world.refusal(&named).contains("numeric ID"));
    named["task"]["user"] = json!("1000:1000");
    world.apply(named);
}

#[test]
fn the_facts_of_a_report_count_instead_of_its_message() {
    let world = World::new(&["a"]);
    run(&world, &["a"], sized("web", 1, 1.0, &json!({})));

    let quoted = "the kernel killed 2 of its processes";
    for (message, facts, is_oom) in
        [(quoted, json!({}), false), ("other words", json!({"oomKills": 2}), true)]
    {
        let mut status = world.status_of("a");
        status.instances[0].message = message.to_owned();
        status.conditions.push(palisade_contract::node::Condition {
            code: palisade_node_config::facts::CONDITION.to_owned(),
            message: json!({ status.instances[0].id.key(): facts }).to_string(),
        });
        world.report_as("a", &status);
        assert_eq!(world.events().contains(&"instance.oom".to_owned()), is_oom);
    }
}

#[test]
fn a_resize_counts_only_when_the_agent_has_made_it() {
    let world = World::new(&["a"]);
    run(&world, &["a"], sized("web", 1, 1.0, &json!({})));
    let stale = world.status_of("a");
    run(&world, &[], sized("web", 1, 2.0, &json!({})));
    world.report_as("a", &stale);
    assert_eq!(world.phase("web"), "progressing");
    let verdict = || world.call("workloads.verdict", json!({"workload": "web"})).unwrap();
    assert_eq!(verdict()["reason"], "resizing");
    let mut failed = world.status_of("a");
    failed.instances[0].message = palisade_node_config::instance::RESIZE_FAILED_TEXT.to_owned();
    world.report_as("a", &failed);
    assert_eq!((world.phase("web"), world.ready()), ("degraded".into(), 1));
    assert_eq!(verdict()["reason"], "resizeFailed");
    world.settle(&["a"]);
    assert_eq!(world.phase("web"), "running");
}
