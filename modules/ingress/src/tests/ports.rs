//! Placement on ingress nodes.

use super::*;

impl World {
    /// Applies a workload with one port on `edge-1`, and returns the port that it got.
    fn on_edge(&self, tenant: &str, name: &str, mut port: Value) -> Option<u16> {
        port["name"] = json!("p");
        let spec =
            json!({"tenant": tenant, "ports": [port], "placement": {"includes": ["edge-1"]}});
        self.apply(name, &spec).unwrap();
        self.port_on_edge(name)
    }

    fn port_on_edge(&self, name: &str) -> Option<u16> {
        let instances = self.spec("edge-1").spec.instances;
        instances.values().find(|one| one.workload == name).map(|one| one.ports["p"])
    }
}

#[test]
fn an_instance_gets_no_port_of_the_ingress_until_that_is_released() {
    let world = World::with_ingress(json!({}));
    let driver = palisade_node_config::wire::Level::Settings.name("process");
    world.bench.nodes.change("edge-1", |node| node.facts.drivers.push(driver));
    assert_eq!(world.on_edge("", "https", json!({"port": 443})), None);
    assert_eq!(world.on_edge("", "udp", json!({"port": 80, "protocol": "udp"})), Some(80));

    let next = world.on_edge("", "first", json!({})).unwrap() + 1;
    world.apply("db", &json!({"routes": [{"tcp": next}]})).unwrap();
    assert_eq!(world.on_edge("", "second", json!({})), Some(next + 1));
    assert_eq!(world.on_edge("", "fixed", json!({"port": next})), None);
    world.call("workloads.remove", json!({"workload": "db"})).unwrap();
    assert_eq!(world.port_on_edge("fixed"), Some(next));

    world.call("domains.grant", json!({"domain": "tcp:5432", "to": "acme"})).unwrap();
    assert_eq!(world.on_edge("rival", "other", json!({"port": 5432})), None);
    assert_eq!(world.on_edge("acme", "own", json!({"port": 5432})), Some(5432));

    world.call("ingress.enable", json!({"nodeNames": ["edge-2"]})).unwrap();
    assert_eq!(world.port_on_edge("https"), Some(443));
}

#[test]
fn an_update_does_not_stop_an_instance_whose_port_it_cannot_get_again() {
    let world = World::new();
    let mut spec = json!({"ports": [{"name": "p", "port": 80}]});
    world.apply("old", &spec).unwrap();
    let before = world.running();
    world.call("ingress.enable", json!({})).unwrap();
    spec["ports"].as_array_mut().unwrap().push(json!({"name": "more"}));
    world.apply("old", &spec).unwrap();
    world.advance(10_000);
    assert_eq!((before.len(), world.running()), (1, before));
}

#[test]
fn a_workload_can_publish_the_port_of_its_former_route() {
    let world = World::with_ingress(json!({}));
    let mut spec = json!({
        "count": 2, "ports": [{"name": "p"}], "routes": [{"tcp": 8091}], "placement": {"includes": ["edge-1"]},
        "update": {"minHealthy": "0s", "maxSurge": 0, "maxUnavailable": 1},
    });
    world.apply("web", &spec).unwrap();
    (spec["count"], spec["routes"]) = (json!(1), json!([]));
    spec["ports"][0]["port"] = json!(8091);
    world.apply("web", &spec).unwrap();
    (0..3).for_each(|_| world.advance(3000));
    assert_eq!(world.port_on_edge("web"), Some(8091));
}

#[test]
fn a_rollout_that_starts_first_gets_the_port_of_its_former_route_if_it_then_fits() {
    let outcome = |(strategy, other): (Option<&str>, u16)| {
        let world = World::with_ingress(json!({}));
        let mut spec = json!({
            "count": 2, "ports": [{"name": "p"}], "placement": {"includes": ["edge-1"]},
            "update": {"minHealthy": "0s", "maxSurge": 1, "maxUnavailable": 0},
        });
        world.apply("web", &spec).unwrap();
        spec["routes"] = json!([{"tcp": 8091}]);
        world.apply("web", &spec).unwrap();
        (spec["count"], spec["routes"]) = (json!(1), json!([]));
        spec["ports"] = json!([{"name": "p", "port": 8091}, {"name": "q", "port": other}]);
        if let Some(strategy) = strategy {
            spec["update"]["strategy"] = json!(strategy);
        }
        world.apply("web", &spec).unwrap();
        (0..4).for_each(|_| world.advance(3000));
        world.port_on_edge("web").map(|port| port == 8091)
    };
    // Compose sets `inPlace`. Port 443 stays reserved, so the old instance must stay.
    let cases = [(Some("inPlace"), 8092), (None, 8092), (None, 443)];
    assert_eq!(cases.map(outcome), [Some(true), Some(true), Some(false)]);
}
