//! Tests of requests that wait while an instance is replaced.

use super::{retries::pooled, *};
use crate::ingress::hold::REQUEST_BYTES;

const GET: &str = "GET / HTTP/1.1\r\nhost: plain.test\r\nconnection: close\r\n\r\n";

fn held(instances: &[&Instance]) -> Backend {
    let routes = json!([{"host": "plain.test", "plain": true}, {"tcp": TCP}]);
    Backend { is_held: true, ..backend(routes, instances) }
}

fn released(instances: &[&Instance]) -> Backend {
    Backend { is_held: false, ..held(instances) }
}

impl Proxy {
    /// Sends this, and returns once it waits.
    async fn waiting(&self, port: u16, text: &str) -> TcpStream {
        let waiting = || self.ingress.shared.hold_changes.receiver_count();
        let before = waiting();
        let socket = self.open(port, text).await;
        soon(async {
            while waiting() == before {
                tokio::task::yield_now().await;
            }
        })
        .await;
        socket
    }
}

async fn answer(mut socket: TcpStream) -> Answer {
    Answer::new(&rest(&mut socket).await)
}

#[tokio::test]
async fn requests_and_connections_wait_for_the_next_instance() {
    let proxy = Proxy::start();
    let old = Instance::start("old").await;
    proxy.set("shop", &released(&[&old]));
    // This leaves a pooled connection to the old instance.
    assert_eq!(proxy.get("plain.test", "/").await.seen()["id"], "old");

    proxy.set("shop", &Backend { draining: ["old".to_owned()].into(), ..held(&[]) });
    proxy.until(|report| !report.drained.is_empty()).await;
    let post = GET.replace("GET", "POST").replace("\r\n\r\n", "\r\ncontent-length: 2\r\n\r\nhi");
    let post = proxy.waiting(HTTP, &post).await;
    // An instance that is off for a restart stays a target, and may still listen while it stops.
    proxy.set("shop", &held(&[&old]));
    let connection = proxy.waiting(TCP, GET).await;

    proxy.set("shop", &released(&[&Instance::start("new").await]));
    let seen = answer(post).await.seen();
    assert_eq!([&seen["id"], &seen["body"]], ["new", "hi"]);
    assert_eq!(answer(connection).await.seen()["id"], "new");
}

#[tokio::test]
async fn waiting_requests_fail_when_the_replacement_does() {
    let proxy = Proxy::start();
    proxy.set("shop", &held(&[]));
    let request = proxy.waiting(HTTP, GET).await;
    proxy.set("shop", &released(&[]));
    answer(request).await.is(503, "no healthy instance");
}

#[tokio::test]
async fn a_request_that_an_instance_has_seen_does_not_wait() {
    let proxy = Proxy::start();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    proxy.serve(&[&Instance::at("old", listener.local_addr().unwrap())]);
    let mut connection = pooled(&proxy, &listener).await;
    let request = proxy.open(HTTP, GET).await;
    through(&mut connection, "\r\n\r\n").await;

    proxy.set("shop", &held(&[]));
    drop(connection);
    answer(request).await.is(502, "valid response");
}

#[tokio::test]
async fn a_request_does_not_reach_an_instance_with_other_settings() {
    let proxy = Proxy::start();
    proxy.set("shop", &held(&[]));
    let request = proxy.waiting(HTTP, GET).await;
    let mut changed = released(&[&Instance::start("new").await]);
    changed.routes[0].http2 = true;
    proxy.set("shop", &changed);
    answer(request).await.is(503, "changed while");
}

#[tokio::test]
async fn a_request_and_a_hold_each_have_a_time_limit() {
    let proxy = Proxy::with(|limits| limits.held_request = SHORT);
    proxy.set("shop", &held(&[]));
    proxy.get("plain.test", "/").await.is(503, "still being replaced");
    // Without the control plane, nothing says that a target has started again.
    proxy.set("shop", &held(&[&Instance::start("resumed").await]));
    assert_eq!(proxy.get("plain.test", "/").await.seen()["id"], "resumed");

    let proxy = Proxy::with(|limits| limits.hold = SHORT);
    proxy.set("shop", &held(&[]));
    proxy.get("plain.test", "/").await.is(503, "no healthy instance");
}

#[tokio::test]
async fn waiting_requests_have_a_limit_on_memory() {
    let two_requests = 2 * REQUEST_BYTES as usize;
    for is_per_workload in [true, false] {
        let mut proxy = Proxy::with(|limits| match is_per_workload {
            true => limits.held_bytes_per_workload = two_requests,
            false => limits.held_bytes = two_requests,
        });
        proxy.set("shop", &held(&[]));
        let leaving = proxy.waiting(HTTP, GET).await;
        let upload = proxy.request("PUT /", "plain.test", "content-length: 1\r\n\r\nx").await;
        upload.is(503, "too many requests wait");
        let _staying = proxy.waiting(HTTP, GET).await;
        proxy.get("plain.test", "/").await.is(503, "too many requests wait");

        // A client that leaves frees its share.
        drop(leaving);
        while proxy.logged().await["status"] != 499 {}
        proxy.waiting(HTTP, GET).await;
    }
}
