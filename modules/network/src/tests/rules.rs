//! Who reaches whom, under which names, and through which peers.

use palisade_contract::node::NodePhase;
use serde_json::{Value, json};

use super::{World, has, key};

#[test]
fn only_those_that_require_a_workload_or_share_a_network_reach_it() {
    let world = World::new(4);
    world.apply("db", 0, &json!({"networks": {"back": {"aliases": ["My_DB"], "internal": true}}}));
    world.apply("web", 1, &json!({"requires": ["db"]}));
    world.apply("cron", 2, &json!({"networks": {"back": {}}}));
    world.apply("stranger", 3, &json!({"networks": {"front": {}}}));
    let reach = |to| ["db-1", "web-1", "cron-1", "stranger-1"].map(|from| world.reaches(from, to));
    assert_eq!(reach("db-1"), [true, true, true, false]);
    assert_eq!(reach("web-1"), [false, true, false, false]);
    assert_eq!(reach("cron-1"), [true, false, true, false]);
    assert_eq!([0, 1, 2, 3].map(|node| world.peers(node)), ["n1 n2", "n0", "n0", ""]);
    let virtual_address = world.resolve("db-1", "db");
    assert!(world.plan(0).virtual_range.unwrap().contains(virtual_address.as_ref().unwrap()[0]));
    for (from, name) in [("web-1", "db"), ("web-1", "db.cluster.palisade"), ("cron-1", "my_db")] {
        assert_eq!(world.resolve(from, name), virtual_address, "{from} {name}");
    }
    for (from, name) in [("web-1", "my_db"), ("db-1", "web"), ("stranger-1", "db")] {
        assert_eq!(world.resolve(from, name), None, "{from} {name}");
    }
    let is_internal = |node| world.plan(node).profiles.values().any(|profile| profile.internal);
    assert_eq!([0, 2].map(is_internal), [true, false]);

    // A change of networks applies to the instances that run.
    let address = world.address("cron-1");
    world.apply("cron", 2, &json!({"networks": {"front": {}}}));
    assert_eq!(world.address("cron-1"), address);
    assert!(!world.reaches("cron-1", "db-1") && world.reaches("cron-1", "stranger-1"));
    assert_eq!([0, 2].map(|node| world.peers(node)), ["n1", "n3"]);
}

#[test]
fn on_a_shared_network_own_names_come_first_and_newcomers_take_none() {
    let world = World::new(1);
    let join = |workload: &str, key: &str, aliases: &[&str], is_unlisted: bool| {
        let entry = json!({"name": "shared", "aliases": aliases, "unlisted": is_unlisted});
        world.apply(workload, 0, &json!({"networks": {key: entry}}));
    };
    join("copy", "staging", &["db"], true);
    join("old", "shop", &["db"], false);
    join("new", "blog", &["db"], false);
    join("web", "blog", &[], false);
    join("guest", "wiki", &[], false);

    let address = |name: &str| world.resolve(&format!("{name}-1"), name).unwrap();
    assert_eq!(world.resolve("web-1", "db"), Some(address("new")));
    assert_eq!(world.resolve("guest-1", "db"), Some(address("old")), "APP-13");
    assert_eq!(world.resolve("copy-1", "db"), Some(address("copy")));
    assert!(world.reaches("guest-1", "old-1") && world.reaches("copy-1", "old-1"));
}

#[test]
fn tenants_with_the_same_names_do_not_meet() {
    let world = World::new(2);
    for (node, tenant) in ["north", "south"].into_iter().enumerate() {
        world.apply("db", node, &json!({"tenant": tenant, "networks": {"back": {}}}));
        world.apply("web", node, &json!({"tenant": tenant, "requires": ["db"]}));
    }
    for (node, other) in [(0, "south"), (1, "north")] {
        let plan = world.plan(node);
        assert_eq!((plan.instances.len(), plan.peers.len()), (2, 0), "MESH-4");
        assert!(!json!(plan).to_string().contains(other), "MESH-4");
    }
}

#[test]
fn peers_find_each_other_before_they_are_healthy() {
    let world = World::new(3);
    world.starting.borrow_mut().extend(["etcd-1", "etcd-2", "etcd-3"].map(str::to_owned));
    world.apply("client", 0, &json!({"requires": ["etcd"]}));
    world.apply("etcd", 0, &json!({"count": 0}));
    let virtual_address = world.resolve("client-1", "etcd").unwrap();
    world.apply("etcd", 0, &json!({"count": 3, "placement": {"limit": 1}}));
    assert_eq!(world.resolve("etcd-1", "tasks.etcd").unwrap().len(), 3);
    assert_eq!(world.resolve("etcd-1", "etcd-3").unwrap(), [world.address("etcd-3")]);
    let ready = || world.plan(0).services["/etcd"].members.iter().filter(|one| one.ready).count();
    assert_eq!(ready(), 0);
    world.starting.borrow_mut().remove("etcd-2");
    world.settle();
    assert_eq!(ready(), 1);
    world.starting.borrow_mut().clear();
    world.apply("etcd", 0, &json!({"count": 3, "task": {"image": "app:2"}}));
    assert_eq!((ready(), world.resolve("client-1", "etcd").unwrap()), (3, virtual_address));
}

#[test]
fn an_only_instance_can_serve_before_it_is_healthy() {
    let world = World::new(1);
    world.starting.borrow_mut().insert("db-1".to_owned());
    world.apply("db", 0, &json!({}));
    assert!(!world.plan(0).services["/db"].members[0].ready);
    world.apply("db", 0, &json!({"discovery": {"includeUnhealthy": true}}));
    assert!(world.plan(0).services["/db"].members[0].ready);
}

#[test]
fn a_requirement_leads_to_the_workload_that_provides_it() {
    let world = World::new(2);
    world.apply("web", 1, &json!({"requires": ["sql"]}));
    assert_eq!(world.resolve("web-1", "sql"), None);
    world.apply("postgres", 0, &json!({"provides": ["sql"]}));
    assert_eq!(
        world.resolve("web-1", "sql").unwrap(),
        world.resolve("postgres-1", "postgres").unwrap()
    );
    assert!(world.reaches("web-1", "postgres-1"));
}

/// The plan of service discovery.
fn discovery(world: &World, node: usize) -> Value {
    world.spec(node).spec.host_config[palisade_node_config::KEY].clone()
}

#[test]
fn a_process_reaches_a_container_through_its_node() {
    let world = World::new(2);
    let process = json!({"network": "node", "task": {"command": ["report"]}, "requires": ["db"]});
    world.apply("report", 1, &process);
    assert_eq!(world.plan(1), Default::default(), "nothing changes by itself");
    world.apply("db", 0, &json!({"ports": [{"name": "sql", "containerPort": 5432}]}));
    assert!(world.spec(0).spec.instances.values().all(|instance| instance.ports.is_empty()));
    let (plan, address, profile) = world.instance("db-1");
    assert_eq!(plan.profiles[&profile].accepts_nodes, [world.plan(1).address.unwrap()].into());
    assert_eq!(plan.profiles[&profile].node_ports, [5432].into());
    assert_eq!([0, 1].map(|node| world.peers(node)), ["n1", "n0"]);
    let record = world.bench.call("instances.get", json!({"instance": "db-1"})).unwrap();
    assert_eq!((&record["address"], &record["ports"]), (&json!(address), &json!({"sql": 5432})));
    let found = discovery(&world, 1);
    let endpoint = &found["services"]["db."]["endpoints"][0];
    assert_eq!(
        (&endpoint["address"], &endpoint["ports"]),
        (&json!(address), &json!({"sql": 5432}))
    );
    has(&found["instances"], r#""db":{"local":true"#);
}

#[test]
fn an_internal_container_reaches_a_process_through_a_local_address() {
    let world = World::new(2);
    world.apply(
        "db",
        0,
        &json!({"network": "node", "task": {"command": ["db"]}, "ports": [{"name": "sql"}]}),
    );
    world.apply("web", 1, &json!({"requires": ["db"], "networks": {"back": {"internal": true}}}));
    assert_eq!((world.resolve("web-1", "db"), world.peers(1)), (None, String::new()));
    has(&discovery(&world, 1)["instances"], r#""db":{"local":true"#);
}

#[test]
fn the_ingress_reaches_only_routed_ports() {
    let world = World::new(3);
    world.call("ingress.enable", json!({"nodeNames": ["n1"]})).unwrap();
    assert_eq!(world.plan(1), Default::default());
    let ports =
        json!([{"name": "http", "containerPort": 80}, {"name": "admin", "containerPort": 81}]);
    let routes = json!([{"host": "shop.test", "port": "http", "tls": false}]);
    world.apply("web", 0, &json!({"ports": ports, "routes": routes}));
    let (plan, address, profile) = world.instance("web-1");
    assert_eq!(plan.profiles[&profile].accepts_nodes, [world.plan(1).address.unwrap()].into());
    assert_eq!(plan.profiles[&profile].node_ports, [80].into());
    let view = world.bench.view();
    let backend = String::from_utf8_lossy(view.row("ingress_backends", b"/web").unwrap().value());
    has(backend, &format!(r#""address":"{address}","ports":{{"http":80}}"#));
    world.call("ingress.enable", json!({"nodeNames": ["n2"]})).unwrap();
    assert_eq!([0, 1, 2].map(|node| world.peers(node)), ["n2", "", "n0"]);
    world.apply("web", 0, &json!({"ports": ports}));
    assert_eq!([0, 2].map(|node| world.peers(node)), ["", ""]);
    assert!(world.plan(0).profiles.values().all(|profile| profile.node_ports.is_empty()));
}

#[test]
fn peers_follow_a_node_that_moves_and_forget_one_that_is_removed() {
    let world = World::new(2);
    world.apply("db", 0, &json!({}));
    world.apply("web", 1, &json!({"requires": ["db"]}));
    world.change(1, |node| node.facts.address = "2001:db8::1".to_owned());
    world.settle();
    assert_eq!(world.plan(0).peers["n1"].endpoints, ["[2001:db8::1]:51820"]);
    world.silent.borrow_mut().insert(1);
    world.change(1, |node| node.phase = NodePhase::Retired);
    world.settle();
    assert_eq!(world.peers(0), "", "MESH-3");
    world.advance(60_000);
    assert_eq!(world.bench.view().count(crate::records::NODES.name()), 1);
}

#[test]
fn a_node_cannot_take_the_key_of_another() {
    let world = World::new(3);
    world.apply("db", 0, &json!({}));
    world.apply("web", 2, &json!({"requires": ["db"]}));
    world.report(2, &json!({"publicKey": key(1)})).unwrap();
    world.settle();
    assert_eq!(world.peers(0), "");
    has(world.problems(), "n2: its WireGuard key is another node's");
    has(world.report(2, &json!({"publicKey": "x"})).unwrap_err(), "32 bytes in base64");
}

#[test]
fn a_private_port_is_open_to_the_current_nodes_even_without_a_network() {
    let mut world = World::without_network(2);
    let ports = json!([{"name": "sql", "port": 5432, "private": true}]);
    world.apply("db", 0, &json!({"network": "node", "task": {"command": ["db"]}, "ports": ports}));
    let nodes = |world: &World| Vec::from_iter(world.plan(0).nodes).join(" ");
    assert_eq!((nodes(&world), world.plan(0).range), ("192.0.2.1 192.0.2.2".to_owned(), None));
    world.join();
    world.change(1, |node| node.phase = NodePhase::Retired);
    world.settle();
    assert_eq!(nodes(&world), "192.0.2.1 192.0.2.3");
    assert_eq!(world.plan(2), Default::default());
}

#[test]
fn an_isolated_tenant_may_connect_where_the_ingress_listens() {
    use palisade_tenancy::TenantUsers;
    struct Isolated;
    impl TenantUsers for Isolated {
        fn user(&self, _: &palisade_state::View, _: &str) -> super::Result<Option<String>> {
            Ok(Some("70000".to_owned()))
        }
    }
    let world = World::new(2);
    world.apply("web", 0, &json!({"tenant": "acme"}));
    world.bench.context.provide::<dyn TenantUsers>(std::sync::Arc::new(Isolated)).unwrap();
    for (method, input, expected) in [
        ("enable", json!({"nodeNames": ["n1"]}), json!([["192.0.2.2"], [80, 443]])),
        ("enable", json!({"nodeNames": ["n0"]}), json!([["0.0.0.0", "192.0.2.1"], [80, 443]])),
        (
            "enable",
            json!({"listen": "192.0.2.9", "httpPort": 81}),
            json!([["192.0.2.9"], [81, 443]]),
        ),
        ("enable", json!({"trustedProxies": ["10.0.0.0/8"]}), json!([[], []])),
        ("enable", json!({"trustedProxies": ["127.0.0.1", "192.0.2.0/24"]}), json!([[], []])),
        (
            "enable",
            json!({"trustedProxies": ["127.0.0.1", "::1"]}),
            json!([["192.0.2.9"], [81, 443]]),
        ),
        ("disable", json!({}), json!([[], []])),
    ] {
        world.call(&format!("ingress.{method}"), input).unwrap();
        let plan = world.plan(0);
        assert_eq!(json!([plan.ingress_hosts, plan.ingress_ports]), expected);
    }
}
