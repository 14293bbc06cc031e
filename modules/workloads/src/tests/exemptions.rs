//! `EXEMPT-1`: the user of a process, and what a workload keeps from 0.7.0.

use palisade_node_config::Capability;

use super::*;

fn running(program: &str, user: &str) -> Value {
    with(web(1), &json!({"task": {"command": [program], "user": user}}))
}

/// The users of the instances in the spec of the node.
fn users(world: &World) -> Vec<String> {
    world.settle(&["a"]);
    world.told("a").spec.instances.into_values().map(|instance| instance.user).collect()
}

fn upgraded() -> World {
    let world = World::new(&["a"]);
    world.apply(running("one", ""));
    world.remove_from_specs("exemptions");
    assert_eq!(users(&world), [""]);
    world
}

#[test]
fn a_new_process_is_unprivileged_whatever_its_spec_claims() {
    for claim in [json!({}), json!({"exemptions": null}), json!({"exemptions": ["root"]})] {
        let world = World::new(&["a"]);
        world.apply(with(running("one", ""), &claim));
        assert_eq!(users(&world), ["65530"], "{claim}");
    }
}

#[test]
fn root_waits_for_a_node_that_allows_it() {
    let world = World::new(&["a"]);
    world.apply(running("one", "root"));
    assert!(users(&world).is_empty());
    assert!(json!(world.instances()).to_string().contains("process.allowRoot"));

    let world = World::new(&["a"]);
    world.change_node("a", |node| node.facts.drivers.push(Capability::RootProcesses.name().into()));
    world.apply(running("one", "root"));
    assert_eq!(users(&world), ["checked:root"]);
}

#[test]
fn an_earlier_workload_is_root_until_its_user_changes_and_after_a_rollback() {
    let world = upgraded();
    assert_eq!(world.apply(running("one", ""))["change"], "unchanged");
    assert_eq!(world.apply(world.workload("web")["spec"].clone())["change"], "unchanged");
    world.apply(running("two", ""));
    assert_eq!(users(&world), [""]);

    world.apply(running("two", "web"));
    assert_eq!(users(&world), ["checked:web"]);
    assert_eq!(world.apply(world.workload("web")["spec"].clone())["change"], "unchanged");
    world.apply(running("two", ""));
    assert_eq!(users(&world), ["65530"]);

    world.call("workloads.rollback", json!({"workload": "web", "to": 1})).unwrap();
    assert_eq!(users(&world), [""]);
}

#[test]
fn each_exemption_ends_with_its_own_setting() {
    let sidecar = json!([{"name": "helper", "command": ["helper"], "user": "root"}]);
    for (change, kept) in [
        (json!({"sidecars": sidecar}), ["noLimits", "nodePorts"]),
        (json!({"task": {"image": "web"}}), ["noLimits", "nodePorts"]),
        (json!({"resources": {"cpumem": {"memory-limit": "1GiB"}}}), ["root", "nodePorts"]),
        (json!({"ports": [{"name": "http"}, {"name": "admin"}]}), ["root", "noLimits"]),
    ] {
        let applied = upgraded().apply(with(running("one", ""), &change));
        assert_eq!(applied["spec"]["exemptions"], json!(kept), "{change}");
    }
}

#[test]
fn doctor_lists_a_workload_while_it_keeps_root() {
    let world = upgraded();
    let finding = || crate::exemptions::finding(&world.bench.context, &world.bench.view(), vec![]);
    assert!(finding().unwrap().unwrap().message.ends_with("workload web (root)"));

    world.apply(running("one", "65530"));
    assert!(finding().unwrap().is_none());
}
