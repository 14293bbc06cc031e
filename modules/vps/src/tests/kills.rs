//! `VPS-1`: the replica dies, or a response is lost, at every request of a create and of a delete.

use palisade_provider_emulator::{Api, Fault};

use super::{World, cloud, proxmox, robot};

const FAULTS: [Fault; 4] = [Fault::HangBefore, Fault::Delay, Fault::HangAfter, Fault::LoseResponse];

/// Runs until `done`, checking all the while that there is at most one machine, and none without a record.
fn watch<A: Api>(world: &mut World<A>, case: &str, done: impl Fn(&World<A>) -> bool) {
    for step in 0..400 {
        if done(world) {
            return;
        }
        world.run(if step < 20 { 1 } else { 10 });
        // A request of the dead replica arrives after its successor has worked for a while.
        if step == 25 {
            world.api.deliver_delayed();
        }
        assert!(world.rented() <= world.records(), "VPS-1, {case}");
    }
    panic!("{case} never ends: {}", world.on("get", "m"));
}

/// `delete_early` deletes the record as soon as the fault has happened.
fn trial<A: Api>(mut world: World<A>, fault: &Fault, skip: usize, delete_early: bool) -> bool {
    let case = format!("{fault:?} at request {skip}, deleted early: {delete_early}");
    world.api.inject("", skip, fault.clone());
    world.create("m");
    let is_early = |world: &World<A>| delete_early && !world.api.has_faults();
    watch(&mut world, &case, |world| is_early(world) || world.status("m") == "running");
    if !is_early(&world) {
        world.api.deliver_delayed();
        world.run(3);
        assert_eq!(world.rented(), 1, "VPS-1, {case}");
    }
    world.on("remove", "m");
    watch(&mut world, &case, |world| world.records() == 0);
    world.api.deliver_delayed();
    assert_eq!(world.rented(), 0, "VPS-1, {case}");
    let happened = !world.api.has_faults();
    assert_eq!(
        world.kills,
        usize::from(happened && !matches!(fault, Fault::LoseResponse)),
        "{case}"
    );
    happened
}

fn at_every_request<A: Api>(world: impl Fn() -> World<A>) {
    for fault in &FAULTS {
        for delete_early in [false, true] {
            let requests =
                (0..).take_while(|skip| trial(world(), fault, *skip, delete_early)).count();
            assert!(requests >= 6, "only {requests} requests were interrupted");
        }
    }
}

#[test]
fn hetzner_cloud_keeps_one_machine_for_a_record() {
    at_every_request(cloud);
}

#[test]
fn proxmox_keeps_one_machine_for_a_record() {
    at_every_request(proxmox);
}

#[test]
fn robot_keeps_one_claimed_server_for_a_record() {
    at_every_request(|| robot(2, "AX41"));
}

#[test]
fn robot_keeps_one_ordered_server_for_a_record() {
    at_every_request(|| robot(0, "EX44"));
}

#[test]
fn a_replica_that_lost_its_lease_does_not_call_the_provider() {
    use futures::FutureExt;
    let world = cloud();
    world.create("m");
    let stale = world.begin("machine//m");
    world.bench.store.advance(60_000);
    let before = world.api.count("");
    assert!(stale.now_or_never().unwrap().is_err());
    assert_eq!(world.api.count(""), before);
}
