//! Which changes of a spec replace instances, and what happens to the count.

use serde_json::{Value, json};

use super::cluster::{Cluster, spec};
use crate::records::{INSTANCES, VERSIONS, WORKLOADS};

#[test]
fn another_spelling_of_the_same_spec_changes_nothing() {
    let cpumem = |request: Value| json!({"resources": {"cpumem": request}});
    let health = |interval| json!({"health": {"tcp": {"port": 80}, "interval": interval}});
    for (first, second) in [
        (json!({}), json!({"restart": {"backoffMax": "60s"}, "stopGrace": "10000ms"})),
        (json!({}), json!({"shutdownDelay": "0s", "update": {"canary": 0, "autoRevert": false}})),
        (json!({}), json!({"placement": {"strategy": "auto"}, "resources": {"cpumem": {}}})),
        (health("1m30s"), health("90s")),
        (cpumem(json!({"memory-request": "1GiB"})), cpumem(json!({"memory-request": "1024MiB"}))),
        (cpumem(json!({"cpu-limit": 1})), cpumem(json!({"cpu-limit": "1.0", "cpu-request": 1}))),
        (
            json!({"task": {"command": ["a", "b"]}}),
            json!({"task": {"command": ["a"], "args": ["b"]}}),
        ),
        (
            json!({"ports": [{"name": "a"}, {"name": "b"}]}),
            json!({"ports": [{"name": "b"}, {"name": "a"}]}),
        ),
        (
            json!({"placement": {"includes": ["a", "b"]}}),
            json!({"placement": {"includes": ["b", "a"]}}),
        ),
    ] {
        let cluster = Cluster::running(&first);
        assert_eq!(cluster.apply(spec("v1", &second))["change"], "unchanged", "{second}");
    }
}

#[test]
fn labels_and_the_restart_policy_reach_running_instances() {
    let cluster = Cluster::running(&json!({}));
    let before = cluster.processes();
    let changes = json!({"labels": {"team": "a"}, "restart": {"backoffMax": "5s"}});
    let applied = cluster.apply(spec("v1", &changes));
    assert_eq!(applied["plan"]["stay"], json!(["web-1", "web-2", "web-3"]));
    assert_eq!((cluster.processes(), cluster.world.phase("web")), (before, "running".into()));
    for instance in cluster.assigned() {
        assert_eq!(
            (instance.labels["team"].as_str(), instance.restart.backoff_max_ms),
            ("a", 5000)
        );
    }
}

#[test]
fn new_placement_rules_move_only_the_instances_that_break_them() {
    let cluster = Cluster::running(&json!({}));
    let applied = cluster.apply(spec("v1", &json!({"placement": {"excludes": ["b"]}})));
    assert_eq!(applied["plan"]["replace"], json!(["web-2"]));
    assert_eq!(cluster.pass(10), 3);
    assert_eq!(cluster.world.names(), ["web-1", "web-3", "web-4"]);
    assert!(cluster.world.told("b").spec.instances.is_empty());
}

#[test]
fn what_a_process_would_see_replaces_it() {
    for change in [
        json!({"task": {"command": ["v1"], "env": {"A": "1"}}}),
        json!({"task": {"command": ["v1"], "files": {"a": "1"}}}),
        json!({"ports": [{"name": "http"}]}),
        json!({"resources": {"cpumem": {"memory-limit": "64MiB"}}}),
        json!({"health": {"tcp": {"port": 80}}}),
        json!({"stopSignal": "SIGINT"}),
        json!({"stopGrace": "1m"}),
    ] {
        let plan = &Cluster::running(&json!({})).apply(spec("v1", &change))["plan"];
        assert_eq!(plan["replace"], json!(["web-1", "web-2", "web-3"]), "{change}");
    }
}

#[test]
fn a_spec_without_a_count_keeps_the_current_one() {
    let cluster = Cluster::new(&["a"]);
    let uncounted = |program| json!({"name": "web", "task": {"command": [program]}});
    assert_eq!(cluster.apply(uncounted("v1"))["count"], 1);
    cluster.call("scale", &json!({"count": 4})).unwrap();
    assert_eq!(cluster.apply(uncounted("v1"))["change"], "unchanged");
    assert_eq!(cluster.apply(uncounted("v2"))["count"], 4);
    assert_eq!(cluster.apply(spec("v2", &json!({"count": 1})))["count"], 1);
}

#[test]
fn a_workload_scales_to_zero_and_back() {
    let cluster = Cluster::running(&json!({}));
    cluster.call("scale", &json!({"count": 0})).unwrap();
    assert_eq!(
        (cluster.world.phase("web"), cluster.world.count("capacity_demands")),
        ("stopped".into(), 0)
    );
    cluster.apply(spec("v2", &json!({"count": 0})));
    cluster.call("scale", &json!({"count": 2})).unwrap();
    assert_eq!(
        (cluster.programs(), cluster.world.phase("web")),
        (vec!["v2".into(); 2], "running".into())
    );
}

#[test]
fn instances_stored_by_the_first_release_keep_running() {
    let cluster = Cluster::running(&json!({}));
    let before = cluster.processes();
    let view = cluster.world.bench.view();
    let (id, workload) = WORKLOADS.all(&view).unwrap().remove(0);
    let (key, version) = VERSIONS.all(&view).unwrap().remove(0);
    let released = |mut row: Value| {
        row["spec"]["update"] = json!({"maxSurge": 1, "maxUnavailable": 0, "healthDeadline": "5m"});
        row
    };
    let (workload, version) = (released(json!(workload.value)), released(json!(version.value)));
    assert_eq!(version.get("rollout"), None);
    for (_, row) in INSTANCES.all(&view).unwrap() {
        let row = json!(row.value);
        assert!(["trial", "stopAtMs", "finished"].iter().all(|field| row.get(field).is_none()));
    }
    cluster.world.bench.commit(|tx| {
        tx.put(&WORKLOADS, &id, &serde_json::from_value(workload.clone()).unwrap())?;
        tx.put(&VERSIONS, &key, &serde_json::from_value(version.clone()).unwrap())?;
        Ok(tx.enqueue(crate::RECONCILE_KIND, &id)?)
    });
    assert_eq!(cluster.pass(20), 3);
    assert_eq!(cluster.apply(spec("v1", &json!({})))["change"], "unchanged");
    assert_eq!(cluster.processes(), before);
}

#[test]
fn the_health_deadline_begins_again_when_a_workload_is_started() {
    let world = super::World::new(&["a"]);
    world.apply(super::web(1));
    world.settle(&["a"]);
    world.call("workloads.stop", json!({"workload": "web"})).unwrap();
    world.settle(&["a"]);
    world.bench.advance(600_000);
    world.call("workloads.start", json!({"workload": "web"})).unwrap();
    assert_eq!(world.phase("web"), "progressing");
    world.answer(|_| palisade_contract::node::InstancePhase::Starting);
    world.settle(&["a"]);
    assert_eq!(world.phase("web"), "progressing");
}

#[test]
fn a_workload_is_not_stopped_while_an_earlier_start_may_still_reach_its_node() {
    for is_first_stop_reported in [true, false] {
        let world = super::World::new(&["a"]);
        world.apply(super::web(2));
        world.settle(&["a"]);
        let call = |method| {
            world.call(method, json!({"workload": "web"})).unwrap();
            world.settle(&[]);
        };
        call("workloads.stop");
        let first_stop = world.status_of("a");
        if is_first_stop_reported {
            world.report_as("a", &first_stop);
        }

        call("workloads.start");
        call("workloads.stop");
        assert_eq!(world.phase("web"), "progressing", "SAFE-4");
        world.report_as("a", &first_stop);
        assert_eq!(world.phase("web"), "progressing", "SAFE-4");
        world.settle(&["a"]);
        assert_eq!(world.phase("web"), "stopped");
    }
}

#[test]
fn a_workload_is_not_running_while_an_earlier_stop_may_still_reach_its_node() {
    let world = super::World::new(&["a"]);
    world.apply(super::web(2));
    world.settle(&["a"]);
    let before_the_stop = world.status_of("a");
    for method in ["workloads.stop", "workloads.start"] {
        world.call(method, json!({"workload": "web"})).unwrap();
        world.settle(&[]);
    }

    world.report_as("a", &before_the_stop);
    assert_eq!(world.ready(), 0, "SAFE-8");
    assert_ne!(world.phase("web"), "running", "SAFE-8");
    world.settle(&["a"]);
    assert_eq!(world.phase("web"), "running");
}

#[test]
fn a_healthy_instance_stays_healthy_while_a_restarted_agent_checks_it() {
    use palisade_contract::node::InstancePhase::{Healthy, Starting, Unhealthy};

    let world = super::World::new(&["a"]);
    world.apply(super::web(1));
    world.settle(&["a"]);
    let after = |phase, restarts| {
        let mut status = world.status_of("a");
        (status.instances[0].phase, status.instances[0].restarts) = (phase, restarts);
        world.report_as("a", &status);
        world.shown()["web-1"].1.clone()
    };
    assert_eq!(after(Starting, 0), "healthy", "WL-7");
    assert_eq!(after(Unhealthy, 0), "unhealthy");
    assert_eq!(after(Starting, 0), "starting");
    assert_eq!(after(Healthy, 0), "healthy");
    assert_eq!(after(Starting, 1), "starting", "another run has to pass its own checks");
}
