//! Tests of when a wait ends, and with which result.

use serde_json::json;

use super::*;

fn workload(status: Value) -> Value {
    json!({"name": "hello", "version": 2, "count": 2, "wanted": "up", "status": status})
}

fn instance(name: &str, phase: &str, version: u64) -> Value {
    json!({"id": name, "name": name, "nodeName": "node-1", "version": version,
        "status": {"phase": phase, "code": "", "message": ""}})
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn healthy() -> Watch {
    Watch::new("hello", Goal::Healthy)
}

const FULL: fn() -> Value = || json!({"phase": "running", "healthy": 2, "upToDate": 2});

#[test]
fn a_version_that_was_superseded_is_no_success() {
    let both = [instance("a", "healthy", 2), instance("b", "healthy", 2)];
    let record = workload(FULL());
    let verdict = healthy().of_version(1).judge(Some((&record, &both)), seconds(0));
    let Verdict::Failed(failure) = verdict else { panic!("{verdict:?}") };
    assert_eq!(failure.exit, Exit::Conflict);
    let verdict = healthy().of_version(2).judge(Some((&record, &both)), seconds(0));
    assert!(matches!(verdict, Verdict::Done(_)), "{verdict:?}");
}

#[test]
fn a_lost_instance_that_has_been_replaced_is_not_waited_for() {
    let all = [instance("a", "lost", 2), instance("b", "healthy", 2), instance("c", "healthy", 2)];
    let verdict = healthy().judge(Some((&workload(FULL()), &all[..2])), seconds(0));
    assert!(matches!(verdict, Verdict::Going(_)), "{verdict:?}");
    let verdict = healthy().judge(Some((&workload(FULL()), &all)), seconds(0));
    assert_eq!(verdict, Verdict::Done("hello: 2 of 2 healthy".into()));
}

#[test]
fn instances_of_an_older_version_do_not_count() {
    let both = [instance("a", "healthy", 1), instance("b", "healthy", 2)];
    let half = workload(json!({"phase": "progressing", "healthy": 2, "upToDate": 1}));
    let verdict = healthy().judge(Some((&half, &both)), seconds(0));
    assert_eq!(verdict, Verdict::Going("hello: 2 of 2 healthy, 1 on the latest version".into()));
    let verdict = healthy().judge(Some((&workload(FULL()), &both)), seconds(0));
    assert_eq!(verdict, Verdict::Done("hello: 2 of 2 healthy".into()));
}

#[test]
fn a_restart_is_over_when_every_process_is_another_one() {
    let with_pid = |name: &str, pid: u64| {
        let mut one = instance(name, "healthy", 2);
        one["status"]["pid"] = json!(pid);
        one
    };
    let mut watch = Watch::restarted("hello", &[with_pid("a", 1), with_pid("b", 2)]);
    let seen = [with_pid("a", 7), with_pid("b", 2)];
    let verdict = watch.judge(Some((&workload(FULL()), &seen)), seconds(0));
    assert_eq!(verdict, Verdict::Going("hello: 1 of 2 healthy, 1 to be restarted".into()));
    let seen = [with_pid("a", 7), with_pid("b", 8)];
    let verdict = watch.judge(Some((&workload(FULL()), &seen)), seconds(0));
    assert!(matches!(verdict, Verdict::Done(_)));
}

#[test]
fn one_instance_too_many_is_waited_for() {
    let three = ["a", "b", "c"].map(|name| instance(name, "healthy", 2));
    let verdict = healthy().judge(Some((&workload(FULL()), &three)), seconds(0));
    assert!(matches!(verdict, Verdict::Going(_)));
}

#[test]
fn a_failed_instance_ends_the_wait_only_when_it_stays_so() {
    let mut watch = healthy();
    let record = workload(json!({"phase": "degraded", "healthy": 1, "upToDate": 2}));
    let mut failed = instance("b", "failed", 2);
    failed["status"]["code"] = json!("COMMAND_NOT_FOUND");
    failed["status"]["message"] = json!("the command \"x\" was not found");
    let seen = [instance("a", "healthy", 2), failed];
    let first = watch.judge(Some((&record, &seen)), seconds(0));
    assert_eq!(first, Verdict::Going("hello: 1 of 2 healthy, 1 failed".into()));
    let Verdict::Failed(failure) = watch.judge(Some((&record, &seen)), seconds(2)) else {
        panic!("it goes on")
    };
    assert_eq!(failure.exit, Exit::Error);
    insta::assert_snapshot!(failure, @r#"
    error: hello: 1 of 2 instances failed
      b on node-1: COMMAND_NOT_FOUND: the command "x" was not found
    hint: `palisade instance logs b` shows its output; apply a corrected spec
    "#);
}

#[test]
fn a_crash_loop_ends_the_wait_at_once() {
    let record = workload(json!({"phase": "degraded"}));
    let seen = [instance("a", "crashLoop", 2)];
    assert!(matches!(healthy().judge(Some((&record, &seen)), seconds(0)), Verdict::Failed(_)));
}

#[test]
fn a_placement_failure_gives_a_reason_for_each_node() {
    let mut watch = healthy();
    let record = workload(json!({"phase": "pending", "misfits": [
        {"node": "node-1", "reason": "cpu: 64 wanted, 4 free"},
        {"node": "node-2", "reason": "cordoned"}]}));
    let seen = [instance("a", "pending", 2), instance("b", "pending", 2)];
    assert!(matches!(watch.judge(Some((&record, &seen)), seconds(0)), Verdict::Going(_)));
    let Verdict::Failed(failure) = watch.judge(Some((&record, &seen)), seconds(2)) else {
        panic!("it goes on")
    };
    assert_eq!(failure.exit, Exit::NoRoom);
    insta::assert_snapshot!(failure, @r"
    error: hello: cannot place 2 of 2 instances on any node (0 healthy)
      node-1: cpu: 64 wanted, 4 free
      node-2: cordoned
    hint: they stay pending and start when a node can run them; request fewer resources or instances, or `palisade workload rm hello`
    ");
}

#[test]
fn a_log_adds_only_what_is_new() {
    let failure = Failure::new(Exit::Error, "x").note("a on n: COMMAND_NOT_FOUND: no `y`");
    let log = "shim: /d: COMMAND_NOT_FOUND: no `y`\nabout to fail\nabout to fail\n";
    let notes = log_notes(log, failure).notes;
    assert_eq!(notes, ["a on n: COMMAND_NOT_FOUND: no `y`", "| about to fail"]);
}

#[test]
fn gone_means_not_found() {
    let mut watch = Watch::new("hello", Goal::Gone);
    let record = workload(json!({"phase": "removing"}));
    assert!(matches!(watch.judge(Some((&record, &[])), seconds(0)), Verdict::Going(_)));
    assert_eq!(watch.judge(None, seconds(1)), Verdict::Done("hello was removed".into()));
    assert!(matches!(healthy().judge(None, seconds(0)), Verdict::Failed(_)));
}

#[test]
fn stopped_means_nothing_runs() {
    let mut watch = Watch::new("hello", Goal::Stopped);
    let mut record = workload(json!({"phase": "stopped"}));
    record["wanted"] = json!("offline");
    assert_eq!(Goal::of(&record), Goal::Stopped);
    let up = [instance("a", "stopping", 2)];
    assert!(matches!(watch.judge(Some((&record, &up)), seconds(0)), Verdict::Going(_)));
    let down = [instance("a", "stopped", 2)];
    assert!(matches!(watch.judge(Some((&record, &down)), seconds(0)), Verdict::Done(_)));
}

#[test]
fn a_crash_loop_of_the_old_version_does_not_fail_the_new_one() {
    let seen = [instance("a", "crashLoop", 1), instance("b", "starting", 2)];
    let judged = |up_to_date: u64| {
        healthy().judge(Some((&workload(json!({"upToDate": up_to_date})), &seen)), seconds(0))
    };
    assert!(matches!((judged(0), judged(1)), (Verdict::Going(_), Verdict::Going(_))));
    assert!(matches!(judged(2), Verdict::Failed(_)), "after a scale it stays");
}

#[test]
fn a_completed_instance_is_not_waited_for_unless_it_will_run_again() {
    let ended = |at: &str| {
        ["a", "b"].map(|name| {
            let mut one = instance(name, "exited", 2);
            one["status"]["lastExit"] = json!({"at": at});
            one
        })
    };
    let record = workload(json!({"phase": "stopped", "upToDate": 2}));
    let mut watch = Watch::restarted("hello", &ended("noon"));
    assert!(matches!(watch.judge(Some((&record, &ended("noon"))), seconds(0)), Verdict::Going(_)));
    let verdict = watch.judge(Some((&record, &ended("night"))), seconds(0));
    assert_eq!(verdict, Verdict::Done("hello: 0 of 2 healthy, 2 completed successfully".into()));
}

#[test]
fn a_resize_is_waited_for_and_can_fail() {
    use palisade_plan::instance::{RESIZE_FAILED_TEXT, RESIZING_TEXT};
    let both = [instance("a", "healthy", 2), instance("b", "healthy", 2)];
    let judged = |phase: &str, message: &str| {
        let status = json!({"phase": phase, "message": message, "healthy": 2, "upToDate": 2});
        healthy().judge(Some((&workload(status), &both)), seconds(0))
    };
    assert!(matches!(judged("progressing", RESIZING_TEXT), Verdict::Going(_)));
    assert!(matches!(judged("degraded", RESIZE_FAILED_TEXT), Verdict::Failed(_)));
}

#[test]
fn a_workload_that_matches_no_node_gets_a_warning() {
    let record = workload(json!({"phase": "pending", "message": "no ready node matches"}));
    assert_eq!(remarks("hello", &record), ["warning: hello: no ready node matches"]);
}

#[test]
fn a_new_workload_shows_its_warnings() {
    for (change, count) in [("created", 1), ("updated", 1), ("unchanged", 0)] {
        let plan = json!({"warnings": ["the plan does not ask", "paths will return 404"]});
        assert_eq!(plan_warnings(&json!({"change": change, "plan": plan})).len(), count);
    }
}
