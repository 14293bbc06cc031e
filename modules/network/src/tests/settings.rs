//! `network enable` and `network check`, and specs that cannot join.

use palisade_contract::cli::Progress;
use serde_json::json;

use super::{World, has, key};
use crate::cli::checked;

#[test]
fn the_range_avoids_the_routes_of_nodes() {
    let world = World::without_network(2);
    has(world.try_apply("db", 0, &json!({})).unwrap_err(), "the cluster has no network");
    world.report(1, &json!({"routes": ["0.0.0.0/1", "10.210.3.0/24"]})).unwrap();
    let enable = |range: &str| world.call("network.enable", json!({"range": range}));
    has(enable("10.210.0.0/16").unwrap_err(), "overlaps 10.210.3.0/24 on node n1");
    for bad in ["10.1.0.0/24", "8.8.0.0/16", "10.1.0.1/16", "fd00::/48", ""] {
        has(format!("{:?}", enable(bad).unwrap_err()), "/range");
    }
    assert_eq!(world.call("network.enable", json!({})).unwrap()["range"], "10.80.0.0/12");
    world.apply("db", 0, &json!({}));
    world.call("workloads.remove", json!({"workload": "db"})).unwrap();
    world.advance(60_000);
    enable("172.20.0.0/16").unwrap();
    world.apply("db", 0, &json!({}));
    assert_eq!(world.address("db-1").octets()[..2], [172, 20]);
}

#[test]
fn a_spec_that_cannot_be_closed_is_refused_or_waits() {
    let world = World::new(1);
    for (more, field) in [
        (json!({"task": {"command": ["x"]}}), "/network"),
        (json!({"task": {"image": "x", "container": {"hostNetwork": true}}}), "/network"),
        (json!({"network": "node", "networks": {"a": {}}}), "/networks"),
        (json!({"networks": {"a/b": {}}}), "/networks/a~1b"),
        (json!({"networks": {"a": {"aliases": ["a b"]}}}), "/networks/a/aliases/0"),
        (json!({"ports": [{"name": "a"}]}), "/ports/0/containerPort"),
        (
            json!({"ports": [{"name": "a", "containerPort": 1, "private": true}]}),
            "/ports/0/private",
        ),
    ] {
        has(format!("{:?}", world.try_apply("bad", 0, &more).unwrap_err()), field);
    }
    world.change(0, |node| node.facts.drivers.retain(|name| name != super::CAPABILITY));
    world.report(0, &json!({"problems": ["nft is not installed"]})).unwrap();
    world.settle();
    world.apply("db", 0, &json!({}));
    assert!(world.spec(0).spec.instances.is_empty());
    let instance = world.bench.call("instances.get", json!({"instance": "db-1"})).unwrap();
    has(&instance["status"], "cannot use the cluster network");
    let network = world.call("network.check", json!({})).unwrap();
    has(format!("{:?}", checked(&network)), "n0: nft is not installed");
}

#[test]
fn a_check_waits_for_the_probes_and_names_the_pair_that_fails() {
    let world = World::new(3);
    world.apply("db", 0, &json!({}));
    world.apply("web", 1, &json!({"requires": ["db"]}));
    let progress = || checked(&world.bench.call("network.get", json!({})).unwrap());
    let answer = |node: usize, probe| {
        let peers = json!({ format!("n{}", 1 - node): probe });
        let report =
            json!({"publicKey": key(node), "checked": world.plan(node).check, "peers": peers});
        world.report(node, &report).unwrap();
    };
    world.call("network.check", json!({})).unwrap();
    answer(0, json!({"state": "smallMtu", "message": "only 1200 bytes pass"}));
    assert!(matches!(progress(), Progress::Waiting(_)));
    answer(1, json!({"state": "noHandshake", "message": "open UDP port 51820"}));
    has(format!("{:?}", progress()), "n1 to n0: open UDP port 51820");
    answer(1, json!({"state": "ok"}));
    assert_eq!(progress(), Progress::Done);
}

#[test]
fn the_range_avoids_the_caller() {
    let mut world = World::without_network(1);
    world.bench.context = world.bench.context.clone().called_from(Some([10, 210, 0, 5].into()));
    let refusal = world.call("network.enable", json!({"range": "10.210.0.0/16"})).unwrap_err();
    has(refusal, "overlaps your own address 10.210.0.5");
    assert_eq!(world.call("network.enable", json!({})).unwrap()["range"], "10.80.0.0/12");
}

#[test]
fn a_range_that_a_node_declines_can_be_taken_back() {
    let world = World::new(1);
    let enable = |range: &str| world.call("network.enable", json!({"range": range}));
    world.apply("db", 0, &json!({}));
    let before = world.plan(0);
    enable("10.192.0.0/11").unwrap();
    world
        .report(0, &json!({"publicKey": key(0), "problems": ["undone"], "declined": true}))
        .unwrap();
    has(enable("10.208.0.0/13").unwrap_err(), "is in use");
    enable("10.208.0.0/12").unwrap();
    assert_eq!(world.plan(0), before);
    world.call("workloads.remove", json!({"workload": "db"})).unwrap();
    world.advance(60_000);
    enable("172.20.0.0/16").unwrap();
}

#[test]
fn the_network_is_turned_off_only_when_nothing_is_on_it() {
    let mut world = World::new(1);
    world.apply("db", 0, &json!({}));
    // Only a context with the registry finds dependents, and the bench's reconcilers cannot use one.
    let plain = world.bench.context.clone();
    world.bench.context = plain.clone().with_registry(&world.registry);
    has(world.bench.call("network.disable", json!({})).unwrap_err(), "is needed by workload/db");
    world.bench.context = plain;
    let disable = || world.call("network.disable", json!({}));
    let enable = || world.call("network.enable", json!({"range": "172.20.0.0/16"}));
    world.silent.borrow_mut().insert(0);
    world.call("workloads.remove", json!({"workload": "db"})).unwrap();
    has(disable().unwrap_err(), "on node n0 is still on the cluster network");
    world.silent.borrow_mut().clear();
    world.settle();
    for _ in 0..2 {
        assert_eq!(disable().unwrap()["enabled"], false);
    }
    assert_eq!(world.plan(0), Default::default());
    has(world.try_apply("db", 0, &json!({})).unwrap_err(), "the cluster has no network");
    has(enable().unwrap_err(), "may still have rules");
    world.advance(60_000);
    enable().unwrap();
    world.apply("db", 0, &json!({}));
    assert_eq!(world.address("db-1").octets()[..2], [172, 20]);
    assert_eq!(world.resolve("db-1", "db").unwrap()[0].octets()[..2], [172, 20]);
}

#[test]
fn a_new_port_is_undone_if_it_cuts_nodes_off() {
    for (before, after, port) in
        [("ok", "noHandshake", 51820), ("ok", "ok", 7), ("noHandshake", "noHandshake", 7)]
    {
        let world = World::new(2);
        world.apply("db", 0, &json!({}));
        world.apply("web", 1, &json!({"requires": ["db"]}));
        let probe = |state: &str| {
            for node in 0..2 {
                let peers = json!({ format!("n{}", 1 - node): {"state": state} });
                let report = json!({"publicKey": key(node), "checked": world.plan(node).check, "peers": peers});
                world.report(node, &report).unwrap();
            }
        };
        probe(before);
        for port in [6, 7] {
            world.call("network.enable", json!({"port": port})).unwrap();
            world.advance(2000);
            probe(after);
        }
        world.advance(60_000);
        assert_eq!(world.plan(0).port, port);
        let network = world.call("network.get", json!({})).unwrap();
        assert_eq!(network["portFailure"].is_string(), port != 7);
        assert!(network["previousPort"].is_null());
        assert!(world.call("network.enable", json!({})).unwrap()["portFailure"].is_null());
    }
}

#[test]
fn the_range_of_a_new_cluster_gives_way_to_its_nodes_until_it_is_used() {
    let mut world = World::without_network(0);
    world.bench.commit(crate::range::start_provisional);
    let mut join_with_route = |route: &str| {
        world.join();
        let node = world.nodes.len() - 1;
        world.report(node, &json!({"publicKey": key(node), "routes": [route]})).unwrap();
        world.settle();
        world.call("network.get", json!({})).unwrap()["range"].take()
    };
    assert_eq!(join_with_route("192.168.0.0/24"), "10.208.0.0/12");
    assert_eq!(join_with_route("10.210.3.0/24"), "10.80.0.0/12");

    world.apply("db", 0, &json!({}));
    let address = world.address("db-1");
    world.join();
    world.report(2, &json!({"publicKey": key(2), "routes": ["10.80.0.0/24"]})).unwrap();
    world.settle();
    assert_eq!(world.call("network.get", json!({})).unwrap()["range"], "10.80.0.0/12");
    assert_eq!(world.address("db-1"), address);
}

#[test]
fn only_a_cluster_that_was_created_with_its_network_turns_it_on() {
    use palisade_contract::Module;
    assert!(crate::NetworkModule::default().migrations().is_empty());
    assert_eq!(crate::NetworkModule { starts_enabled: true }.migrations().len(), 1);
}
