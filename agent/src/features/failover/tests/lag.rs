//! The wait and the lag of a standby whose primary's leases have a limit.

use palisade_node_config::failover::{LeaseLimit, Phase, Progress};

use super::world::{A, B, Order, World, standby};

const NO_LEASES: LeaseLimit = LeaseLimit::new(1, 0);

/// The primary runs on promises, and only its watchdog can stop it.
fn on_promises() -> World {
    let mut world = World::paired();
    world.machines[A].state().is_stubborn = true;
    world.wires().leased_term = None;
    world.order(B, Order { lease_limit: Some(NO_LEASES), ..standby(1) });
    world.pass(20);
    world
}

fn take_over(world: &mut World, lease_limit: Option<LeaseLimit>) {
    world.order(B, Order { phase: Phase::Takeover, lease_limit, ..standby(1) });
}

fn restart_standby(world: &mut World) {
    world.stop_agent(B);
    world.pass(100);
    world.start_agent(B);
    world.pass(5);
}

#[test]
fn the_wait_counts_from_the_last_promise_and_lease_or_is_in_full() {
    for (limit, seconds) in [
        (Some(NO_LEASES), 9),
        (Some(LeaseLimit::new(1, 5000)), 15),
        (Some(LeaseLimit::new(1, 50_000)), 19),
        (Some(LeaseLimit::new(2, 0)), 19),
        (None, 19),
    ] {
        let mut world = on_promises();
        world.wires().is_muted = [true; 2];
        world.pass(10);
        take_over(&mut world, limit);

        world.pass(seconds - 3);
        assert_eq!(world.report(B).progress, Progress::Ready, "STANDBY-2: {limit:?}");
        world.pass(4);
        assert_eq!(world.report(B).progress, Progress::Sealed, "{limit:?}");
        world.promote_when_sealed();
    }
}

#[test]
fn time_in_which_the_primary_cannot_have_run_is_no_lag() {
    for restarts in 0..3 {
        let mut world = on_promises();
        world.wires().is_muted = [true; 2];
        for _ in 0..restarts {
            restart_standby(&mut world);
        }
        world.pass(100);

        take_over(&mut world, Some(NO_LEASES));
        let age_ms = world.promote_when_sealed().age_ms.unwrap();
        assert!((17_000..30_000).contains(&age_ms), "STANDBY-3: {age_ms}");
    }
}

#[test]
fn a_restart_hides_no_promise_that_came_after_the_last_round() {
    let mut world = on_promises();
    world.wires().is_muted[B] = true;
    world.pass(60);
    assert!(world.machines[A].runs());
    world.wires().is_muted[A] = true;
    restart_standby(&mut world);

    take_over(&mut world, Some(NO_LEASES));
    assert!(world.promote_when_sealed().age_ms.unwrap() > 77_000, "STANDBY-8");
}

#[test]
fn a_bound_from_before_a_restart_ends_with_a_promise_or_a_new_limit() {
    for (is_primary_muted, limit) in [(false, NO_LEASES), (true, LeaseLimit::new(2, 0))] {
        let mut world = on_promises();
        world.wires().is_muted = [is_primary_muted, true];
        restart_standby(&mut world);
        world.wires().is_muted = [true; 2];
        restart_standby(&mut world);

        take_over(&mut world, Some(limit));
        assert_eq!(world.promote_when_sealed().age_ms, None, "STANDBY-8");
    }
}
