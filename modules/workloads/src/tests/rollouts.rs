//! Rollouts over time: `minHealthy`, halts, reverts, canaries, pauses, rollbacks and stopping first.

use palisade_contract::{Code, node::NodePhase};
use serde_json::{Value, json};

use super::cluster::{Cluster, spec};

fn none() -> Value {
    json!({})
}

fn update(settings: &Value) -> Value {
    json!({ "update": settings })
}

/// Three good instances of `v1`, and a halted rollout of `crash`.
fn halted() -> Cluster {
    let cluster = Cluster::running(&none());
    cluster.apply(spec("crash", &none()));
    assert_eq!(cluster.pass(10), 3);
    assert_eq!(cluster.state(), "halted");
    cluster
}

#[test]
fn a_first_deployment_and_a_scale_up_do_not_wait() {
    let cluster = Cluster::running(&none());
    assert_eq!((cluster.world.phase("web"), cluster.state()), ("running".into(), "none".into()));
    cluster.call("scale", &json!({"count": 5})).unwrap();
    assert_eq!((cluster.world.phase("web"), cluster.world.ready()), ("running".into(), 5));
}

#[test]
fn each_new_instance_must_stay_healthy_before_an_old_one_goes() {
    let cluster = Cluster::running(&none());
    cluster.apply(spec("v2", &none()));
    let revision = cluster.world.workload("web")["revision"].clone();
    cluster.pass(9);
    assert_eq!(cluster.programs(), ["v1", "v1", "v1", "v2"]);
    cluster.pass(1);
    assert_eq!(cluster.programs(), ["v1", "v1", "v2", "v2"]);
    assert_eq!(cluster.status()["message"], "1 of 3 instances are up to date and healthy");
    assert_eq!(cluster.pass(20), 3);
    assert_eq!(cluster.programs(), ["v2"; 3]);
    assert_eq!(
        (cluster.world.phase("web"), cluster.state()),
        ("running".into(), "complete".into())
    );
    assert_eq!(cluster.world.workload("web")["revision"], revision, "If-Match stays valid");
    cluster.world.books_balance();
}

#[test]
fn a_version_that_crashes_late_replaces_no_good_instance() {
    let cluster = halted();
    assert_eq!(cluster.pass(60), 3);
    assert_eq!(cluster.programs(), ["crash", "v1", "v1", "v1"]);
    let status = cluster.status();
    assert_eq!(status["phase"], "degraded");
    let reason = "the rollout of version 2 halted: web-4 keeps crashing: exited with code 3";
    assert_eq!(status["message"], reason);
    let events = cluster.world.events();
    assert_eq!(events.iter().filter(|kind| *kind == "workload.rollout.halted").count(), 1);
}

#[test]
fn one_crash_only_restarts_the_wait() {
    let cluster = Cluster::running(&json!({"count": 1}));
    cluster.apply(spec("crash-once", &json!({"count": 1})));
    cluster.pass(12);
    assert_eq!(cluster.programs(), ["crash-once", "v1"]);
    cluster.pass(1);
    assert_eq!(
        (cluster.programs(), cluster.state()),
        (vec!["crash-once".into()], "complete".into())
    );
}

#[test]
fn every_kind_of_failure_halts() {
    let settings = json!({"update": {"healthDeadline": "20s"}, "restart": {"mode": "never"}});
    for (program, reason) in [
        ("missing", "web-4 failed"),
        ("fail", "web-4 failed: exited with code 3"),
        ("done", "web-4 exited: exited with code 0"),
        ("hang", "web-4 did not become healthy within update.healthDeadline"),
    ] {
        let cluster = Cluster::running(&none());
        cluster.apply(spec(program, &settings));
        assert_eq!(cluster.pass(21), 3);
        assert_eq!(cluster.status()["rollout"]["halt"]["reason"], reason);
    }
}

#[test]
fn an_instance_on_a_silent_node_does_not_count_as_good() {
    let cluster = Cluster::running(&json!({"count": 1}));
    cluster.apply(spec("v2", &json!({"count": 1, "placement": {"includes": ["b"]}})));
    cluster.fail_node(&cluster.world.shown()["web-2"].0, NodePhase::Unhealthy);
    cluster.pass(20);
    assert_eq!(cluster.programs(), ["v1"]);
}

#[test]
fn a_halted_rollout_restores_lost_instances_and_scales_on_the_good_version() {
    let cluster = halted();
    cluster.fail_node("b", NodePhase::Lost);
    assert_eq!(cluster.programs(), ["crash", "v1", "v1", "v1"]);
    let scaled = cluster.call("scale", &json!({"count": 4})).unwrap();
    assert_eq!(scaled["plan"]["replace"], json!([]));
    assert_eq!(cluster.programs(), ["crash", "v1", "v1", "v1", "v1"]);
    cluster.call("scale", &json!({"count": 2})).unwrap();
    assert_eq!(cluster.programs(), ["v1", "v1"]);
    cluster.call("scale", &json!({"count": 0})).unwrap();
    assert_eq!((cluster.programs().len(), cluster.state()), (0, "halted".into()));
}

#[test]
fn neither_a_stop_nor_a_label_lifts_a_halt() {
    let cluster = halted();
    cluster.act("stop");
    cluster.act("start");
    assert_eq!(cluster.programs(), ["crash", "v1", "v1", "v1"]);
    cluster.apply(spec("crash", &json!({"labels": {"a": "b"}})));
    assert_eq!((cluster.pass(30), cluster.state()), (3, "halted".into()));
    assert_eq!(cluster.programs().iter().filter(|program| *program == "v1").count(), 3);
}

#[test]
fn a_long_stop_does_not_count_against_the_deadline() {
    let settings = update(&json!({"healthDeadline": "5s"}));
    let cluster = Cluster::running(&settings);
    cluster.apply(spec("v2", &settings));
    cluster.act("stop");
    cluster.pass(20);
    cluster.behave("v2", "hang");
    cluster.act("start");
    cluster.pass(2);
    cluster.behave("v2", "v2");
    cluster.pass(11);
    assert_eq!(cluster.state(), "complete");
}

#[test]
fn resuming_a_halted_rollout_tries_again() {
    let cluster = halted();
    cluster.act("resume");
    assert_eq!((cluster.pass(10), cluster.state()), (3, "halted".into()));
    cluster.behave("crash", "fixed");
    cluster.act("resume");
    assert_eq!(cluster.pass(31), 3);
    assert_eq!(cluster.programs(), ["crash"; 3]);
    assert_eq!(
        cluster.history(),
        ["apply: -", "apply: halted", "resume: halted", "resume: complete"]
    );
}

#[test]
fn a_second_bad_version_takes_the_place_of_the_first_and_of_no_good_instance() {
    let cluster = Cluster::running(&none());
    // The unproven instance gets the lowest number.
    cluster.apply(spec("v2", &update(&json!({"minHealthy": "0s"}))));
    cluster.apply(spec("crash", &none()));
    cluster.apply(spec("hang", &none()));
    assert_eq!(cluster.pass(10), 3);
    assert_eq!(cluster.programs(), ["hang", "v2", "v2", "v2"]);
}

#[test]
fn auto_revert_keeps_the_processes_that_still_serve() {
    let cluster = Cluster::running(&none());
    let before = cluster.processes();
    cluster.apply(spec("crash", &update(&json!({"autoRevert": true}))));
    assert_eq!(cluster.pass(10), 3);
    assert_eq!(cluster.processes(), before);
    let status = cluster.status();
    assert_eq!(status["phase"], "running");
    let revert = &status["rollout"]["revert"];
    assert_eq!((&revert["from"], &revert["to"]), (&json!(2), &json!(1)));
    assert_eq!(cluster.history(), ["apply: -", "apply: halted", "autoRevert to 1: complete"]);
}

#[test]
fn a_revert_that_fails_is_not_reverted() {
    let settings = update(&json!({"autoRevert": true, "maxSurge": 0, "maxUnavailable": 3}));
    let cluster = Cluster::running(&settings);
    cluster.behave("v1", "crash");
    cluster.apply(spec("crash", &settings));
    cluster.pass(40);
    assert_eq!(cluster.history(), ["apply: -", "apply: halted", "autoRevert to 1: halted"]);
}

#[test]
fn auto_revert_needs_a_version_that_worked() {
    let cluster = Cluster::new(&["a"]);
    cluster.apply(spec("missing", &none()));
    cluster.apply(spec("crash", &update(&json!({"autoRevert": true}))));
    cluster.pass(10);
    assert_eq!(cluster.history(), ["apply: -", "apply: halted"]);
    // With no old instance to protect, it completes when the cause goes away.
    cluster.behave("crash", "fixed");
    cluster.pass(11);
    assert_eq!(cluster.state(), "complete");
}

#[test]
fn canaries_run_beside_the_old_instances_until_they_are_promoted() {
    let settings = update(&json!({"canary": 2}));
    let cluster = Cluster::running(&settings);
    assert_eq!(cluster.programs(), ["v1"; 3]);
    cluster.apply(spec("v2", &settings));
    assert_eq!(cluster.state(), "progressing");
    cluster.pass(60);
    assert_eq!(cluster.state(), "awaitingPromotion");
    assert_eq!(cluster.programs(), ["v1", "v1", "v1", "v2", "v2"]);
    cluster.fail_node("a", NodePhase::Lost);
    assert_eq!(cluster.programs(), ["v1", "v1", "v1", "v2", "v2"]);
    assert_eq!(cluster.act("promote")["change"], "updated");
    assert_eq!(cluster.act("promote")["change"], "unchanged");
    assert_eq!(cluster.pass(21), 3);
    assert_eq!((cluster.programs(), cluster.state()), (vec!["v2".into(); 3], "complete".into()));
}

#[test]
fn a_canary_that_starts_to_crash_cannot_be_promoted_and_going_back_needs_no_promotion() {
    let settings = update(&json!({"canary": 1}));
    let cluster = Cluster::running(&settings);
    let before = cluster.processes();
    cluster.apply(spec("v2", &settings));
    cluster.pass(11);
    cluster.behave("v2", "crash");
    cluster.pass(7);
    let refused = cluster.call("promote", &none()).unwrap_err();
    assert_eq!(refused.code, Code::InvalidState);
    cluster.apply(spec("v1", &settings));
    assert_eq!((cluster.processes(), cluster.state()), (before, "complete".into()));
}

#[test]
fn a_paused_rollout_replaces_nothing_until_it_is_resumed() {
    let cluster = Cluster::running(&none());
    assert_eq!(cluster.call("pause", &none()).unwrap_err().code, Code::InvalidState);
    cluster.apply(spec("v2", &none()));
    assert_eq!(cluster.act("pause")["status"]["rollout"]["state"], "paused");
    cluster.pass(60);
    assert_eq!(cluster.programs(), ["v1", "v1", "v1", "v2"]);
    cluster.act("resume");
    assert_eq!(cluster.pass(21), 3);
    assert_eq!(cluster.programs(), ["v2"; 3]);
}

#[test]
fn a_rollback_skips_failed_versions_and_keeps_the_count() {
    let cluster = Cluster::running(&none());
    assert_eq!(cluster.call("rollback", &none()).unwrap_err().code, Code::InvalidState);
    cluster.apply(spec("crash", &none()));
    cluster.pass(10);
    cluster.call("scale", &json!({"count": 4})).unwrap();
    cluster.apply(spec("v4", &json!({"count": 2})));
    cluster.pass(21);
    assert_eq!(cluster.programs(), ["v4"; 2]);
    cluster.act("rollback");
    assert_eq!(cluster.pass(21), 2);
    assert_eq!(cluster.programs(), ["v1"; 2]);
    cluster.call("rollback", &json!({"to": 4})).unwrap();
    cluster.pass(21);
    assert_eq!(cluster.programs(), ["v4"; 2]);
    assert_eq!(cluster.history()[4..], ["rollback to 1: complete", "rollback to 4: complete"]);
    assert_eq!(cluster.call("rollback", &json!({"to": 9})).unwrap_err().code, Code::NotFound);
}

#[test]
fn a_rollback_of_a_halted_rollout_only_removes_the_bad_instance() {
    let cluster = halted();
    let plan = &cluster.act("rollback")["plan"];
    assert_eq!(plan["stay"], json!(["web-1", "web-2", "web-3"]));
    assert_eq!(plan["stop"], json!(["web-4"]));
    assert_eq!(cluster.world.names(), ["web-1", "web-2", "web-3"]);
    assert_eq!(cluster.world.phase("web"), "running");
}

fn fixed_port(count: u32, cpus: u32) -> Value {
    let resources = json!({"cpumem": {"cpu-request": cpus}});
    json!({"count": count, "ports": [{"name": "http", "port": 8080}], "resources": resources})
}

#[test]
fn a_fixed_port_without_a_spare_node_stops_one_old_instance_at_a_time() {
    for surge in [1, 2] {
        let mut settings = fixed_port(2, 3);
        settings["update"] = json!({ "maxSurge": surge });
        let cluster = Cluster::running(&settings);
        cluster.apply(spec("v2", &settings));
        assert_eq!(cluster.pass(9), 2);
        assert_eq!(cluster.programs(), ["v1", "v2"]);
        assert_eq!(cluster.state(), "progressing");
        assert_eq!(cluster.pass(12), 1);
        assert_eq!(
            (cluster.programs(), cluster.state()),
            (vec!["v2".into(); 2], "complete".into())
        );
        cluster.world.books_balance();
    }
}

#[test]
fn a_fixed_port_with_a_spare_node_loses_no_capacity() {
    let cluster = Cluster::new(&["a", "b", "c"]);
    cluster.apply(spec("v1", &fixed_port(2, 1)));
    cluster.apply(spec("v2", &fixed_port(2, 1)));
    assert_eq!(cluster.programs(), ["v1", "v1", "v2"]);
    assert_eq!((cluster.pass(21), cluster.state()), (2, "complete".into()));
}

#[test]
fn no_instance_is_stopped_for_a_version_that_would_not_fit_in_its_place() {
    let mut elsewhere = fixed_port(2, 1);
    elsewhere["placement"] = json!({"includes": ["nowhere"]});
    for changes in [fixed_port(2, 5), elsewhere] {
        let cluster = Cluster::running(&fixed_port(2, 1));
        cluster.apply(spec("v2", &changes));
        assert_eq!((cluster.programs(), cluster.state()), (vec!["v1".into(); 2], "blocked".into()));
        assert!(cluster.status()["message"].as_str().unwrap().contains("update.maxUnavailable"));
    }
}

#[test]
fn a_version_that_crashes_after_stopping_first_is_reverted() {
    let cluster = Cluster::new(&["a"]);
    let mut settings = fixed_port(1, 1);
    settings["update"] = json!({"autoRevert": true});
    cluster.apply(spec("v1", &settings));
    cluster.apply(spec("crash", &settings));
    assert_eq!(cluster.programs(), ["crash"]);
    cluster.pass(20);
    assert_eq!((cluster.programs(), cluster.state()), (vec!["v1".into()], "complete".into()));
}

#[test]
fn an_instance_is_listed_as_stopping_before_its_agent_stops_or_restarts_it() {
    let settings = json!({"count": 1, "shutdownDelay": "5s", "update": {"minHealthy": "0s"}});
    let cluster = Cluster::running(&settings);
    cluster.apply(spec("v2", &settings));
    cluster.pass(4);
    assert_eq!(cluster.world.shown()["web-1"].1, "stopping");
    assert_eq!(cluster.programs(), ["v1", "v2"]);
    cluster.pass(1);
    assert_eq!(cluster.world.names(), ["web-2"]);

    let before = cluster.processes();
    cluster.act("restart");
    cluster.pass(4);
    assert_eq!(cluster.world.shown()["web-2"].1, "stopping");
    assert_eq!(cluster.processes(), before);
    cluster.pass(1);
    assert_eq!(cluster.processes(), [(before[0].0.clone(), 2)]);
    assert_eq!(cluster.world.phase("web"), "running");

    cluster.act("remove");
    assert_eq!(cluster.world.count("workloads"), 0);
}

#[test]
fn a_large_workload_is_rolled_and_relabelled_in_batches() {
    let settings = json!({"count": 450, "update": {"maxSurge": 450, "minHealthy": "1s"}});
    let cluster = Cluster::new(&["a", "b", "c"]);
    cluster.apply(spec("v1", &settings));
    cluster.apply(spec("v2", &settings));
    assert_eq!((cluster.pass(1), cluster.state()), (450, "complete".into()));
    let before = cluster.processes();
    cluster.apply(super::with(spec("v2", &settings), &json!({"labels": {"a": "b"}})));
    assert_eq!(cluster.processes(), before);
}

#[test]
fn a_paused_rollout_is_not_promoted() {
    let cluster = Cluster::running(&none());
    cluster.apply(spec("v2", &json!({"update": {"canary": 1, "minHealthy": "0s"}})));
    cluster.act("pause");
    assert!(cluster.call("promote", &none()).unwrap_err().detail.ends_with("is paused"));
    cluster.act("resume");
    assert_eq!(cluster.state(), "awaitingPromotion");
}

#[test]
fn auto_revert_restores_the_count_unless_the_workload_was_scaled_since() {
    for (scale_to, expected) in [(None, 3), (Some(4), 4)] {
        let cluster = Cluster::running(&none());
        cluster.apply(spec("crash", &json!({"count": 6, "update": {"autoRevert": true}})));
        if let Some(count) = scale_to {
            cluster.call("scale", &json!({"count": count})).unwrap();
        }
        cluster.pass(30);
        assert_eq!(cluster.programs(), vec!["v1"; expected]);
    }
}

#[test]
fn a_new_version_that_exits_with_success_halts_within_seconds() {
    let cluster = Cluster::running(&none());
    cluster.apply(spec("done", &json!({"restart": {"mode": "on-failure"}})));
    assert_eq!((cluster.pass(5), cluster.state()), (3, "halted".into()));
}

#[test]
fn a_lower_count_waits_for_the_promotion_of_its_canary() {
    let smaller = json!({"count": 1, "update": {"canary": 1}});
    for (program, method, input, expected) in [
        ("crash", "rollback", none(), &["v1"; 3][..]),
        ("v2", "promote", none(), &["v2"]),
        ("v2", "scale", json!({"count": 2}), &["v1", "v1", "v2"]),
    ] {
        let cluster = Cluster::running(&none());
        cluster.apply(spec(program, &smaller));
        assert!(cluster.pass(15) >= 3, "{:?}", cluster.programs());
        cluster.call(method, &input).unwrap();
        cluster.pass(15);
        assert_eq!(cluster.programs(), expected);
    }
}
