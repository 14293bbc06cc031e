//! Work that has finished.

use palisade_contract::node::NodePhase;
use serde_json::json;

use super::cluster::{Cluster, spec};

fn finished(program: &str, mode: &str) -> Cluster {
    let cluster = Cluster::new(&["a", "b"]);
    // A real node has a spec from when it joins.
    let node = cluster.world.node_id("a");
    cluster.world.bench.commit(|tx| palisade_contract::node_spec::invalidate(tx, &node));
    cluster.world.bench.settle();
    cluster.apply(spec(program, &json!({"count": 1, "restart": {"mode": mode}})));
    assert_eq!(cluster.world.count("capacity_demands"), 1);
    cluster.pass(2);
    cluster
}

#[test]
fn finished_work_has_no_reservation_and_does_not_run_again_when_its_node_goes() {
    let kinds = [
        ("done", "never", "exited"),
        ("done", "on-failure", "exited"),
        ("fail", "never", "failed"),
    ];
    for (program, mode, phase) in kinds {
        for node_phase in [NodePhase::Lost, NodePhase::Retired] {
            let cluster = finished(program, mode);
            assert_eq!(cluster.world.count("capacity_demands"), 0);
            cluster.fail_node("a", node_phase);
            assert_eq!(cluster.programs().len(), 0, "{program} {mode} {node_phase:?}");
            assert_eq!(cluster.world.shown()["web-1"].1, phase);
            cluster.act("remove");
            assert_eq!(cluster.world.count("workloads"), 0);
            cluster.world.books_balance();
        }
    }
}

#[test]
fn a_failed_instance_that_will_be_restarted_is_not_finished() {
    let cluster = finished("fail", "on-failure");
    assert_eq!(cluster.world.count("capacity_demands"), 1);
    cluster.fail_node("a", NodePhase::Lost);
    assert_eq!(cluster.programs(), ["fail"]);
}

#[test]
fn finished_work_runs_again_only_with_a_new_reservation() {
    let cluster = finished("done", "never");
    let changes = json!({"count": 1, "restart": {"mode": "never"}, "labels": {"a": "b"}});
    cluster.apply(spec("done", &changes));
    assert_eq!(
        (cluster.world.phase("web"), cluster.world.count("capacity_demands")),
        ("stopped".into(), 0)
    );
    cluster.act("restart");
    assert_eq!((cluster.world.ready(), cluster.world.count("capacity_demands")), (1, 1));
    cluster.pass(2);
    cluster.apply(spec("done", &json!({"count": 1})));
    assert_eq!((cluster.world.ready(), cluster.world.count("capacity_demands")), (1, 1));
}

#[test]
fn a_new_version_of_finished_work_completes_when_it_has_run() {
    let cluster = finished("done", "never");
    cluster.behave("done-2", "done");
    cluster.apply(spec("done-2", &json!({"count": 1, "restart": {"mode": "never"}})));
    cluster.pass(2);
    assert_eq!(
        (cluster.state(), cluster.world.phase("web")),
        ("complete".into(), "stopped".into())
    );
}

#[test]
fn work_that_ends_just_before_its_node_is_lost_does_not_run_again() {
    let cluster = Cluster::new(&["a", "b"]);
    cluster.apply(spec("done", &json!({"count": 1, "restart": {"mode": "never"}})));
    let (world, mut status) = (&cluster.world, cluster.world.status_of("a"));
    (status.instances[0].phase, status.instances[0].pid) =
        (palisade_contract::node::InstancePhase::Exited, 0);
    world.report_as("a", &status);
    world.bench.nodes.change("a", |node| node.phase = NodePhase::Lost);
    let (node, cx) = (world.node_id("a"), &world.bench.context);
    world.bench.commit(|tx| crate::reconcile::nodes::inspect(cx, tx, node.as_str()));
    world.settle(&["b"]);
    assert_eq!(world.lines(), ["web-1 a exited"], "WL-4");
}
