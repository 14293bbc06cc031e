//! WebSocket, gRPC, streams, request bodies and plain TCP.

use futures::{SinkExt, StreamExt};
use tokio_tungstenite::tungstenite::Message;

use super::*;

/// Limits that would end anything that they applied to.
fn impatient(limits: &mut Limits) {
    (limits.idle, limits.slow, limits.pooled) = (SHORT, SHORT, SHORT);
}

/// Returns once the idle limit has closed a connection that was opened after this call.
async fn outlast_the_limits(proxy: &Proxy) {
    rest(&mut proxy.open(HTTP, "GET / HTTP/1.1\r\nhost: none.test\r\n\r\n").await).await;
}

#[tokio::test]
async fn a_websocket_survives_changes_and_limits_and_delays_a_drain() {
    let (proxy, one) = (Proxy::with(impatient), Instance::start("one").await);
    let mut backend = proxy.serve(&[&one]);
    let tls = proxy.tls("http/1.1").await.unwrap();
    let (mut socket, _) = tokio_tungstenite::client_async("wss://shop.test/ws", tls).await.unwrap();

    backend.draining.insert("one".into());
    proxy.update(json!({"reset": true, "backends": {"acme/shop": backend}, "certificates": {"shop.test": certificate()}}));
    outlast_the_limits(&proxy).await;
    let text = "x".repeat(100_000);
    socket.send(Message::text(&text)).await.unwrap();
    assert_eq!(soon(socket.next()).await.unwrap().unwrap(), Message::text(text));
    assert!(proxy.report().drained.is_empty());
    drop(socket);
    proxy.until(|report| !report.drained.is_empty()).await;
}

#[tokio::test]
async fn grpc_calls_stream_both_ways_keep_trailers_and_are_balanced() {
    let proxy = Arc::new(Proxy::with(|limits| (limits.slow, limits.head) = (SHORT, SHORT * 5)));
    proxy.serve(&[&Instance::start("one").await, &Instance::start("two").await]);
    let connector = tower::service_fn({
        let proxy = proxy.clone();
        move |_| {
            let proxy = proxy.clone();
            async move { proxy.tls("h2").await.map(TokioIo::new) }
        }
    });
    let endpoint = tonic::transport::Endpoint::from_static("http://shop.test");
    let mut client =
        tonic::client::Grpc::new(endpoint.connect_with_connector(connector).await.unwrap());
    let mut calls = vec![];
    for _ in 0..2 {
        let (say, messages) = futures::channel::mpsc::unbounded::<String>();
        let (path, codec) = (
            "/test.Echo/Echo".parse().unwrap(),
            tonic_prost::ProstCodec::<String, String>::default(),
        );
        client.ready().await.unwrap();
        let call = soon(client.streaming(tonic::Request::new(messages), path, codec)).await;
        calls.push((say, call.unwrap().into_inner()));
    }
    // Silence for longer than the limit of an ordinary body.
    rest(&mut proxy.open(HTTP, "").await).await;
    for ((say, mut replies), id) in calls.into_iter().zip(["one", "two"]) {
        say.unbounded_send("hello".into()).unwrap();
        assert_eq!(soon(replies.message()).await.unwrap(), Some(format!("{id}: hello")));
        say.unbounded_send("fail".into()).unwrap();
        let status = soon(replies.message()).await.unwrap_err();
        assert_eq!((status.code(), status.message()), (tonic::Code::NotFound, "no such thing"));
    }
}

#[tokio::test]
async fn an_http2_route_sends_all_requests_over_one_http2_connection() {
    let (proxy, one) = (Proxy::start(), Instance::start("one").await);
    proxy.set(
        "shop",
        &backend(json!([{"host": "plain.test", "plain": true, "http2": true}]), &[&one]),
    );
    let first = proxy.request("POST /a", "plain.test", "content-length: 2\r\n\r\nhi").await;
    let first = first.body.lines().find(|line| line.starts_with('{')).unwrap();
    let seen: Value = serde_json::from_str(first).unwrap();
    assert_eq!(
        [&seen["version"], &seen["target"], &seen["body"]],
        ["HTTP/2.0", "http://plain.test/a", "hi"]
    );
    assert_eq!(proxy.get("plain.test", "/").await.seen()["connection"], seen["connection"]);
}

#[tokio::test]
async fn a_stream_is_not_buffered_has_no_timeout_and_ends_with_its_client() {
    let (mut proxy, one) = (Proxy::with(impatient), Instance::start("one").await);
    proxy.serve(&[&one]);
    let mut socket = proxy.open(HTTP, "GET /stream HTTP/1.1\r\nhost: plain.test\r\n\r\n").await;
    let mut feed = one.feed().await;
    for piece in ["first", "second"] {
        feed.send(piece).await.unwrap();
        through(&mut socket, piece).await;
        outlast_the_limits(&proxy).await;
    }
    drop(socket);
    while proxy.logged().await["path"] != "/stream" {}
    assert!(proxy.ingress.in_use().is_empty());
    soon(async {
        while !feed.is_closed() {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test]
async fn bodies_arrive_whole_in_every_framing() {
    let (proxy, one) = (Proxy::start(), Instance::start("one").await);
    proxy.serve(&[&one]);
    let chunked = "transfer-encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n";
    assert_eq!(proxy.request("GET /", "plain.test", chunked).await.seen()["body"], "abc");

    let head =
        "POST / HTTP/1.1\r\nhost: plain.test\r\nexpect: 100-continue\r\ncontent-length: 3\r\n\r\n";
    let mut socket = proxy.open(HTTP, head).await;
    through(&mut socket, "100 Continue\r\n\r\n").await;
    socket.write_all(b"abc").await.unwrap();
    assert_eq!(Answer::new(&through(&mut socket, "}\n").await).seen()["body"], "abc");

    let (file, text) = (tempfile::NamedTempFile::new().unwrap(), "0123456789".repeat(200_000));
    std::fs::write(&file, &text).unwrap();
    for protocol in ["--http1.1", "--http2"] {
        let args = [protocol, "-H", "expect:", "-T", file.path().to_str().unwrap()];
        assert!(proxy.curl("https://shop.test/file", &args).await.seen()["body"] == text);
    }
}

#[tokio::test]
async fn pipelined_and_split_requests_survive_parking() {
    let (proxy, one) = (Proxy::start(), Instance::start("one").await);
    proxy.serve(&[&one]);
    let request = |path: &str| format!("GET {path} HTTP/1.1\r\nhost: plain.test\r\n\r\n");
    let mut socket =
        proxy.open(HTTP, &[&request("/1"), &request("/2"), "GET /3 HT"].concat()).await;
    for path in ["/1", "/2", "/3"] {
        if path == "/3" {
            // Starting curl takes far longer than the time to park.
            proxy.curl("https://shop.test/", &[]).await.seen();
            socket.write_all(b"TP/1.1\r\nhost: plain.test\r\n\r\n").await.unwrap();
        }
        assert_eq!(Answer::new(&through(&mut socket, "}\n").await).seen()["target"], path);
    }
}

#[tokio::test]
async fn a_tcp_route_opens_its_port_and_its_connections_outlive_it() {
    let (mut proxy, one) = (Proxy::start(), Instance::start("one").await);
    proxy.set("db", &backend(json!([{"tcp": TCP}, {"tcp": HTTP}]), &[&one]));
    assert!(proxy.report().problems[0].contains("the TCP route on port 19080 is not served"));
    let mut socket = proxy.open(TCP, "GET /a/.. HTTP/1.1\r\n\r\n").await;
    assert_eq!(Answer::new(&through(&mut socket, "}\n").await).seen()["target"], "/a/..");

    proxy.update(json!({"backends": {"acme/db": null}}));
    soon(async { while TcpStream::connect(proxy.address(TCP)).await.is_ok() {} }).await;
    assert_eq!((proxy.ingress.in_use(), proxy.report().problems), (["one".into()].into(), vec![]));
    socket.write_all(b"GET /b HTTP/1.1\r\n\r\n").await.unwrap();
    through(&mut socket, "}\n").await;
    socket.shutdown().await.unwrap();
    rest(&mut socket).await;
    let line = proxy.logged().await;
    assert_eq!([&line["protocol"], &line["route"], &line["instance"]], ["TCP", "tcp:19432", "one"]);
}

#[tokio::test]
async fn a_client_without_sni_gets_the_default_certificate_and_is_routed_by_its_host() {
    let proxy = Proxy::start();
    proxy.serve(&[]);
    let url = format!("https://{}/", proxy.ip);
    let args = ["--insecure", "-v", "-H", "host: shop.test"];
    proxy.curl(&url, &args).await.is(503, "Palisade default certificate");
    proxy.configure(|settings| settings.default_certificate = "www.shop.test".into());
    proxy.curl(&url, &args).await.is(503, "rcgen self signed cert");
    proxy.curl(&url, &["--insecure"]).await.is(404, "no route");
    proxy.curl("https://other.test/", &["--insecure"]).await.is(0, "unrecognized name");
}
