use std::{
    sync::{Mutex, mpsc},
    time::Duration,
};

use serde_json::json;

use crate::{
    Call, Client, ClientError, segment,
    stub::{BREAKS, Stub, client, dead_address},
};

fn problem(code: &str) -> serde_json::Value {
    json!({"code": code, "detail": "no", "requestId": "req_1"})
}

#[tokio::test]
async fn a_dead_replica_is_left_for_another() {
    let stub = Stub::new(vec![(200, json!({"ok": true}))]);
    let client = client(vec![dead_address(), stub.address()], Duration::from_secs(5));
    let answer = client.call(Call::get("/api/compute/nodes")).await.unwrap();
    assert_eq!((answer.body, answer.revision), (json!({"ok": true}), Some(9)));
}

#[tokio::test]
async fn every_try_of_a_write_has_one_idempotency_key() {
    let stub = Stub::new(vec![
        (503, problem("NO_QUORUM")),
        (503, problem("UNAVAILABLE")),
        (200, json!({"id": "x"})),
    ]);
    let client = client(vec![stub.address()], Duration::from_secs(5));
    client.call(Call::post("/api/compute/nodes/n/cordon")).await.unwrap();
    let keys: Vec<_> =
        stub.seen().iter().map(|seen| seen.header("Idempotency-Key").unwrap().to_owned()).collect();
    assert_eq!(keys.len(), 3);
    assert!(keys.windows(2).all(|pair| pair[0] == pair[1]), "{keys:?}");
    assert_eq!(stub.seen()[0].header("Authorization"), Some("Bearer pal_x_y"));
}

#[tokio::test]
async fn what_is_accepted_and_not_done_is_told_from_what_is_done() {
    let stub = Stub::new(vec![(202, json!({"id": "ap_1"})), (200, json!({"id": "ap_1"}))]);
    let client = client(vec![stub.address()], Duration::from_secs(5));
    assert!(client.call(Call::delete("/a")).await.unwrap().held);
    assert!(!client.call(Call::delete("/a")).await.unwrap().held);
}

#[tokio::test]
async fn two_writes_have_two_keys() {
    let stub = Stub::new(vec![(200, json!({}))]);
    let client = client(vec![stub.address()], Duration::from_secs(5));
    client.call(Call::post("/a")).await.unwrap();
    client.call(Call::post("/a")).await.unwrap();
    let seen = stub.seen();
    assert_ne!(seen[0].header("Idempotency-Key"), seen[1].header("Idempotency-Key"));
}

#[tokio::test]
async fn a_refusal_is_final_and_typed() {
    let stub = Stub::new(vec![(404, problem("NOT_FOUND"))]);
    let client = client(vec![stub.address(), stub.address()], Duration::from_secs(5));
    let error = client.call(Call::get("/x")).await.unwrap_err();
    assert!(error.is("NOT_FOUND"), "{error}");
    assert_eq!(stub.seen().len(), 1);
}

#[tokio::test]
async fn what_one_replica_does_not_have_is_asked_of_each_once() {
    let missing = || {
        let problem = json!({"code": "UNAVAILABLE", "detail": "not here", "retryable": false});
        Stub::new(vec![(503, problem)])
    };
    let (first, second) = (missing(), missing());
    let both = vec![first.address(), second.address()];
    let error = client(both, Duration::from_secs(60)).call(Call::get("/x")).await.unwrap_err();
    assert!(error.is("UNAVAILABLE"), "{error}");
    assert_eq!((first.seen().len(), second.seen().len()), (1, 1));
    let has = Stub::new(vec![(200, json!({"ok": true}))]);
    let all = vec![missing().address(), missing().address(), has.address()];
    client(all, Duration::from_secs(60)).call(Call::get("/x")).await.unwrap();
}

#[tokio::test]
async fn the_budget_ends_with_the_last_reason() {
    let client = client(vec![dead_address(), dead_address()], Duration::from_secs(1));
    let error = client.call(Call::get("/x")).await.unwrap_err();
    assert!(matches!(error, ClientError::Spent { replicas: 2, .. }), "{error}");
    assert!(error.to_string().contains("refused"), "{error}");
}

#[tokio::test]
async fn without_a_quorum_and_without_the_others_it_says_so_early() {
    let stub = Stub::new(vec![(503, problem("NO_QUORUM"))]);
    let addresses = vec![stub.address(), dead_address(), dead_address()];
    let client = client(addresses, Duration::from_secs(60));
    let error = client.call(Call::get("/x")).await.unwrap_err();
    assert!(error.is("NO_QUORUM"), "{error}");
    assert_eq!(stub.seen().len(), 2);
}

#[tokio::test]
async fn what_a_replica_said_is_shown_though_others_said_nothing_later() {
    let stub = Stub::new(vec![(503, problem("UNAVAILABLE"))]);
    let client = client(vec![stub.address(), dead_address()], Duration::from_secs(1));
    let error = client.call(Call::get("/x")).await.unwrap_err();
    assert!(error.is("UNAVAILABLE"), "{error}");
}

#[tokio::test]
async fn no_redirect_is_followed() {
    let stub = Stub::new(vec![(307, json!({}))]);
    let client = client(vec![stub.address()], Duration::from_secs(5));
    let error = client.call(Call::get("/x")).await.unwrap_err();
    assert_eq!(error.refusal().map(|refusal| refusal.status), Some(307));
    assert_eq!(stub.seen().len(), 1);
}

#[tokio::test]
async fn a_list_is_read_to_its_last_page() {
    let stub = Stub::new(vec![
        (200, json!({"items": [1, 2], "nextCursor": "c"})),
        (200, json!({"items": [3], "nextCursor": null})),
    ]);
    let client = client(vec![stub.address()], Duration::from_secs(5));
    let items = client.list(Call::get("/nodes").query("limit", 2)).await.unwrap();
    assert_eq!(items, [1, 2, 3]);
    assert!(stub.seen()[1].line.contains("limit=2&cursor=c"), "{}", stub.seen()[1].line);
}

#[test]
fn names_cannot_leave_their_path_segment() {
    assert_eq!(segment("web-1.a"), "web-1.a");
    assert_eq!(segment("../x?y"), "..%2Fx%3Fy");
    for (name, sent) in [("..", "%252E%252E"), (".", "%252E"), ("", "%20")] {
        assert_eq!(segment(name), sent);
        let url = reqwest::Url::parse(&format!("https://a:1/workloads/{sent}")).unwrap();
        assert_eq!(url.path(), format!("/workloads/{sent}"), "nothing is taken away");
    }
}

#[tokio::test]
async fn a_write_whose_answer_breaks_off_is_asked_again_under_its_key() {
    let (dying, other) = (Stub::new(vec![(BREAKS, json!({}))]), Stub::new(vec![(200, json!(7))]));
    let client = client(vec![dying.address(), other.address()], Duration::from_secs(30));
    assert_eq!(client.call(Call::post("/a")).await.unwrap().body, 7);
    assert_eq!(
        dying.seen()[0].header("Idempotency-Key"),
        other.seen()[0].header("Idempotency-Key"),
        "CLIENT-1"
    );
}

/// A replica that holds each request until it has been checked `checks` times, and gives checks this `status`.
fn slow(checks: usize, status: u16) -> Stub {
    let (checked, waiting) = mpsc::channel();
    let waiting = Mutex::new(waiting);
    Stub::by_line(move |line| {
        if line.contains("/readyz") {
            checked.send(()).unwrap();
            return (status, json!({}));
        }
        waiting.lock().unwrap().iter().take(checks).for_each(drop);
        (200, json!("slow"))
    })
}

fn impatient(stubs: &[&Stub], budget: Duration) -> Client {
    let addresses = stubs.iter().map(|stub| stub.address()).collect();
    Client { silence: Duration::from_millis(1_200), ..client(addresses, budget) }
}

#[tokio::test]
async fn a_slow_request_stays_with_a_replica_that_is_ready() {
    let (busy, other) = (slow(2, 200), Stub::new(vec![(200, json!("other"))]));
    let client = impatient(&[&busy, &other], Duration::from_millis(1_200));
    let answer = client.waiting_up_to(Duration::from_secs(60)).call(Call::post("/a")).await;
    assert_eq!(answer.unwrap().body, "slow", "CLIENT-3");
    assert_eq!(busy.seen().iter().filter(|seen| seen.line.starts_with("POST")).count(), 1);
}

#[tokio::test]
async fn a_silent_replica_that_is_not_ready_is_left_for_another() {
    let (hung, other) = (slow(usize::MAX, 503), Stub::new(vec![(200, json!("other"))]));
    let client = impatient(&[&hung, &other], Duration::from_secs(60));
    assert_eq!(client.call(Call::post("/a")).await.unwrap().body, "other");
}

#[tokio::test]
async fn the_wait_for_a_replica_that_is_ready_ends_with_the_budget() {
    let busy = slow(usize::MAX, 200);
    let client = impatient(&[&busy], Duration::from_millis(1_500));
    let error = client.call(Call::post("/a")).await.unwrap_err();
    assert!(matches!(error, ClientError::Spent { .. }), "{error}");
}

#[test]
fn the_clusters_scope_is_sent_as_an_empty_tenant_and_an_empty_flag_is_not() {
    let address = crate::Address::parse("127.0.0.1:1").unwrap();
    let url = |tenant| Call::get("/workloads").query("tenant", tenant).url(&address);
    assert!(url("_").ends_with("?tenant=") && url("").ends_with("?tenant=%20"));
}
