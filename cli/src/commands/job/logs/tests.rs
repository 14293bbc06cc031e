//! `job logs` against a stub of a replica.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use palisade_client::stub::{Stub, client};
use serde_json::json;

use super::*;
use crate::{
    output::{Exit, cell},
    samples::complete,
};

/// The value of a query parameter in a request line.
fn parameter<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split(['?', '&', ' ']).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// The step whose log a request line asks for.
fn log_of(line: &str) -> Option<&str> {
    Some(line.split_once("/steps/")?.1.split_once("/logs")?.0)
}

fn step(name: &str, state: &str, node: &str) -> Value {
    let logs = u64::from(!node.is_empty());
    let finished_at = matches!(state, "done" | "failed").then_some("now");
    json!({"id": name, "name": name, "kind": "", "state": state, "node": node, "after": [], "message": "",
        "attempts": logs, "logs": logs, "output": {}, "finishedAt": finished_at})
}

/// The page that a request line asks for, of the sweep `t` with these copies.
fn listing(line: &str, copies: Vec<Value>) -> Value {
    let state =
        if copies.iter().all(|copy| copy["finishedAt"].is_string()) { "done" } else { "running" };
    let wanted = parameter(line, "copies").unwrap();
    let mut all = copies;
    all.retain(|copy| wanted == "all" || copy["state"] == wanted);
    all.push(step("t", state, ""));
    all.retain(|one| parameter(line, "step").is_none_or(|name| selects(name, &cell(one, "/name"))));

    let from = parameter(line, "cursor").map_or(0, |cursor| cursor.parse().unwrap());
    let to = all.len().min(from + PAGE_SIZE);
    json!({"items": all[from..to], "nextCursor": (to < all.len()).then(|| to.to_string())})
}

fn sweep_job() -> Value {
    json!({"id": "j", "sweeps": [{"step": "t"}]})
}

/// What it prints, and how it ends. The log of each step is the stub's JSON.
async fn logs(stub: &Stub, job: &Value, selection: Selection<'_>) -> (String, Outcome) {
    let client = client(vec![stub.address()], Duration::from_secs(30));
    let mut printed = Vec::new();
    let mut write = |bytes: &[u8]| {
        printed.extend_from_slice(bytes);
        Ok(())
    };
    let job = crate::commands::job::read(&complete::<JobRecord>(job.clone())).unwrap();
    let outcome = Printer::new(&client, &job, selection, &mut write).run().await;
    (String::from_utf8(printed).unwrap(), outcome)
}

fn expected(indexes: impl Iterator<Item = usize>) -> String {
    indexes.map(|index| format!("==> t.{index} <==\n\"t.{index}\"")).collect()
}

fn requests(stub: &Stub, is_counted: impl Fn(&str) -> bool) -> usize {
    stub.seen().iter().filter(|seen| is_counted(&seen.line)).count()
}

#[tokio::test]
async fn a_lost_node_is_reported_once_and_is_not_asked_for_each_log() {
    let node = |index: usize| if index.is_multiple_of(2) { "kept" } else { "lost" };
    let stub = Stub::by_line(move |line| match log_of(line) {
        Some(name) if node(name[2..].parse().unwrap()) == "kept" => (200, json!(name)),
        Some(_) => {
            (503, json!({"code": "UNAVAILABLE", "detail": "node n2 is lost", "retryable": false}))
        }
        None => {
            let copies = (0..600).map(|index| step(&format!("t.{index}"), "done", node(index)));
            (200, listing(line, copies.collect()))
        }
    });

    let (printed, outcome) = logs(&stub, &sweep_job(), Selection::default()).await;
    assert_eq!(printed, expected((0..600).step_by(2)));
    let failure = outcome.unwrap_err();
    assert_eq!((failure.exit, &*failure.detail), (Exit::Unavailable, "300 logs are missing"));
    let note = "node n2 is lost: t.1; t.3; t.5; t.7; t.9; t.11; t.13; t.15 and 292 more";
    assert_eq!(failure.notes, [note]);
    assert_eq!(requests(&stub, |line| log_of(line).is_some()), 300 + AHEAD_MAX / 2);
    assert_eq!(requests(&stub, |line| log_of(line).is_none()), 1 + 600_usize.div_ceil(PAGE_SIZE));
}

#[tokio::test]
async fn the_failed_copies_or_one_copy_can_be_selected() {
    let stub = Stub::by_line(|line| {
        let state = |index| if index % 4 == 1 { "failed" } else { "done" };
        let copies = (0..12).map(|index| step(&format!("t.{index}"), state(index), "n1"));
        (200, log_of(line).map_or_else(|| listing(line, copies.collect()), Value::from))
    });
    let job = sweep_job();
    let failed = Selection { failed: true, ..Selection::default() };
    assert_eq!(logs(&stub, &job, failed).await, (expected([1, 5, 9].into_iter()), Ok(())));

    let only = |name| Selection { step: Some(name), ..Selection::default() };
    assert_eq!(logs(&stub, &job, only("t.1")).await, ("\"t.1\"".to_owned(), Ok(())));
    for unknown in ["t.12", "u"] {
        assert_eq!(logs(&stub, &job, only(unknown)).await.1.unwrap_err().exit, Exit::NotFound);
    }
}

#[tokio::test]
async fn following_prints_each_log_once_and_does_not_list_finished_pages_again() {
    const COPIES: usize = 3 * PAGE_SIZE;
    // The sweep stays in its second page for several polls.
    let polls = AtomicUsize::new(0);
    let stub = Stub::by_line(move |line| {
        if let Some(name) = log_of(line) {
            return (200, json!(name));
        }
        let is_poll = parameter(line, "copies") == Some("none");
        let poll = polls.fetch_add(is_poll.into(), Ordering::SeqCst);
        let done = if poll < 5 { PAGE_SIZE + poll } else { COPIES };
        let copy = |index| match index < done {
            true => step(&format!("t.{index}"), "done", "n1"),
            false => step(&format!("t.{index}"), "queued", ""),
        };
        (200, listing(line, (0..COPIES).map(copy).collect()))
    });

    let follow = Selection { follow: true, ..Selection::default() };
    assert_eq!(logs(&stub, &sweep_job(), follow).await, (expected(0..COPIES), Ok(())));
    let pages_from = |cursor: Option<&str>| {
        requests(&stub, |line| {
            parameter(line, "step").is_some() && parameter(line, "cursor") == cursor
        })
    };
    assert_eq!(pages_from(None), 1);
    assert_eq!(pages_from(Some(&(2 * PAGE_SIZE).to_string())), 1);
}

#[tokio::test]
async fn a_long_log_keeps_its_place_and_a_job_without_sweeps_gets_no_new_parameter() {
    let long = "x".repeat(2 * read::SHORT_BYTES_MAX);
    let served = long.clone();
    let stub = Stub::by_line(move |line| match log_of(line) {
        Some("a") => (200, json!(served)),
        Some(name) => (200, json!(name)),
        None => (200, json!({"items": [step("a", "done", "n1"), step("b", "done", "n1")]})),
    });
    let (printed, outcome) = logs(&stub, &json!({"id": "j"}), Selection::default()).await;
    assert!(outcome.is_ok() && printed == format!("==> a <==\n\"{long}\"==> b <==\n\"b\""));
    assert_eq!(requests(&stub, |line| parameter(line, "copies").is_some()), 0);
}
