//! Tests of when a wait ends, and with which result. The workloads module tests the verdicts.

use palisade_client::stub::{Stub, client};
use serde_json::json;

use super::*;

fn next(watch: &mut Watch, reason: Reason, seconds: u64) -> Next {
    watch.next(&Verdict::new(reason, String::new()), Duration::from_secs(seconds))
}

#[test]
fn each_reason_has_its_patience_and_its_exit_code() {
    let error = Next::Fail(Exit::Error);
    for (reason, seconds, end) in [
        (Reason::Reached, 0, Next::Succeed),
        (Reason::AwaitingPromotion, 0, Next::Succeed),
        (Reason::NoNode, 0, Next::Succeed),
        (Reason::Superseded, 0, Next::Fail(Exit::Conflict)),
        (Reason::Paused, 0, Next::Fail(Exit::Conflict)),
        (Reason::Removed, 0, Next::Fail(Exit::NotFound)),
        (Reason::Halted, 0, error),
        (Reason::Reverted, 0, error),
        (Reason::CrashLoop, 0, error),
        (Reason::ResizeFailed, 0, error),
        (Reason::CannotStart, 2, error),
        (Reason::NetworkBroken, 20, error),
        (Reason::NoRoom, 2, Next::Fail(Exit::NoRoom)),
        (Reason::Blocked, 2, Next::Fail(Exit::NoRoom)),
        (Reason::Reverting, 100, Next::Poll),
        (Reason::Resizing, 100, Next::Poll),
        (Reason::RoutesPending, 100, Next::Poll),
    ] {
        let mut watch = Watch::new("web", Goal::Healthy);
        for earlier in 0..seconds {
            assert_eq!(next(&mut watch, reason, earlier), Next::Poll, "{reason:?}");
        }
        assert_eq!(next(&mut watch, reason, seconds), end, "{reason:?}");
    }
}

#[test]
fn a_problem_that_has_passed_gets_its_time_again() {
    let mut watch = Watch::new("web", Goal::Healthy);
    for (reason, seconds) in [(Reason::Crashed, 0), (Reason::Progressing, 1), (Reason::Crashed, 2)]
    {
        assert_eq!(next(&mut watch, reason, seconds), Next::Poll);
    }
}

#[test]
fn a_missing_workload_ends_the_wait() {
    let missing = (404, json!({"code": "NOT_FOUND", "detail": "there is no workload web"}));
    for (goal, reason) in [(Goal::Healthy, Reason::Removed), (Goal::Gone, Reason::Reached)] {
        let stub = Stub::new(vec![missing.clone()]);
        let client = client(vec![stub.address()], Duration::from_secs(30));
        let watch = Watch::new("web", goal);
        let verdict = crate::small_runtime().unwrap().block_on(watch.verdict(&client)).unwrap();
        assert_eq!(verdict.reason, reason);
    }
}

#[test]
fn a_log_adds_only_what_is_new() {
    let failure = Failure::new(Exit::Error, "x").note("a on n: COMMAND_NOT_FOUND: no `y`");
    let log = "shim: /d: COMMAND_NOT_FOUND: no `y`\nabout to fail\nabout to fail\n";
    let notes = log_notes(log, failure).notes;
    assert_eq!(notes, ["a on n: COMMAND_NOT_FOUND: no `y`", "| about to fail"]);
}

#[test]
fn a_new_workload_shows_its_warnings() {
    for (change, count) in [("created", 1), ("updated", 1), ("unchanged", 0)] {
        let plan = json!({
            "warnings": ["gpu was not asked", "paths will return 404"],
            "warningCodes": [{"code": "pluginNotAsked"}, {"code": "other"}],
        });
        let response = crate::samples::sample(json!({"change": change, "plan": plan}));
        assert_eq!(plan_warnings(&response).len(), count);
    }
}
