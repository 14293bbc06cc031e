//! What a change costs, in records that are decoded and written.

use std::sync::atomic::Ordering;

use palisade_contract::{
    Module,
    node::{InstancePhase, NodePhase},
    node_spec::{NODE_SPEC_KIND, PAGES},
};
use palisade_scheduler::placement::ALLOCATIONS_MAX;
use palisade_state::{packed, table::decoded_rows};
use serde_json::json;

use super::World;
use crate::{cache::Cache, records::INSTANCES};

/// A thousand instances, unless a node takes fewer.
const FULL: usize = if ALLOCATIONS_MAX < 1000 { ALLOCATIONS_MAX as usize } else { 1000 };

/// Instances and allocations decoded by what `change` sets off, and the sizes of the rows that it writes.
fn cost(world: &World, change: impl FnOnce()) -> (usize, Vec<usize>) {
    let decoded = || Cache::of(&world.bench.context).decoded.load(Ordering::Relaxed);
    let (before, revision) = (decoded(), world.bench.view().revision());
    change();
    let view = world.bench.view();
    let tables = view.tables().filter(|(name, _)| !name.starts_with("capacity"));
    let rows = tables.flat_map(|(name, _)| view.rows(name, &[], None));
    let written = rows.filter(|(_, row)| row.stamp().modified_rev > revision);
    (decoded() - before, written.map(|(_, row)| row.value().len()).collect())
}

fn scale(world: &World, count: usize) {
    world.call("workloads.scale", json!({"workload": "web", "count": count})).unwrap();
}

#[test]
fn a_change_on_a_full_node_costs_a_few_records() {
    let world = World::new(&["a"]);
    let task = json!({"command": ["server"], "env": {"PADDING": "x".repeat(500)}});
    world.apply(json!({"name": "web", "count": FULL - 1, "task": task}));
    world.settle(&["a"]);
    let (decoded, written) = cost(&world, || {
        scale(&world, FULL);
        world.settle(&["a"]);
    });
    assert_eq!((world.ready(), world.told("a").spec.instances.len()), (FULL, FULL));
    assert!(decoded <= 10 && written.len() <= 12, "{decoded} {written:?}");
    assert!(written.iter().sum::<usize>() < 100_000, "{written:?}");

    world.answer(
        |name| if name == "web-7" { InstancePhase::Unhealthy } else { InstancePhase::Healthy },
    );
    let (decoded, written) = cost(&world, || {
        world.settle(&["a"]);
        assert_eq!(world.phase("web"), "degraded");
    });
    assert!(decoded <= 2 && written.len() <= 2, "{decoded} {written:?}");

    scale(&world, FULL - 10);
    world.settle(&["a"]);
    assert_eq!(world.told("a").spec.instances.len(), FULL - 10);
    world.call("workloads.remove", json!({"workload": "web"})).unwrap();
    while world.bench.step() > 0 {}
    assert_eq!((world.told("a").spec.instances.len(), world.count(PAGES.name())), (0, 0));
}

#[test]
fn pending_instances_go_quiet_and_are_not_read_again() {
    let world = World::new(&["a"]);
    let placement = json!({"labels": {"no": "node"}});
    let spec =
        json!({"name": "web", "count": 2000, "task": {"command": ["x"]}, "placement": placement});
    let (decoded, _) = cost(&world, || {
        world.apply(spec);
        while world.bench.step() > 0 {}
    });
    assert!(decoded <= 6000, "each instance once, and each request once or twice: {decoded}");
    world.bench.advance(600_000);
    assert_eq!(world.bench.view().work_count(), 0);
    let id = world.workload("web")["id"].as_str().unwrap().to_owned();
    let resync = cost(&world, || {
        world.bench.commit(|tx| Ok(tx.enqueue(crate::RECONCILE_KIND, &id)?));
        assert_eq!(world.bench.settle(), 1);
        assert_eq!(world.phase("web"), "pending");
    });
    assert_eq!(resync, (0, vec![]));
}

#[test]
fn a_resync_wakes_only_what_has_missed_a_change() {
    let world = World::new(&["a", "b"]);
    world.apply(super::web(2));
    world.settle(&["a", "b"]);
    let controllers = palisade_scheduler::NodeControllers::default();
    controllers.bind(&world.registry);
    let unsettled = || {
        let (cx, view, mut found) = (&world.bench.context, world.bench.view(), Vec::new());
        for one in world.module.reconcilers().into_iter().chain(controllers.reconcilers()) {
            let keys = one.keys(&view).unwrap();
            let count = keys.iter().filter(|key| !one.is_settled(cx, &view, key).unwrap()).count();
            found.extend(std::iter::repeat_n(one.name(), count));
        }
        found
    };
    assert_eq!(unsettled(), [""; 0]);
    let (id, mut row) = INSTANCES.all(&world.bench.view()).unwrap().remove(0);
    row.value.instance.apply(palisade_instances::Event::Restart(None), 0);
    world.bench.commit(|tx| Ok(tx.put(&INSTANCES, &id, &row.value)?));
    world.bench.nodes.change("b", |node| node.phase = NodePhase::Lost);
    assert_eq!(unsettled(), [crate::RECONCILE_KIND, crate::NODES_KIND, NODE_SPEC_KIND]);
}

/// Transactions, bytes of log and decoded rows for each instance of a new workload with 20 on each node.
fn cost_of_a_start(nodes: usize) -> [f64; 3] {
    let names: Vec<String> = (0..nodes).map(|number| format!("n{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let (world, count) = (World::new(&names), nodes * 20);
    world.bench.store.raise_format(palisade_state::command::FORMAT_MAX).unwrap();
    let totals =
        || [world.bench.view().applied().index, world.bench.store.logged_bytes(), decoded_rows()];
    let before = totals();
    let resources = json!({"cpumem": {"cpu-request": "100m", "memory-request": "64MiB"}});
    let task = json!({"command": ["server"]});
    world.apply(json!({"name": "web", "count": count, "task": task, "resources": resources}));
    world.settle(&names);
    let after = totals();
    assert_eq!(world.ready(), count);
    std::array::from_fn(|at| (after[at] - before[at]) as f64 / count as f64)
}

#[test]
fn the_cost_of_starting_an_instance_is_bounded_at_any_size() {
    for nodes in [10, 100] {
        let costs @ [transactions, bytes, decodes] = cost_of_a_start(nodes);
        assert!(transactions <= 0.5 && bytes <= 2450.0 && decodes <= 13.0, "{nodes}: {costs:?}");
    }
}

#[test]
fn a_batch_that_is_too_large_is_made_smaller() {
    let world = World::new(&["a"]);
    world.bench.store.raise_format(packed::FORMAT).unwrap();
    let noise = |n: u32| super::templates::noise(&n.to_string(), 40);
    let placement = json!({"excludes": Vec::from_iter((0..250).map(noise))});
    world.apply(
        json!({"name": "web", "count": 150, "task": {"command": ["x"]}, "placement": placement}),
    );
    world.settle(&["a"]);
    assert_eq!(world.ready(), 150);
}

#[test]
fn a_report_with_nothing_new_decodes_no_instance() {
    let world = World::new(&["a"]);
    world.apply(super::web(3));
    world.settle(&["a"]);
    assert_eq!(cost(&world, || assert!(!world.report("a"))), (0, vec![]));
}

/// A rolling update of 40 instances by 10, in which one more of the new instances becomes healthy with each report.
fn update_in_waves() -> (World, impl Fn(&World)) {
    let world = World::new(&["a"]);
    let update = json!({"maxSurge": 0, "maxUnavailable": 10, "minHealthy": "0s"});
    let spec = |program| {
        let health = json!({"exec": {"command": ["true"]}});
        json!({"name": "web", "count": 40, "task": {"command": [program]}, "health": health, "update": update})
    };
    world.apply(spec("v1"));
    world.settle(&["a"]);
    world.apply(spec("v2"));
    let one_more = |world: &World| {
        let mut has_started = false;
        for _ in 0..5 {
            world.bench.settle();
            let (rows, mut status) =
                (INSTANCES.all(&world.bench.view()).unwrap(), world.status_of("a"));
            for one in &mut status.instances {
                let is_ready =
                    rows.iter().any(|(_, row)| row.value.id == one.id && row.value.is_ready());
                if !is_ready && std::mem::replace(&mut has_started, true) {
                    one.phase = InstancePhase::Starting;
                }
            }
            world.report_as("a", &status);
        }
    };
    (world, one_more)
}

#[test]
fn an_update_writes_a_node_spec_for_each_wave_and_not_for_each_instance() {
    let (world, one_more) = update_in_waves();
    let before = world.told("a").generation;
    (0..40).for_each(|_| one_more(&world));
    assert_eq!((world.ready(), world.phase("web").as_str()), (40, "running"));
    let specs = world.told("a").generation - before;
    assert!(specs <= 8, "{specs}");
}

#[test]
fn a_slow_instance_holds_up_the_next_wave_only_briefly() {
    let (world, one_more) = update_in_waves();
    let old =
        || world.told("a").spec.instances.values().filter(|one| one.command == ["v1"]).count();
    (0..9).for_each(|_| one_more(&world));
    assert_eq!(old(), 30);
    world.bench.advance(1000);
    world.bench.settle();
    assert_eq!(old(), 21);
}

#[test]
fn workloads_that_start_together_decode_each_version_of_an_instance_once() {
    let names: Vec<String> = (0..4).map(|number| format!("n{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let world = World::new(&names);
    let (decoded, _) = cost(&world, || {
        for name in ["a", "b"] {
            world.apply(json!({"name": name, "count": 50, "task": {"command": ["server"]}}));
        }
        world.settle(&names);
    });
    assert_eq!(world.ready(), 100);
    assert!(decoded <= 5 * 100, "three versions of each, and its allocation twice: {decoded}");
}
