//! `mode: perNode`.

use palisade_contract::node::NodePhase;
use serde_json::{Value, json};

use super::{GIB, World, web, with};

fn daemon(changes: &Value) -> Value {
    with(with(web(1), &json!({"mode": "perNode"})), changes)
}

fn nodes(world: &World) -> Vec<String> {
    let mut nodes: Vec<String> =
        world.shown().into_values().map(|(node, phase)| format!("{node} {phase}")).collect();
    nodes.sort();
    nodes
}

#[test]
fn instances_follow_the_nodes_that_match() {
    let world = World::new(&["a", "b"]);
    let label = |node: &str, value: &str| {
        world.change_node(node, |node| drop(node.labels.insert("logs".into(), value.into())));
    };
    label("a", "on");
    let applied = world.apply(daemon(&json!({"placement": {"labels": {"logs": "on"}}})));
    assert_eq!(applied["plan"]["start"], json!([{"instance": "web-1", "node": "a"}]));
    world.bench.node("c", 4000, GIB);
    label("c", "on");
    world.settle(&["a", "b", "c"]);
    assert_eq!(nodes(&world), ["a healthy", "c healthy"]);
    assert_eq!(
        (&world.workload("web")["count"], world.phase("web").as_str()),
        (&json!(2), "running")
    );
    label("a", "off");
    label("b", "on");
    world.change_node("c", |node| node.schedulable = false);
    world.settle(&["a", "b", "c"]);
    assert_eq!(nodes(&world), ["b healthy", "c healthy"], "a cordoned node keeps its instance");
    world.ask("web-2", |_| {});
    world.settle(&["a", "b", "c"]);
    assert_eq!(nodes(&world), ["b healthy"]);
    world.change_node("c", |node| node.schedulable = true);
    world.settle(&["a", "b", "c"]);
    assert_eq!(nodes(&world), ["b healthy", "c healthy"]);
    world.books_balance();
}

#[test]
fn an_update_goes_node_by_node_and_never_runs_two_on_one() {
    let all = ["a", "b", "c"];
    let world = World::new(&all);
    world.apply(daemon(&json!({})));
    world.settle(&all);
    world.apply(daemon(&json!({"task": {"command": ["v2"]}})));
    while world.bench.step() + all.iter().filter(|node| world.report(node)).count() > 0 {
        assert!(world.ready() >= 2);
        assert!(all.iter().all(|node| world.told(node).spec.instances.len() <= 1));
    }
    let status = &world.workload("web")["status"];
    assert_eq!((&status["upToDate"], &status["rollout"]["state"]), (&json!(3), &json!("complete")));
}

#[test]
fn a_lost_node_does_not_count_and_keeps_its_instance_for_its_return() {
    let world = World::new(&["a", "b"]);
    world.apply(daemon(&json!({})));
    world.settle(&["a", "b"]);
    let before = world.told("b");
    world.change_node("b", |node| node.phase = NodePhase::Lost);
    world.settle(&["a"]);
    assert_eq!(
        (nodes(&world), world.phase("web")),
        (vec!["a healthy".into(), "b lost".into()], "running".into())
    );
    world.change_node("b", |node| node.phase = NodePhase::Ready);
    world.settle(&["a", "b"]);
    assert_eq!(
        (nodes(&world), world.told("b")),
        (vec!["a healthy".into(), "b healthy".into()], before)
    );
}

#[test]
fn what_needs_a_count_is_refused() {
    let world = World::new(&["a"]);
    for change in [
        json!({"count": 2}),
        json!({"update": {"canary": 1}}),
        json!({"disconnect": {"exclusive": true}}),
    ] {
        assert!(world.refusal(&daemon(&change)).contains("cannot be used with mode perNode"));
    }
    world.apply(daemon(&json!({})));
    assert!(world.call("workloads.scale", json!({"workload": "web", "count": 2})).is_err());
}

#[test]
fn an_instance_stays_if_its_node_cannot_take_its_successor() {
    let all = ["a", "b"];
    let world = World::new(&all);
    for (cpus, state) in [(2, json!(null)), (4, json!("complete")), (5, json!("halted"))] {
        world.apply(daemon(&json!({
            "task": {"command": [format!("v{cpus}")]},
            "resources": {"cpumem": {"cpu-request": cpus}},
            "ports": [{"name": "http", "port": 9100}],
            "placement": {"affinity": [{"awayFrom": "web"}]},
        })));
        world.settle(&all);
        assert_eq!(nodes(&world), ["a healthy", "b healthy"], "{cpus} CPUs");
        assert_eq!(world.workload("web")["status"]["rollout"]["state"], state);
    }
}
