//! What runs keeps its place on a full pool, and a per-node service comes first on a node that opens.

use palisade_capacity::{
    PLACER_KIND,
    service::{Pools, Rules, TASK_WAKE},
};
use palisade_contract::{
    InstanceId,
    node::NodePhase,
    ports::{Allocation, Demand},
    verdict::{Reason, Verdict},
};
use serde_json::{Value, json};

use super::{
    GIB, World,
    cluster::Cluster,
    volumes::{set_phase, upgrade},
    with,
};
use crate::{RECONCILE_KIND, spec::WorkloadSpec};

fn service(name: &str, program: &str, cpus: f64, settings: &Value) -> Value {
    let resources = json!({"cpumem": {"cpu-request": cpus}});
    let mut spec = with(json!({"name": name, "resources": resources}), settings);
    spec["task"]["command"] = json!([program]);
    spec["update"]["minHealthy"] = json!("0s");
    spec
}

fn workers(count: u32, cpus: f64) -> Value {
    service("worker", "work", cpus, &json!({"count": count}))
}

fn stop_first() -> Value {
    json!({"update": {"maxSurge": 0, "maxUnavailable": 1}})
}

fn with_volume() -> Value {
    json!({"task": {"mounts": [{"volume": "data", "path": "data"}]}})
}

/// One node with four CPUs. It runs `web`, and workers of one CPU take the rest. More of them wait.
fn full(web: Value) -> Cluster {
    let cluster = Cluster::new(&["a"]);
    upgrade(&cluster.world, "a");
    cluster.world.change_node("a", |node| node.facts.drivers.push("process.v3".into()));
    cluster.apply(web);
    cluster.apply(workers(6, 1.0));
    cluster
}

fn running(cluster: &Cluster, program: &str) -> usize {
    cluster.programs().iter().filter(|one| *one == program).count()
}

fn healthy(world: &World, name: &str) -> u64 {
    world.workload(name)["status"]["healthy"].as_u64().unwrap()
}

#[track_caller]
fn assert_nothing_is_kept(world: &World) {
    assert_eq!(world.count("workload_places"), 0, "HEIR-4");
    assert_eq!(world.count("capacity_demands"), world.count("workload_instances"), "HEIR-4");
    world.books_balance();
}

/// Starts an update of `web`, and runs it until the old instance is gone. The planner has not seen that yet.
fn stop_for_update(world: &World, web: Value) {
    world.apply(web);
    world.bench.settle();
    world.report("a");
    world.bench.step_only(PLACER_KIND);
}

#[test]
fn a_successor_gets_the_place_however_its_predecessor_stops_first() {
    for settings in [
        stop_first(),
        with_volume(),
        with(with_volume(), &json!({"count": 2})),
        json!({"update": {"maxUnavailable": 1}}),
        json!({"count": 2, "update": {"maxSurge": 1, "maxUnavailable": 1}}),
        json!({"ports": [{"name": "http", "port": 8080}]}),
        json!({"disconnect": {"exclusive": true}}),
        json!({"mode": "perNode"}),
    ] {
        let cluster = full(service("web", "v1", 1.0, &settings));
        let count = running(&cluster, "v1");
        cluster.apply(service("web", "v2", 1.0, &settings));
        cluster.pass(2);
        assert_eq!(
            (running(&cluster, "v2"), cluster.state()),
            (count, "complete".into()),
            "HEIR-3: {settings}"
        );
        assert_nothing_is_kept(&cluster.world);
    }
}

#[test]
fn waiting_work_gets_the_rest_only_once_a_smaller_successor_has_proved_itself() {
    let cluster = full(service("web", "v1", 3.0, &with_volume()));
    cluster.apply(service("web", "missing", 1.0, &with_volume()));
    cluster.pass(10);
    assert_eq!(
        (cluster.programs(), cluster.state()),
        (vec!["v1".into(), "work".into()], "halted".into())
    );
    assert_nothing_is_kept(&cluster.world);

    cluster.apply(service("web", "v2", 1.0, &with_volume()));
    cluster.pass(2);
    assert_eq!((running(&cluster, "v2"), running(&cluster, "work")), (1, 3));
    assert_nothing_is_kept(&cluster.world);
}

#[test]
fn what_a_larger_successor_needs_is_reserved_while_its_predecessor_stops() {
    let port = json!([{"name": "http", "port": 8080}]);
    let cluster = Cluster::new(&["a"]);
    let world = &cluster.world;
    upgrade(world, "a");
    cluster.apply(service("web", "v1", 2.0, &with_volume()));

    world.apply(service("web", "v2", 3.0, &with(with_volume(), &json!({"ports": port}))));
    world.bench.settle();
    world.apply(workers(2, 1.0));
    world.apply(service("proxy", "proxy", 0.0, &json!({"ports": port})));
    world.bench.settle();
    cluster.pass(2);
    assert_eq!(cluster.programs(), ["v2", "work"]);
    assert_nothing_is_kept(world);
}

#[test]
fn a_successor_on_another_node_frees_the_old_place() {
    let on = |node: &str| with(stop_first(), &json!({"placement": {"includes": [node]}}));
    let cluster = Cluster::new(&["a", "b"]);
    cluster.apply(service("web", "v1", 4.0, &on("a")));
    cluster.apply(service("worker", "work", 4.0, &on("a")));

    cluster.apply(service("web", "missing", 4.0, &on("b")));
    cluster.pass(10);
    assert_eq!(cluster.programs(), ["v1"], "a halted rollout returns to the old node");

    cluster.apply(service("web", "v2", 4.0, &on("b")));
    cluster.pass(2);
    assert_eq!(cluster.programs(), ["v2", "work"]);
    assert_nothing_is_kept(&cluster.world);
}

#[test]
fn a_waiting_instance_does_not_take_the_place_of_one_with_other_volumes() {
    let two = with(with_volume(), &json!({"count": 2, "update": {"maxUnavailable": 2}}));
    let cluster = full(service("web", "v1", 1.0, &with_volume()));
    cluster.apply(service("web", "v1", 1.0, &two));
    cluster.apply(service("web", "v2", 1.0, &two));
    cluster.pass(2);
    assert_eq!(running(&cluster, "v2"), 1);
    assert_eq!(cluster.world.shown()["web-1"].1, "healthy");
}

#[test]
fn a_place_is_released_when_no_successor_is_wanted() {
    let ends: [fn(&World); 2] = [
        |world| {
            drop(world.call("workloads.scale", json!({"workload": "web", "count": 0})).unwrap())
        },
        |world| drop(world.call("workloads.remove", json!({"workload": "web"})).unwrap()),
    ];
    for (end, is_gone) in ends.into_iter().flat_map(|end| [(end, false), (end, true)]) {
        let cluster = full(service("web", "v1", 1.0, &stop_first()));
        let world = &cluster.world;
        world.apply(service("web", "v2", 1.0, &stop_first()));
        world.bench.settle();
        if is_gone {
            world.report("a");
        }
        assert_eq!(world.count("workload_places"), 1);

        end(world);
        cluster.pass(2);
        assert_eq!(cluster.programs(), ["work"; 4]);
        assert_nothing_is_kept(world);
    }
}

#[test]
fn a_place_does_not_hold_up_a_drain() {
    let cluster = full(service("web", "v1", 1.0, &with_volume()));
    let world = &cluster.world;
    stop_for_update(world, service("web", "v2", 1.0, &with_volume()));
    world.change_node("a", |node| node.schedulable = false);
    cluster.pass(6);
    assert_nothing_is_kept(world);
}

#[test]
fn a_place_outlasts_a_stop_and_a_second_update() {
    let cluster = full(service("web", "v1", 1.0, &with_volume()));
    stop_for_update(&cluster.world, service("web", "v2", 1.0, &with_volume()));
    cluster.world.bench.step_only(RECONCILE_KIND);
    cluster.world.apply(service("web", "v3", 1.0, &with_volume()));
    cluster.world.bench.step_only(RECONCILE_KIND);
    cluster.act("stop");
    cluster.act("start");
    cluster.pass(2);
    assert_eq!((running(&cluster, "v3"), running(&cluster, "work")), (1, 3));
    assert_nothing_is_kept(&cluster.world);
}

#[test]
fn the_replacement_of_a_lost_instance_is_marked_and_a_further_instance_is_not() {
    let world = World::new(&["a", "b"]);
    let marks = || {
        let pools = world.bench.context.service::<dyn Pools>().unwrap();
        let pending = pools.pending(&world.bench.view(), "default").unwrap();
        let mut marks = Vec::from_iter(
            pending.iter().map(|one| Rules::of(&one.demand).unwrap().is_replacement),
        );
        marks.sort_unstable();
        marks
    };
    world.apply(service("web", "v1", 4.0, &json!({"count": 3})));
    world.settle(&["a", "b"]);
    assert_eq!(marks(), [false]);

    set_phase(&world, "b", NodePhase::Lost);
    world.settle(&["a"]);
    assert_eq!(marks(), [false, true]);
}

#[test]
fn an_update_waits_in_the_queue_ahead_of_tasks_and_does_not_fail() {
    let world = World::new(&["a"]);
    world.apply(service("web", "v1", 1.0, &json!({})));
    world.settle(&["a"]);

    let capacity = world.bench.context.ports.capacity.get().unwrap();
    let spec: WorkloadSpec = serde_json::from_value(workers(1, 1.0)).unwrap();
    let tasks = [(); 5].map(|()| Demand {
        group: "sweep".to_owned(),
        wake: (TASK_WAKE.to_owned(), "sweep".to_owned()),
        ..spec.demand(InstanceId::mint(&*world.bench.context.rt))
    });
    world.bench.commit(|tx| tasks.iter().try_for_each(|task| capacity.demand(tx, task)));
    world.settle(&["a"]);

    let reason = |program: &str, cpus: f64| {
        world.apply(service("web", program, cpus, &json!({})));
        world.settle(&["a"]);
        let input = json!({"workload": "web", "goal": "settled"});
        serde_json::from_value::<Verdict>(world.call("workloads.verdict", input).unwrap())
            .unwrap()
            .reason
    };
    assert_eq!(reason("v2", 4.0), Reason::Blocked, "the end of all tasks would not help");
    assert_eq!(reason("v3", 1.0), Reason::AwaitingCapacity);

    let is_placed = |task: &&Demand| {
        let found = capacity.allocation(&world.bench.view(), &task.id).unwrap();
        matches!(found, Some(Allocation::Placed { .. }))
    };
    let running = Vec::from_iter(tasks.iter().filter(is_placed));
    world.bench.commit(|tx| capacity.release(tx, &running[0].id));
    let pools = world.bench.context.service::<dyn Pools>().unwrap();
    let pending = pools.pending(&world.bench.view(), "default").unwrap();
    let successor = pending.iter().find(|one| one.demand.group != "sweep").unwrap();
    assert!(Rules::of(&successor.demand).unwrap().is_replacement);
    world.settle(&["a"]);
    assert_eq!(world.workload("web")["status"]["rollout"]["state"], "complete");
}

fn shipper(program: &str) -> Value {
    service("shipper", program, 1.0, &json!({"mode": "perNode"}))
}

#[test]
fn waiting_work_leaves_room_for_a_per_node_service() {
    type Change = fn(&World, bool);
    let ways: [Change; 3] = [
        |world, is_open| world.change_node("b", |node| node.schedulable = is_open),
        |world, is_open| {
            set_phase(world, "b", if is_open { NodePhase::Ready } else { NodePhase::Joining })
        },
        |world, is_open| {
            set_phase(world, "b", if is_open { NodePhase::Ready } else { NodePhase::Lost })
        },
    ];
    for set_open in ways {
        let world = World::new(&["a", "b"]);
        set_open(&world, false);
        world.apply(shipper("v1"));
        world.settle(&["a"]);
        world.apply(with(workers(9, 1.0), &json!({"priority": 10})));
        world.settle(&["a"]);

        // The placer sees the node before the planner does.
        set_open(&world, true);
        world.bench.step_only(palisade_capacity::NODES_KIND);
        assert_eq!(world.bench.step_only(PLACER_KIND), 1);
        world.settle(&["a", "b"]);
        assert_eq!((healthy(&world, "shipper"), healthy(&world, "worker")), (2, 6), "HEIR-2");
        assert_nothing_is_kept(&world);
    }
}

#[test]
fn no_room_is_kept_on_a_node_that_a_per_node_service_does_not_match() {
    let world = World::new(&["a"]);
    world.apply(with(shipper("v1"), &json!({"placement": {"labels": {"logs": "on"}}})));
    world.apply(workers(9, 1.0));
    world.settle(&["a"]);
    world.bench.node("b", 4000, GIB);
    world.change_node("b", |_| {});
    world.settle(&["a", "b"]);
    assert_eq!(healthy(&world, "worker"), 8);
}

#[test]
fn a_pending_per_node_instance_blocks_no_update_of_other_nodes() {
    let all = ["a", "b", "c"];
    let world = World::new(&all);
    world.apply(with(workers(1, 4.0), &json!({"placement": {"includes": ["c"]}})));
    world.settle(&all);
    world.apply(shipper("v1"));
    world.settle(&all);

    world.apply(shipper("v2"));
    while world.bench.step() + all.iter().filter(|node| world.report(node)).count() > 0 {
        assert!(healthy(&world, "shipper") >= 1, "one node at a time");
        assert_ne!(world.workload("shipper")["status"]["rollout"]["state"], "blocked");
    }
    let status = &world.workload("shipper")["status"];
    assert_eq!((&status["healthy"], &status["rollout"]["state"]), (&json!(2), &json!("complete")));
    assert_nothing_is_kept(&world);
}
