use palisade_contract::node::NodePhase;

use super::*;

pub(super) fn version(number: u32, more: &Value) -> Value {
    let mut spec = json!({"task": {"command": ["server", number.to_string()]}, "routes": [{"host": "a.test"}]});
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    spec
}

/// Starts an update while one ingress node has requests to the old instance, whose id it returns.
fn updating(more: &Value) -> (World, String) {
    let world = World::with_ingress(json!({"localCa": true}));
    world.apply("web", &version(1, more)).unwrap();
    let old = world.running().pop_first().unwrap();
    world.busy.borrow_mut().insert("edge-2");
    world.apply("web", &version(2, more)).unwrap();
    world.advance(1000);
    let backend = &world.table().backends["/web"];
    assert!(backend.draining.contains(&old) && backend.targets[0].instance != old);
    assert!(world.running().contains(&old), "ING-1");
    (world, old)
}

#[test]
fn an_instance_stops_as_soon_as_every_ingress_node_has_drained_it() {
    let (world, old) = updating(&json!({}));
    world.busy.borrow_mut().clear();
    world.settle();
    assert!(!world.running().contains(&old));
}

#[test]
fn a_drain_ends_at_its_deadline() {
    let (world, old) = updating(&json!({"drainTimeout": "20s"}));
    world.advance(15_000);
    assert!(world.running().contains(&old), "ING-1");
    world.advance(6000);
    assert!(!world.running().contains(&old));
}

#[test]
fn a_lost_ingress_node_is_not_waited_for() {
    let (world, old) = updating(&json!({}));
    world.bench.nodes.change("edge-2", |node| node.phase = NodePhase::Lost);
    world.advance(3000);
    assert!(!world.running().contains(&old));
}

#[test]
fn a_shutdown_delay_is_kept_although_the_requests_have_ended() {
    let (world, old) = updating(&json!({"shutdownDelay": "10s"}));
    world.busy.borrow_mut().clear();
    world.advance(5000);
    assert!(world.running().contains(&old));
    world.advance(6000);
    assert!(!world.running().contains(&old));
}

#[test]
fn canaries_get_their_share_until_they_are_promoted_also_if_the_port_is_renamed() {
    let world = World::with_ingress(json!({"localCa": true}));
    let mut more =
        json!({"count": 3, "update": {"minHealthy": "0s", "canary": 1, "canaryTraffic": 10}});
    world.apply("web", &version(1, &more)).unwrap();
    more["ports"] = json!([{"name": "web"}]);
    world.apply("web", &version(2, &more)).unwrap();
    world.advance(1000);
    let weights = || {
        let backend = world.table().backends.remove("/web").unwrap();
        let (targets, port) = (backend.targets, &backend.routes[0].port);
        assert!(targets.iter().all(|target| target.ports.contains_key(port)));
        targets.iter().map(|target| target.weight).collect::<Vec<_>>()
    };
    assert_eq!(weights(), [1, 3, 3, 3]);
    world.call("workloads.promote", json!({"workload": "web"})).unwrap();
    world.advance(1000);
    assert_eq!(weights(), [1, 1, 1]);
}

#[test]
fn an_instance_is_drained_although_the_next_version_has_no_routes() {
    let world = World::with_ingress(json!({"localCa": true}));
    world.apply("web", &version(1, &json!({}))).unwrap();
    let old = world.running().pop_first().unwrap();
    world.busy.borrow_mut().insert("edge-2");
    world.apply("web", &version(2, &json!({"routes": []}))).unwrap();
    world.advance(5000);
    assert!(world.running().contains(&old), "ING-1");
    world.busy.borrow_mut().clear();
    world.settle();
    assert!(!world.running().contains(&old));
}
