//! The protocol of a pair, in memory.

mod disk;
mod lag;
mod machine;
mod tls;
mod world;

use palisade_node_config::failover::{Phase, ProblemKind, Progress, Role};
use palisade_proto::agent::NodeSpec;

use self::world::{A, B, Order, World, primary, standby};
use super::storage::ErrorKind;

fn assert_never_stopped(world: &World) {
    assert!(world.machines[A].runs());
    assert_eq!(world.machines[A].state().start_count, 1);
}

#[test]
fn a_node_without_a_pair_neither_listens_nor_reports() {
    let mut world = World::new();
    world.offer(A, NodeSpec::default());
    world.pass(10);
    let wires = world.wires();
    assert!(wires.listeners[A].is_none() && wires.reports[A].is_none());
}

#[test]
fn only_changes_are_sent_and_old_rounds_go() {
    let world = World::paired();
    world.write(A, "second");
    world.pass(30);

    assert_eq!(world.were_full(B), [true, false]);
    for node in [A, B] {
        assert_eq!(world.copies(node), ["second", "second"]);
        assert_eq!(world.report(node).problem, None);
    }
    assert!(world.report(B).age_ms.unwrap() <= 5000);
}

#[test]
fn either_agent_can_restart_without_a_quorum() {
    let mut world = World::paired();
    world.wires().leased_term = None;
    for node in [A, B] {
        world.stop_agent(node);
        world.pass(8);
        world.start_agent(node);
        world.pass(30);
    }
    assert_never_stopped(&world);
}

#[test]
fn a_primary_outlives_its_standby_and_a_replica() {
    let mut world = World::paired();
    world.stop_agent(B);
    world.stop_agent(A);
    world.pass(8);
    world.start_agent(A);
    world.pass(10);
    assert_eq!(world.report(A).problem, None);

    world.pass(30);
    assert_eq!(world.report(A).problem.unwrap().kind, ProblemKind::Unreachable);
    assert_never_stopped(&world);
}

#[test]
fn an_isolated_primary_stops_until_it_is_confirmed() {
    let world = World::paired();
    world.wires().leased_term = None;
    world.wires().is_muted = [true; 2];
    world.pass(15);
    assert!(!world.machines[A].runs(), "STANDBY-1");
    world.pass(30);
    assert_eq!(world.machines[A].state().start_count, 1, "STANDBY-1");

    world.wires().is_muted = [false; 2];
    world.pass(6);
    assert!(world.machines[A].runs());
}

#[test]
fn a_primary_without_a_standby_needs_no_lease() {
    let mut world = World::paired();
    world.order(A, Order { has_peer: false, ..primary(2) });
    world.pass(40);
    assert_never_stopped(&world);
}

#[test]
fn no_round_is_served_before_a_lease_of_its_term() {
    let mut world = World::paired();
    world.wires().is_muted[A] = true;
    world.order(A, primary(2));
    world.order(B, standby(2));
    world.pass(8);

    let report = world.report(B);
    assert_eq!((report.round.unwrap().term, report.age_ms), (1, None), "STANDBY-7");
    assert_never_stopped(&world);
}

#[test]
fn a_takeover_has_one_writer_whichever_calls_are_lost() {
    for is_muted in [[false, false], [true, false], [false, true], [true, true]] {
        let mut world = World::paired();
        world.machines[A].state().is_stubborn = true;
        world.wires().is_muted = is_muted;
        world.decide_takeover();
        world.write(A, "late");

        let age_ms = world.promote_when_sealed().age_ms.unwrap();
        assert_eq!(world.read(B, "data"), if is_muted[B] { "first" } else { "late" });
        assert_eq!(age_ms > 17_000, is_muted[B], "STANDBY-3");
        world.pass(20);
    }
}

#[test]
fn a_restart_gains_a_primary_no_time() {
    let mut world = World::paired();
    world.decide_takeover();
    world.stop_agent(A);
    world.pass(10);
    world.start_agent(A);
    world.promote_when_sealed();
    world.pass(20);
}

#[test]
fn a_restarted_standby_waits_again_and_remembers_its_age() {
    let mut world = World::paired();
    world.stop_agent(A);
    world.decide_takeover();
    world.pass(10);
    world.stop_agent(B);
    world.start_agent(B);
    world.pass(18);
    assert_eq!(world.report(B).progress, Progress::Ready, "STANDBY-2");
    let age_ms = world.promote_when_sealed().age_ms.unwrap();
    assert!((19_000..25_000).contains(&age_ms), "STANDBY-3: {age_ms}");
}

#[test]
fn without_a_limit_on_leases_a_standby_that_restarts_before_a_takeover_knows_no_age() {
    let mut world = World::paired();
    world.stop_agent(A);
    world.stop_agent(B);
    world.start_agent(B);
    world.pass(5);
    world.decide_takeover();
    assert_eq!(world.promote_when_sealed().age_ms, None, "STANDBY-3");
}

#[test]
fn a_takeover_that_was_given_up_does_not_count_in_the_next_term() {
    let mut world = World::paired();
    world.decide_takeover();
    world.pass(1);
    world.enter(2, A);

    world.wires().leased_term = None;
    world.pass(30);
    assert_eq!(world.report(B).progress, Progress::Ready);
    assert_never_stopped(&world);
}

#[test]
fn half_a_round_is_not_promoted() {
    let mut world = World::paired();
    world.disks[B].with("log", |log| log.fault = Some(ErrorKind::Full));
    world.write(A, "second");
    world.pass(30);
    assert_eq!(world.report(B).problem.unwrap().kind, ProblemKind::NoSpace);
    assert_never_stopped(&world);

    world.decide_takeover();
    world.promote_when_sealed();
    assert_eq!([world.read(B, "data"), world.read(B, "log")], ["first", "first"], "STANDBY-3");
}

#[test]
fn a_former_primary_keeps_its_unsent_writes_and_follows_incrementally() {
    let mut world = World::paired();
    world.wires().is_muted = [true; 2];
    world.write(A, "unsent");
    world.decide_takeover();
    world.promote_when_sealed();
    world.write(B, "newer");

    world.wires().is_muted = [false; 2];
    world.enter(3, B);
    assert_eq!(world.read(A, "data-unsent"), "unsent", "STANDBY-4");
    assert!(!world.report(A).has_unsent);
    assert_eq!(world.copies(A), ["newer", "newer"]);
    assert_eq!(world.were_full(A), [false]);
}

#[test]
fn a_planned_switch_waits_for_a_slow_stop_and_loses_nothing() {
    let mut world = World::paired();
    let phase = Phase::Switch(7);
    world.machines[A].state().is_stubborn = true;
    world.order(A, Order { phase, has_instance: false, ..primary(1) });
    world.order(B, Order { phase, ..standby(1) });
    world.pass(30);
    assert_never_stopped(&world);
    assert_eq!(world.report(B).progress, Progress::Ready);

    world.write(A, "last");
    world.machines[A].end_run();
    world.pass(1);
    assert_eq!(world.report(B).progress, Progress::Switched(7));
    world.order(A, Order { phase, ..primary(1) });
    world.pass(5);
    assert!(!world.machines[A].runs());

    world.enter(2, B);
    assert!(world.machines[B].runs());
    assert_eq!([world.read(B, "data"), world.read(A, "data-unsent")], ["last", ""]);
}

#[test]
fn a_planned_switch_waits_for_a_task_that_left_the_spec_under_an_earlier_agent() {
    let mut world = World::paired();
    world.machines[A].state().is_stubborn = true;
    world.order(A, Order { has_instance: false, ..primary(1) });
    world.stop_agent(A);
    world.start_agent(A);

    let phase = Phase::Switch(7);
    world.order(A, Order { phase, has_instance: false, ..primary(1) });
    world.order(B, Order { phase, ..standby(1) });
    world.pass(5);
    assert!(world.machines[A].runs());
    assert_eq!(world.report(B).progress, Progress::Ready, "HA-1");

    world.machines[A].end_run();
    world.pass(2);
    assert_eq!(world.report(B).progress, Progress::Switched(7));
}

#[test]
fn a_section_from_before_a_promotion_changes_no_disk() {
    let mut world = World::paired();
    world.decide_takeover();
    world.promote_when_sealed();
    world.enter(3, B);
    world.write(B, "newer");

    world.enter(1, A);
    assert!(!world.machines[A].runs(), "STANDBY-5");
    assert_eq!([world.read(A, "data"), world.read(B, "data")], ["", "newer"]);
    let report = world.report(B);
    assert_eq!((report.term, report.role), (3, Role::Primary));
    assert_eq!(report.problem.unwrap().kind, ProblemKind::StaleTerm);
}

#[test]
fn damage_leads_to_a_full_copy_and_a_cut_connection_does_not() {
    let world = World::paired();
    world.wires().frames_max = Some(3);
    world.write(A, "second");
    world.pass(20);
    assert_eq!(world.copies(B), ["first", "first"]);
    world.wires().frames_max = None;
    world.pass(10);
    assert_eq!(world.were_full(B), [true, false]);

    world.disks[B].with("log", |log| log.fault = Some(ErrorKind::Damaged));
    world.write(A, "third");
    world.pass(10);
    assert_eq!(world.were_full(B), [true, false, true]);
    assert_eq!(world.copies(B), ["third", "third"]);
}

#[test]
fn a_new_volume_costs_the_others_no_copy() {
    let world = World::paired();
    world.disks[B].with("log", |log| log.rounds.clear());
    world.wires().frames_max = Some(3);
    world.write(A, "second");
    world.pass(20);
    assert_eq!(world.copies(B), ["first"]);

    world.wires().frames_max = None;
    world.pass(10);
    assert_eq!(world.copies(B), ["second", "second"]);
}

#[test]
fn a_comparison_replaces_only_a_copy_that_differs() {
    for (text, transfers) in [("first", 1), ("wrong", 2)] {
        let world = World::paired();
        world.disks[B].with("log", |log| {
            log.rounds.last_entry().unwrap().insert(text.to_owned());
        });
        world.pass(100);

        assert_eq!(world.were_full(B), vec![true; transfers]);
        assert_eq!(world.copies(B), ["first", "first"]);
        let report = world.report(B);
        assert!(report.age_ms.is_some() && report.problem.is_none(), "{report:?}");
    }
}

#[test]
fn only_the_peer_of_the_term_is_answered() {
    let world = World::paired();
    let node = world.wires().listeners[A].clone().unwrap();
    let admits = |caller: &str, term: u64| {
        let request = format!(r#"{{"pair": "pair", "term": {term}, "question": "listRounds"}}"#);
        node.admit(caller, request.as_bytes()).is_ok()
    };
    assert_eq!([admits("1", 1), admits("2", 1), admits("1", 2)], [true, false, false], "STANDBY-6");
    assert!(node.admit("1", b"{").is_err());
}
