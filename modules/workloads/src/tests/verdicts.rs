//! When a workload is done, waiting or failed.

use palisade_contract::{
    node::{InstancePhase, NodePhase},
    verdict::{Goal, Reason, State, Verdict},
};
use palisade_state::json::from_value;
use serde_json::json;

use super::{
    World,
    cluster::{Cluster, spec},
    web, with,
};

fn verdict(world: &World, version: Option<u64>, goal: Goal) -> Verdict {
    let input = json!({"workload": "web", "version": version, "goal": goal});
    from_value(&world.call("workloads.verdict", input).unwrap()).unwrap()
}

fn settled(cluster: &Cluster, version: u64) -> Verdict {
    verdict(&cluster.world, Some(version), Goal::Settled)
}

fn running(count: u32) -> World {
    let world = World::new(&["a"]);
    world.apply(web(count));
    world.settle(&["a"]);
    world
}

#[test]
fn a_version_is_done_when_its_rollout_is_and_until_it_is_superseded() {
    let cluster = Cluster::running(&json!({}));
    assert_eq!(settled(&cluster, 1).summary, "web: 3 of 3 healthy");

    cluster.apply(spec("v2", &json!({})));
    assert_eq!(settled(&cluster, 1).reason, Reason::Superseded);
    assert_eq!(settled(&cluster, 2).reason, Reason::Progressing);
    cluster.act("pause");
    assert_eq!(settled(&cluster, 2).reason, Reason::Paused);
    cluster.act("resume");
    cluster.pass(40);
    assert_eq!(settled(&cluster, 2).state, State::Done);
    cluster.call("verdict", &json!({"version": 3})).unwrap_err();
}

#[test]
fn only_a_halt_fails_a_rollout_and_it_does_not_fail_a_scale() {
    let cluster = Cluster::running(&json!({}));
    cluster.apply(spec("missing", &json!({})));
    assert_eq!(settled(&cluster, 2).reason, Reason::Stalled);

    cluster.pass(5);
    let halted = settled(&cluster, 2);
    assert!(halted.state == State::Failed && halted.suspect.is_some(), "{halted:?}");
    assert_eq!(
        halted.explanation.unwrap().detail,
        "web: the rollout of version 2 halted; healthy instances of earlier versions: 3"
    );
    let scaled = verdict(&cluster.world, None, Goal::Settled);
    assert_eq!(
        (scaled.state, scaled.summary.as_str()),
        (State::Done.into(), "web: 3 of 3 healthy (rollout: halted)")
    );
}

#[test]
fn a_reverted_version_has_failed_although_the_workload_runs() {
    let cluster = Cluster::running(&json!({}));
    cluster.apply(spec("missing", &json!({"update": {"autoRevert": true}})));
    cluster.pass(20);
    let reverted = settled(&cluster, 2);
    assert_eq!(reverted.reason, Reason::Reverted);
    assert_eq!(
        reverted.explanation.unwrap().detail,
        "web: version 2 failed and was reverted to version 1"
    );
    assert_eq!(settled(&cluster, 3).state, State::Done);
}

#[test]
fn healthy_canaries_wait_for_promotion() {
    let cluster = Cluster::running(&json!({}));
    cluster.apply(spec("v2", &json!({"update": {"canary": 1}})));
    cluster.pass(12);
    assert_eq!(settled(&cluster, 2).reason, Reason::AwaitingPromotion);
}

#[test]
fn each_end_of_a_first_instance_has_its_reason() {
    for (program, mode, reason) in [
        ("missing", "always", Reason::CannotStart),
        ("fail", "always", Reason::Crashed),
        ("fail", "never", Reason::Ended),
        ("hang", "always", Reason::Progressing),
        ("done", "never", Reason::Reached),
    ] {
        let cluster = Cluster::new(&["a"]);
        let restart = json!({"restart": {"mode": mode}});
        cluster.apply(spec(program, &restart));
        cluster.pass(2);
        assert_eq!(settled(&cluster, 1).reason, reason, "{program}");

        // That end says nothing about the next run, or about the next version.
        cluster.world.call("workloads.restart", json!({"workload": "web"})).unwrap();
        assert_eq!(verdict(&cluster.world, None, Goal::Restarted).reason, Reason::Restarting);
        cluster.world.apply(spec("v2", &restart));
        let next = settled(&cluster, 2);
        assert!(next.state == State::Waiting && next.explanation.is_none(), "{next:?}");
    }
}

#[test]
fn a_failure_names_the_instance_and_keeps_a_workload_that_serves() {
    let world = World::new(&["a"]);
    world.answer(
        |name| if name == "web-2" { InstancePhase::Failed } else { InstancePhase::Healthy },
    );
    world.apply(web(2));
    world.settle(&["a"]);
    let explanation = verdict(&world, Some(1), Goal::Settled).explanation.unwrap();
    assert_eq!(explanation.detail, "web: 1 of 2 instances failed");
    assert_eq!(explanation.notes, ["web-2 on a: failed: no reason given"]);
    assert_eq!(
        explanation.hint,
        "`palisade instance logs web-2` shows its output; apply a corrected spec"
    );
}

#[test]
fn a_lack_of_room_suggests_removing_only_a_new_workload() {
    let big = with(web(2), &json!({"resources": {"cpumem": {"cpu-request": 64}}}));
    for (world, reason) in [(World::new(&["a"]), Reason::NoRoom), (running(2), Reason::Blocked)] {
        let version = world.apply(big.clone())["version"].as_u64();
        world.settle(&["a"]);
        let found = verdict(&world, version, Goal::Settled);
        assert_eq!(found.reason, reason);
        let explanation = found.explanation.unwrap();
        assert!(explanation.notes[0].starts_with("a: "), "{explanation:?}");
        assert_eq!(explanation.hint.contains("workload rm"), reason == Reason::NoRoom);
    }
}

#[test]
fn a_goal_is_reached_only_when_the_agent_has_reported_it() {
    for (method, input, goal) in [
        ("workloads.restart", json!({"workload": "web"}), Goal::Restarted),
        ("workloads.stop", json!({"workload": "web"}), Goal::Stopped),
        ("workloads.scale", json!({"workload": "web", "count": 1}), Goal::Settled),
    ] {
        let world = running(2);
        world.call(method, input).unwrap();
        assert_eq!(verdict(&world, None, goal).state, State::Waiting, "{method}");
        world.settle(&[]);
        assert_eq!(verdict(&world, None, goal).state, State::Waiting, "{method}");
        world.settle(&["a"]);
        assert_eq!(verdict(&world, None, goal).state, State::Done, "{method}");
    }
}

#[test]
fn a_wait_for_a_start_or_a_stop_fails_after_the_opposite() {
    let world = running(2);
    for (method, goals) in [
        ("workloads.stop", &[Goal::Settled, Goal::Restarted][..]),
        ("workloads.start", &[Goal::Stopped]),
    ] {
        world.call(method, json!({"workload": "web"})).unwrap();
        for &goal in goals {
            let found = verdict(&world, None, goal);
            assert_eq!(
                (found.state, found.reason),
                (State::Failed.into(), Reason::Superseded),
                "{goal:?}"
            );
        }
    }
}

#[test]
fn a_lost_instance_that_has_been_replaced_is_not_waited_for() {
    let cluster = Cluster::running(&json!({}));
    cluster.fail_node("b", NodePhase::Lost);
    cluster.pass(5);
    assert_eq!(settled(&cluster, 1).state, State::Done);
}

#[test]
fn a_workload_that_matches_no_node_gets_a_warning() {
    let world = World::new(&[]);
    world.apply(json!({"name": "web", "mode": "perNode", "task": {"command": ["server"]}}));
    let found = verdict(&world, Some(1), Goal::Settled);
    assert_eq!(found.reason, Reason::NoNode);
    assert!(found.remarks[0].starts_with("warning: web: no ready node matches"), "{found:?}");
}
