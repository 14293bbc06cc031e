//! `disconnect`, and the pause on a mass loss.

use palisade_contract::{Module, node::NodePhase};
use serde_json::{Value, json};

use super::{World, web, with};

fn running(nodes: &[&str], count: u32, disconnect: &Value) -> World {
    let world = World::new(nodes);
    for node in nodes {
        world.change_node(node, |node| node.facts.drivers.push("process.v3".to_owned()));
    }
    world.apply(with(web(count), &json!({"disconnect": disconnect})));
    world.settle(nodes);
    world
}

fn set_phase(world: &World, node: &str, phase: NodePhase) {
    let now_ms = world.bench.view().clock().now_ms;
    world.change_node(node, |node| {
        (node.phase, node.disconnected_at_ms) =
            (phase, (phase == NodePhase::Lost).then_some(now_ms));
    });
}

fn after(world: &World, seconds: u64, nodes: &[&str]) -> Vec<String> {
    world.settle(nodes);
    world.bench.advance(seconds * 1000);
    world.settle(nodes);
    world.lines()
}

#[test]
fn an_instance_is_replaced_only_when_its_time_has_passed() {
    // 30 s and 10 s of grace, a tenth more, and 10 s.
    for (disconnect, seconds) in
        [(json!({"replaceAfter": "2m"}), 120), (json!({"exclusive": true}), 54)]
    {
        let world = running(&["a", "b"], 1, &disconnect);
        set_phase(&world, "a", NodePhase::Lost);
        assert_eq!(after(&world, seconds - 1, &["b"]), ["web-1 a lost"]);
        assert_eq!(after(&world, 1, &["b"]), ["web-1 a lost", "web-2 b healthy"]);
        assert!(world.told("a").spec.instances.is_empty());
    }
}

#[test]
fn a_dead_machine_shortens_no_timer_of_disconnect() {
    for (disconnect, seconds) in [
        (Value::Null, 0),
        (json!({"stopAfter": "20s"}), 30),
        (json!({"replaceAfter": "2m"}), 120),
        (json!({"exclusive": true}), 54),
    ] {
        let world = running(&["a", "b"], 1, &disconnect);
        world.bench.nodes.set_grace_end(world.bench.view().clock().now_ms + 30_000);
        set_phase(&world, "a", NodePhase::Lost);
        if seconds > 0 {
            assert_eq!(after(&world, seconds - 1, &["b"]), ["web-1 a lost"]);
        }
        assert_eq!(after(&world, 1, &["b"]), ["web-1 a lost", "web-2 b healthy"]);
    }
}

#[test]
fn one_that_is_never_replaced_comes_back_with_its_node() {
    let world = running(&["a", "b"], 1, &json!({"replaceAfter": "never"}));
    set_phase(&world, "a", NodePhase::Lost);
    assert_eq!(after(&world, 3600, &["b"]), ["web-1 a lost"]);
    set_phase(&world, "a", NodePhase::Ready);
    assert_eq!(after(&world, 0, &["a", "b"]), ["web-1 a healthy"]);
}

#[test]
fn keep_decides_which_one_stays() {
    for (keep, stays) in [("original", "web-1 a healthy"), ("replacement", "web-2 b healthy")] {
        let world = running(&["a", "b"], 1, &json!({"keep": keep}));
        set_phase(&world, "a", NodePhase::Lost);
        assert_eq!(after(&world, 0, &["b"]), ["web-1 a lost", "web-2 b healthy"]);
        set_phase(&world, "a", NodePhase::Ready);
        assert_eq!(after(&world, 0, &["a", "b"]), [stays]);
        world.books_balance();
    }
}

#[test]
fn neither_an_update_nor_a_removal_shortens_the_wait_for_an_exclusive_instance() {
    let exclusive = json!({"exclusive": true});
    let world = running(&["a", "b"], 1, &exclusive);
    set_phase(&world, "a", NodePhase::Lost);
    world.apply(with(web(1), &json!({"disconnect": exclusive, "task": {"command": ["v2"]}})));
    assert_eq!(after(&world, 53, &["b"]), ["web-1 a lost", "web-2  pending"]);
    assert_eq!(after(&world, 1, &["b"]), ["web-1 a lost", "web-2 b healthy"]);

    let world = running(&["a", "b"], 1, &exclusive);
    set_phase(&world, "a", NodePhase::Retired);
    assert_eq!(after(&world, 53, &["b"]), ["web-1 a lost"]);
    assert_eq!(after(&world, 1, &["b"]), ["web-1 b healthy"]);

    let world = running(&["a", "b"], 1, &exclusive);
    set_phase(&world, "a", NodePhase::Lost);
    world.call("workloads.remove", json!({"workload": "web"})).unwrap();
    assert_eq!(after(&world, 53, &["b"]).len(), 1);
    assert_eq!((after(&world, 1, &["b"]).len(), world.count("workloads")), (0, 0));
}

#[test]
fn only_a_driver_that_can_stop_it_gets_it() {
    let world = World::new(&["a"]);
    world.apply(with(web(1), &json!({"disconnect": {"stopAfter": "20s"}})));
    assert_eq!(after(&world, 0, &["a"]), ["web-1  pending"]);
    assert!(
        world.workload("web")["status"]["misfits"]
            .to_string()
            .contains("does not support disconnect.stopAfter")
    );
    world.change_node("a", |node| node.facts.drivers.push("process.v3".to_owned()));
    assert_eq!(after(&world, 0, &["a"]), ["web-1 a healthy"]);
    let options = world.told("a").spec.instance_options.into_values().next().unwrap();
    assert_eq!(options.stop_after_ms, Some(20_000));
    let later = json!({"disconnect": {"stopAfter": "20000ms", "replaceAfter": "5m"}});
    assert_eq!(world.apply(with(web(1), &later))["plan"]["stay"], json!(["web-1"]));
}

#[test]
fn a_short_stop_after_gets_a_warning() {
    for (after, is_short) in [("15s", true), ("30s", false)] {
        let spec = with(web(1), &json!({"disconnect": {"stopAfter": after}}));
        let warnings = World::new(&[]).apply(spec)["plan"]["warnings"].to_string();
        assert_eq!(warnings.contains("stopAfter"), is_short, "{warnings}");
    }
}

#[test]
fn settings_that_allow_two_copies_are_refused() {
    let world = World::new(&[]);
    for (change, words) in [
        (json!({"disconnect": {"exclusive": true, "replaceAfter": "53s"}}), "must be at least 54s"),
        (json!({"disconnect": {"exclusive": true, "keep": "original"}}), "two copies"),
        (json!({"disconnect": {"exclusive": true}, "update": {"canary": 1}}), "two copies"),
        (json!({"disconnect": {"stopAfter": "1s"}}), "must be at least"),
        (json!({"disconnect": {"replaceAfter": "soon"}}), "or never"),
        (json!({"disruptionBudget": {}}), "exactly one of"),
    ] {
        let refusal = world.refusal(&with(web(1), &change));
        assert!(refusal.contains(words), "{refusal}");
    }
}

#[test]
fn replacement_pauses_while_more_than_a_third_of_a_pool_is_lost() {
    let all = ["a", "b", "c", "d", "e", "f"];
    let world = running(&all, 6, &json!({}));
    let findings = || world.module.self_check(&world.bench.context, &world.bench.view()).unwrap();
    for node in &all[..4] {
        set_phase(&world, node, NodePhase::Lost);
    }
    assert_eq!(after(&world, 600, &all[4..]).len(), 6);
    assert_eq!(
        (findings()[0].check.as_str(), findings()[0].count),
        ("workloads.mass-loss", Some(4))
    );
    world.change_node("a", |node| node.schedulable = false);
    assert_eq!(after(&world, 5, &all[4..]).len(), 7, "cordoning accepts the loss of a node");
    set_phase(&world, "d", NodePhase::Ready);
    after(&world, 5, &all[3..]);
    assert_eq!((world.ready(), findings().len()), (6, 0));
}

#[test]
fn an_old_instance_on_a_dead_node_is_listed_as_lost() {
    let world = running(&["a", "b"], 1, &json!({}));
    world.bench.nodes.set_agent_left(&world.node_id("a"), Some(world.bench.view().clock().now_ms));
    set_phase(&world, "a", NodePhase::Unhealthy);
    world.apply(with(web(1), &json!({"task": {"command": ["v2"]}})));
    assert_eq!(after(&world, 2, &["b"]), ["web-1 a lost", "web-2 b healthy"]);
}
