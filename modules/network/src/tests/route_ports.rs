//! Node ports that only routes need.

use serde_json::{Value, json};

use super::{PRIVATE_PORTS_CAPABILITY, World};

/// Applies a workload on node 0, outside the cluster network.
fn apply(world: &World, task: &Value, ports: &Value, routes: &Value) {
    world.apply(
        "web",
        0,
        &json!({"network": "node", "task": task, "ports": ports, "routes": routes}),
    );
}

fn process() -> Value {
    json!({"command": ["web"]})
}

/// The names of the private ports in the spec of node 0.
fn closed(world: &World) -> String {
    let tasks = world.spec(0).spec.instance_options.into_values();
    Vec::from_iter(tasks.flat_map(|task| task.settings.private_ports)).join(" ")
}

#[test]
fn a_port_that_only_a_route_needs_is_open_to_the_nodes_alone() {
    for world in [World::new, World::without_network] {
        for task in [process(), json!({"image": "web"})] {
            let world = world(2);
            let ports = json!([
                {"name": "routed"}, {"name": "fixed", "port": 8080}, {"name": "published", "publish": true},
                {"name": "plain"},
            ]);
            let route =
                |port: &str| json!({"host": format!("{port}.test"), "port": port, "tls": false});
            apply(&world, &task, &ports, &json!(["routed", "fixed", "published"].map(route)));

            assert_eq!(closed(&world), "routed");
            assert_eq!(Vec::from_iter(world.plan(0).nodes), ["192.0.2.1", "192.0.2.2"]);
            assert_eq!(world.problems(), "[]");
        }
    }
}

#[test]
fn a_new_route_closes_the_port_of_a_running_instance() {
    let world = World::without_network(2);
    let ports = json!([{"name": "http"}]);
    let runs = || {
        let instances = world.spec(0).spec.instances.into_iter();
        Vec::from_iter(instances.map(|(id, instance)| (id, instance.spec_version)))
    };
    apply(&world, &process(), &ports, &json!([]));
    let before = runs();
    assert_eq!(closed(&world), "");

    apply(&world, &process(), &ports, &json!([{"host": "a.test", "tls": false}]));
    assert_eq!(closed(&world), "http");
    assert_eq!(world.plan(0).nodes.len(), 2);
    assert_eq!(runs(), before);
    let instances = world.spec(0).spec.instances;
    assert!(instances.values().all(|instance| instance.driver == "process.v4"));
}

#[test]
fn a_node_without_a_firewall_may_leave_open_only_the_port_of_an_unprotected_route() {
    let world = World::without_network(1);
    world.change(0, |node| node.facts.drivers.retain(|name| name != PRIVATE_PORTS_CAPABILITY));
    let routes = json!([
        {"host": "a.test", "port": "open", "tls": false},
        {"host": "b.test", "port": "staff", "tls": false, "allow": ["203.0.113.0/24"]},
    ]);
    apply(&world, &process(), &json!([{"name": "open"}, {"name": "staff"}]), &routes);
    assert_eq!(closed(&world), "staff");
}

#[test]
fn a_node_on_loopback_gets_no_rules() {
    let world = World::without_network(1);
    world.change(0, |node| "127.0.0.1".clone_into(&mut node.facts.address));
    let routes = json!([{"host": "a.test", "tls": false, "allow": ["::1"]}]);
    apply(&world, &process(), &json!([{"name": "http"}]), &routes);
    assert_eq!(world.spec(0).spec.instances.len(), 1);
    assert_eq!(closed(&world), "");
}

#[test]
fn a_spec_of_the_previous_release_keeps_its_port_open() {
    let world = World::without_network(1);
    let nodes = world.bench.context.ports.nodes.get().unwrap();
    let node = nodes.find(&world.bench.view(), world.nodes[0].as_str()).unwrap().unwrap();
    let closed_ports = |spec: &Value| {
        let spec: palisade_workloads::spec::WorkloadSpec =
            serde_json::from_value(spec.clone()).unwrap();
        spec.ports_closed_on(&node).len()
    };
    let mut spec = json!({"name": "web", "task": process(), "ports": [{"name": "http"}], "routes": [{"host": "a.test"}]});
    assert_eq!(closed_ports(&spec), 0);

    spec["exemptions"] = json!([]);
    assert_eq!(closed_ports(&spec), 1);
}
