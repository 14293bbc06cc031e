//! Spans reach a collector, in the caller's trace, and say nothing of what he sent (`TRACE-2`).

use std::sync::mpsc;

use palisade_test_support::{Request, serve_http};

use crate::support::{Replicas, Slot, http::BASE};

const SAMPLED: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const NOT_SAMPLED: &str = "0af7651916cd43dd8448eb211c80319c";
const PARENT: &str = "00f067aa0ba902b7";

/// Returns a collector's URL, and the requests that it has responded to.
fn collector() -> (String, mpsc::Receiver<Request>) {
    let (received, requests) = mpsc::channel();
    let url = serve_http(move |request| {
        received.send(request).unwrap();
        (200, String::new())
    });
    (url, requests)
}

#[test]
fn the_spans_of_requests_reach_a_collector_before_the_replica_ends() {
    let (url, requests) = collector();
    let mut cluster = Replicas::prepare(1, Some(Slot::take()));
    cluster.spawn_in(0, &[], &[("OTEL_EXPORTER_OTLP_ENDPOINT", &url), ("NO_PROXY", "127.0.0.1")]);
    cluster.ready(0);
    for parent in [format!("00-{SAMPLED}-{PARENT}-01"), format!("00-{NOT_SAMPLED}-{PARENT}-00")] {
        let path = format!("{BASE}/nodes/a-private-name");
        let answer = cluster.api.send(0, "GET", &path, &[("traceparent", &parent)], b"").unwrap();
        assert_eq!(answer.status, 404);
    }
    cluster.stop(0);
    let mut sent = Vec::new();
    for request in requests.try_iter() {
        assert_eq!((&*request.method, &*request.target), ("POST", "/v1/traces"));
        assert_eq!(request.header("content-type"), Some("application/x-protobuf"));
        sent.extend(format!("{:?}", request.headers).bytes());
        sent.extend(request.body);
    }
    let has = |bytes: &[u8]| sent.windows(bytes.len()).any(|some| some == bytes);
    for words in ["GET /api/compute/nodes/{node}", "nodes.get"] {
        assert!(has(words.as_bytes()), "{words}: {}", cluster.log(0));
    }
    let ids = [SAMPLED, PARENT, NOT_SAMPLED].map(|id| has(&hex::decode(id).unwrap()));
    assert_eq!(ids, [true, true, false]);
    assert!(!has(b"a-private-name") && !has(cluster.api.token.as_bytes()));
}

#[test]
fn gzip_is_supported_and_invalid_variables_only_cause_warnings() {
    let (url, requests) = collector();
    let mut cluster = Replicas::prepare(1, Some(Slot::take()));
    let invalid = [
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "99999999999999"),
        ("OTEL_BSP_SCHEDULE_DELAY", "0"),
    ];
    let valid = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", url.as_str()),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip"),
        ("NO_PROXY", "127.0.0.1"),
    ];
    cluster.spawn_in(0, &[], &[valid, invalid].concat());
    cluster.ready(0);
    cluster.write(0, "traced");
    cluster.stop(0);
    let log = cluster.log(0);
    assert!(invalid.iter().all(|(name, _)| log.contains(name)), "{log}");
    let request = requests.try_iter().next().expect("an export");
    assert_eq!(request.header("content-encoding"), Some("gzip"));
    assert!(request.body.starts_with(b"\x1f\x8b"), "a gzip header");

    cluster.spawn_in(0, &[], &[("OTEL_EXPORTER_OTLP_ENDPOINT", "no URL")]);
    cluster.ready(0);
    assert!(cluster.log(0).contains("spans are not exported"), "{}", cluster.log(0));
}
