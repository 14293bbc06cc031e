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
    world.bench.store.raise_format(packed::FORMAT).unwrap();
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
        assert!(transactions <= 0.5 && bytes <= 2800.0 && decodes <= 16.0, "{nodes}: {costs:?}");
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
