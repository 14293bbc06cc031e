//! What clients show of a workload that keeps crashing.

use palisade_contract::node::{Exit, InstancePhase};

use super::{World, web};

/// Reports that the only instance has crashed so many times, and is down or runs again.
fn report(world: &World, crashes: u32, phase: InstancePhase) {
    let mut status = world.status_of("a");
    let instance = &mut status.instances[0];
    let is_down = phase == InstancePhase::Failed;
    instance.phase = phase;
    instance.pid = u32::from(!is_down);
    instance.restarts = crashes - u32::from(is_down);
    instance.last_exit =
        Some(Exit { code: 3, signal: 0, at_ms: crashes.into(), out_of_memory: false });
    world.report_as("a", &status);
}

fn crash_after(world: &World, run_ms: u64, number: u32) {
    world.bench.advance(run_ms);
    report(world, number, InstancePhase::Failed);
    report(world, number, InstancePhase::Healthy);
}

/// The conditions of the workload and of its instance.
fn conditions(world: &World) -> [String; 2] {
    [&world.workload("web"), &world.instances()[0]]
        .map(|record| record["status"]["condition"].as_str().unwrap().to_owned())
}

fn finding(world: &World) -> Option<String> {
    let found = crate::status::failing::finding(&world.bench.context, &world.bench.view());
    found.unwrap().map(|finding| finding.message)
}

fn running() -> World {
    let world = World::new(&["a"]);
    world.apply(web(1));
    world.settle(&["a"]);
    world
}

#[test]
fn a_crash_loop_is_one_between_its_crashes_until_a_run_lasts() {
    let world = running();
    crash_after(&world, 4000, 1);
    crash_after(&world, 4000, 2);
    assert_eq!(conditions(&world), ["running", "healthy"]);

    crash_after(&world, 4000, 3);
    assert_eq!(world.phase("web"), "running");
    assert_eq!(finding(&world).as_deref(), Some("web is down"));
    assert_eq!(conditions(&world), ["crashLoop", "crashLoop"]);
    assert_eq!(
        world.workload("web")["status"]["message"],
        "web-1 has crashed 3 times in a row, last with exit code 3"
    );

    // The wait for the next start is no part of a run.
    report(&world, 4, InstancePhase::Failed);
    (0..15).for_each(|_| world.bench.advance(4000));
    assert_eq!(conditions(&world), ["crashLoop", "crashLoop"]);
    report(&world, 4, InstancePhase::Healthy);
    assert_eq!(conditions(&world), ["crashLoop", "crashLoop"]);

    (0..8).for_each(|_| world.bench.advance(4000));
    assert_eq!(conditions(&world), ["running", "healthy"]);
    assert_eq!(finding(&world), None);
    crash_after(&world, 4000, 5);
    assert_eq!(conditions(&world), ["running", "healthy"]);
}

#[test]
fn crashes_that_are_far_apart_are_no_loop() {
    let world = running();
    for number in 1..=4 {
        (0..80).for_each(|_| world.bench.advance(4000));
        crash_after(&world, 4000, number);
        assert_eq!(conditions(&world), ["running", "healthy"]);
    }
}
