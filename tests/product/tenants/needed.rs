//! What a workload relies on in other modules: its host's configuration, and the protections of its routes.

use std::time::Duration;

use palisade_contract::{NodeId, node::NodeStatus, node_spec};
use palisade_node_config::{
    host::{Assigned, TRIED},
    section::{Host, Section},
};
use serde_json::{Value, json};

use crate::world::{Lab, World, admin};

fn call(world: &World, method: &str, input: &Value) -> Value {
    let response = world.done(&admin(), method, input);
    world.settle();
    response
}

/// A deploy acts as its creator, who therefore needs a token.
fn with_app(document: &Value) -> World {
    let mut world = Lab::new().0;
    call(&world, "principals.create", &json!({"name": "ada"}));
    call(&world, "roleBindings.create", &json!({"principal": "ada", "role": "operator"}));
    let (ada, _) = world.principals_token("ada");
    let job = world.done(&ada, "apps.up", document)["job"].take();
    for _ in 0..3 {
        world.pass(Duration::from_secs(3));
        world.settle();
    }
    let job = call(&world, "jobs.get", &json!({"job": job}));
    assert_eq!(job["state"], "done", "{job}");
    world
}

fn routed(name: &str, route: &Value) -> Value {
    json!({"name": name, "count": 0, "task": {"command": ["x"]}, "ports": [{"name": "http"}], "routes": [route]})
}

/// The agent reports that it has applied its host configuration, and the rollout sees that.
fn report_host_config(world: &World, node: &NodeId) {
    let stored = node_spec::read(&world.view(), node.as_str()).unwrap().unwrap();
    let assigned: Assigned = Host::read(&stored.spec.host_config).unwrap().unwrap();
    let tried = json!({"code": TRIED, "message": assigned.revision.to_string()});
    let conditions = vec![serde_json::from_value(tried).unwrap()];
    let generation = stored.generation;
    world.report(node, &NodeStatus { generation, conditions, ..NodeStatus::default() });
    world.pass(Duration::from_secs(63));
    world.settle();
}

/// `HOST-6`
#[test]
fn a_node_that_refuses_its_pools_configuration_gets_no_instance() {
    let mut world = World::new();
    let config = json!({"pool": "default", "sysctls": {"a.b": "1"}, "pauseSeconds": 0});
    call(&world, "hostConfigs.apply", &config);
    world.node("n1", "");
    let place = |name: &str| {
        call(&world, "workloads.apply", &json!({"name": name, "task": {"command": ["x"]}}));
        call(&world, "workloads.get", &json!({"workload": name}))["status"]["misfits"].to_string()
    };
    assert!(place("a").contains("--allow-host-config sysctls"));
    let node = world.cx.ports.nodes.get().unwrap().find(&world.view(), "n1").unwrap().unwrap();
    let mut facts = node.facts.clone();
    facts.drivers.push("host.sysctls".to_owned());
    world.open(&node.id, &facts);
    assert_eq!(place("a"), "[]");
    world.open(&node.id, &node.facts);
    assert_ne!(place("b"), "[]");
    call(&world, "hostConfigs.remove", &json!({"pool": "default"}));
    report_host_config(&world, &node.id);
    assert_eq!(place("b"), "[]");
}

#[test]
fn the_route_of_a_forward_auth_stays_while_another_needs_it() {
    let auth = |name| routed(name, &json!({"host": "auth.test"}));
    let web = routed(
        "web",
        &json!({"host": "a.test", "forwardAuth": {"route": "auth.test", "path": "/"}}),
    );
    let app = |workloads: Value| json!({"app": "sso", "workloads": workloads});
    let refuses = |world: &World, method: &str, input: Value| {
        let error = world.call(&admin(), method, &input, true).err();
        error
            .inspect(|one| assert!(one.detail.contains("forward auth of a.test/"), "{one:?}"))
            .is_some()
    };
    let (world, other) = (Lab::new().0, routed("auth", &json!({"host": "b.test"})));
    call(&world, "workloads.apply", &auth("auth"));
    call(&world, "workloads.apply", &web);
    assert!(refuses(&world, "workloads.remove", json!({"workload": "auth"})));
    assert!(refuses(&world, "workloads.apply", other.clone()));
    world.done(&admin(), "workloads.remove", &json!({"workload": "web"}));
    assert!(!refuses(&world, "workloads.remove", json!({"workload": "auth"})));

    let world = with_app(&app(json!([auth("auth")])));
    call(&world, "workloads.apply", &web);
    assert!(refuses(&world, "apps.down", json!({"app": "sso"})));
    assert!(refuses(&world, "apps.up", app(json!([other]))));
    assert!(!refuses(&world, "apps.up", app(json!([auth("renamed")]))));

    let world = with_app(&app(json!([auth("auth"), web])));
    assert!(refuses(&world, "apps.up", app(json!([web]))));
    assert!(!refuses(&world, "apps.down", json!({"app": "sso"})));
}

#[test]
fn a_new_password_wakes_its_routes() {
    let world = Lab::new().0;
    let secret = json!({"secret": "users", "value": "ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g="});
    call(&world, "secrets.set", &secret);
    call(
        &world,
        "workloads.apply",
        &routed("web", &json!({"host": "a.test", "basicAuth": {"secret": "users"}})),
    );
    call(&world, "secrets.set", &secret);
    assert!(world.rows().iter().any(|row| row.contains("users@2")));
}
