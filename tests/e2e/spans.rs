//! Spans reach a collector, in the caller's trace, and say nothing of what he sent (`TRACE-2`).

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    sync::mpsc,
};

use crate::support::{Replicas, Slot, finish, http::BASE};

const SAMPLED: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const NOT_SAMPLED: &str = "0af7651916cd43dd8448eb211c80319c";
const PARENT: &str = "00f067aa0ba902b7";

/// Takes requests; hands on the head and the body of each before it answers.
fn collector() -> (String, mpsc::Receiver<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (taken, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let lines = (&mut reader).lines().map(Result::unwrap);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.unwrap().parse().unwrap()];
            reader.read_exact(&mut body).unwrap();
            taken.send([head.join("\n").into_bytes(), body].concat()).unwrap();
            stream
                .write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
                .unwrap();
        }
    });
    (url, requests)
}

#[test]
fn the_spans_of_requests_reach_a_collector_before_the_replica_ends() {
    let (url, requests) = collector();
    let mut cluster = Replicas::prepare(1, Some(Slot::take()));
    let mut wrong = cluster.home.command(&["serve", "--dir", cluster.dir(0).to_str().unwrap()]);
    finish(wrong.env("OTEL_EXPORTER_OTLP_ENDPOINT", "collector:4318"))
        .ends(2)
        .says(&["OTEL_EXPORTER_OTLP_ENDPOINT", "http://"]);
    cluster.spawn_in(0, &[], &[("OTEL_EXPORTER_OTLP_ENDPOINT", &url), ("NO_PROXY", "127.0.0.1")]);
    cluster.ready(0);
    for parent in [format!("00-{SAMPLED}-{PARENT}-01"), format!("00-{NOT_SAMPLED}-{PARENT}-00")] {
        let path = format!("{BASE}/nodes/a-private-name");
        let answer = cluster.api.send(0, "GET", &path, &[("traceparent", &parent)], b"").unwrap();
        assert_eq!(answer.status, 404);
    }
    cluster.stop(0);
    let sent: Vec<u8> = requests.try_iter().flatten().collect();
    let has = |bytes: &[u8]| sent.windows(bytes.len()).any(|some| some == bytes);
    for words in
        ["POST /v1/traces", "application/x-protobuf", "GET /api/compute/nodes/{node}", "nodes.get"]
    {
        assert!(has(words.as_bytes()), "{words}: {}", cluster.log(0));
    }
    let ids = [SAMPLED, PARENT, NOT_SAMPLED].map(|id| has(&hex::decode(id).unwrap()));
    assert_eq!(ids, [true, true, false]);
    assert!(!has(b"a-private-name") && !has(cluster.api.token.as_bytes()));
}
