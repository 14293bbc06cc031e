//! Tests of new and failing instances, and routes with several versions.

use std::collections::BTreeSet;

use super::{
    retries::{pooled, refusing},
    *,
};

fn impatient(limits: &mut Limits) {
    (limits.avoid, limits.report_failure) = (Duration::from_millis(20), Duration::ZERO);
}

fn fails(report: &Report, why: &str) -> bool {
    report.unreachable.values().flatten().any(|(_, failure)| failure.reason.contains(why))
}

#[tokio::test]
async fn a_candidate_is_reported_until_it_leaves_the_table() {
    let (proxy, (_, socket)) = (Proxy::with(impatient), refusing());
    let candidate = json!({"address": "127.0.0.1", "ports": [socket.local_addr().unwrap().port()]});
    proxy.update(json!({"backends": {"acme/shop": {"candidates": {"new": candidate}}}}));
    proxy.until(|report| report.probes && fails(report, "connection refused")).await;
    let _listener = socket.listen(8).unwrap();
    proxy.until(|report| json!(report.reached) == json!({"acme/shop": ["new"]})).await;
    assert!(proxy.report().unreachable.is_empty());
    proxy.serve(&[]);
    proxy.until(|report| report.reached.is_empty()).await;
}

#[tokio::test]
async fn a_failing_target_is_reported_and_recovers_without_requests() {
    let (proxy, (broken, socket)) = (Proxy::with(impatient), refusing());
    proxy.serve(&[&broken]);
    proxy.get("plain.test", "/").await.is(502, "cannot connect");
    proxy.until(|report| fails(report, "0.0.0.0")).await;
    let _listener = socket.listen(8).unwrap();
    proxy.until(|report| report.unreachable.is_empty()).await;
}

#[tokio::test]
async fn a_request_on_a_pooled_connection_leaves_an_instance_that_has_vanished() {
    let proxy = Proxy::with(|limits| (limits.connect, limits.suspect) = (SHORT * 2, SHORT));
    let (silent, socket) = refusing();
    let listener = socket.listen(0).unwrap();
    proxy.serve(&[&silent]);
    let _pooled = pooled(&proxy, &listener).await;
    // The first test fills the queue, and the kernel ignores the next.
    proxy.serve(&[&silent, &Instance::start("one").await]);
    for _ in 0..2 {
        assert_eq!(proxy.get("plain.test", "/").await.seen()["id"], "one");
    }
}

#[tokio::test]
async fn each_instance_gets_requests_with_the_settings_of_its_own_version() {
    let (proxy, old, new) =
        (Proxy::start(), Instance::start("old").await, Instance::start("new").await);
    let route =
        |strip| json!({"host": "plain.test", "path": "/api", "plain": true, "stripPath": strip});
    let mut backend = backend(json!([route(true), route(false)]), &[&old, &new]);
    backend.routes[0].port = "http@1".into();
    backend.targets[0].ports = [("http@1".into(), backend.targets[0].ports["http"])].into();
    proxy.set("shop", &backend);
    let mut all = BTreeSet::new();
    for _ in 0..50 {
        let seen = proxy.get("plain.test", "/api/orders").await.seen();
        all.insert(format!("{} {}", seen["id"], seen["target"]).replace('"', ""));
    }
    assert_eq!(Vec::from_iter(all), ["new /api/orders", "old /orders"]);
}

/// A server that knows only plain HTTP/1.
async fn only_http1() -> std::net::SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            tokio::spawn(async move {
                socket.read_buf(&mut Vec::with_capacity(4096)).await?;
                socket.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await
            });
        }
    });
    address
}

#[tokio::test]
async fn a_candidate_must_speak_the_protocol_of_its_routes() {
    let (proxy, inner, h2) = (Proxy::with(impatient), Proxy::start(), Instance::start("h2").await);
    inner.serve(&[&h2]);
    let (plain, secure) = (json!(only_http1().await.port()), json!(inner.address(HTTPS).port()));
    let at = |port: &serde_json::Value, tls: Option<&str>, http2: bool| {
        let address = if *port == secure { inner.ip } else { Ipv4Addr::LOCALHOST };
        json!({"address": address, "ports": [port], "handshakes": [{"port": port, "tls": tls, "http2": http2}]})
    };
    let (host, any) = (Some("a.shop.test"), Some("*.shop.test"));
    let candidates = json!({
        "h2": at(&h2.target()["ports"]["http"], None, true), "no-h2": at(&plain, None, true),
        "tls": at(&secure, host, false), "no-tls": at(&plain, host, false),
        "any": at(&secure, any, false), "no-any": at(&plain, any, false), "both": at(&secure, host, true),
    });
    proxy.update(json!({"backends": {"acme/shop": {"candidates": candidates}}}));
    proxy.until(|report| report.unreachable.values().flatten().count() == 3).await;
    proxy
        .until(|report| json!(report.reached)["acme/shop"] == json!(["any", "both", "h2", "tls"]))
        .await;
}

#[tokio::test]
async fn a_target_that_fails_handshakes_is_reported_until_its_route_is_corrected() {
    let (proxy, plain) = (Proxy::with(impatient), Instance::at("plain", only_http1().await));
    for field in ["backendTls", "http2"] {
        let routes = |on: bool| json!([{"host": "plain.test", "plain": true, field: on}]);
        proxy.set("shop", &backend(routes(true), &[&plain]));
        assert_eq!(proxy.get("plain.test", "/").await.status, 502);
        proxy.until(|report| fails(report, field)).await;
        proxy.set("shop", &backend(routes(false), &[&plain]));
        proxy.until(|report| report.unreachable.is_empty()).await;
    }
}
