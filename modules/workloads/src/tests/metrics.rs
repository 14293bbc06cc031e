//! The gauges of instances and workloads.

use std::sync::Arc;

use palisade_contract::node::{InstancePhase, NodePhase};
use palisade_metrics::{Collectors, Samples};

use super::{World, web};
use crate::NODES_KIND;

/// Scrapes a minute from now, and checks the instances against the API's list.
#[track_caller]
fn scrape(world: &World, phase: &str, expected: usize) -> Samples {
    let view = world.bench.view();
    let collectors = world.bench.context.service::<Collectors>().unwrap();
    let samples = collectors.collect(view.clone(), view.clock().wall_ms + 60_000, true);
    let listed = |phase: &str| world.shown().values().filter(|(_, own)| own == phase).count();
    assert_eq!(listed(phase), expected, "{:?}", world.shown());
    for phase in ["pending", "healthy", "unhealthy", "crashLoop", "stopping", "lost"] {
        let value = samples.value("palisade_instances", &[("phase", phase)]);
        assert_eq!(value, Some(listed(phase) as f64), "{phase}");
    }
    samples
}

#[test]
fn the_gauges_agree_with_the_list_of_instances() {
    let world = World::new(&["a", "b"]);
    world.bench.context.provide(Arc::new(Collectors::default())).unwrap();
    crate::status::metrics::register(&world.bench.context);
    let age =
        |samples: &Samples| samples.value("palisade_instances_oldest_pending_age_seconds", &[]);
    world.apply(web(4));
    world.settle(&[]);
    assert!(age(&scrape(&world, "pending", 4)) >= Some(60.0));
    world.settle(&["a", "b"]);
    let running = scrape(&world, "healthy", 4);
    assert_eq!(age(&running), Some(0.0));
    assert_eq!(running.value("palisade_workloads", &[("phase", "running")]), Some(1.0));
    world.answer(|_| InstancePhase::CrashLoop);
    world.settle(&["a"]);
    scrape(&world, "crashLoop", 2);
    // No row of an instance has changed yet.
    world.bench.change_node("b", &[NODES_KIND], |node| node.phase = NodePhase::Lost);
    scrape(&world, "lost", 2);
    world.settle(&[]);
    scrape(&world, "lost", 2);
}
