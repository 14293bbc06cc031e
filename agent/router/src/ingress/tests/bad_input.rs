//! Malformed requests, slow clients and too many of them.

use tokio::net::TcpSocket;

use super::*;

async fn serving(change: impl FnOnce(&mut Limits)) -> (Proxy, Instance) {
    let (proxy, one) = (Proxy::with(change), Instance::start("one").await);
    proxy.serve(&[&one]);
    (proxy, one)
}

/// Sends a byte every 20 ms, and returns the response.
async fn trickle(mut socket: TcpStream) -> Answer {
    let (mut read, mut write) = socket.split();
    let sending = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(20));
        while write.write_all(b"x").await.is_ok() {
            ticks.tick().await;
        }
        std::future::pending().await
    };
    tokio::select! {
        text = rest(&mut read) => Answer::new(&text),
        never = sending => never,
    }
}

#[tokio::test]
async fn unknown_and_mismatched_hosts_get_clear_errors() {
    let (proxy, _) = serving(|_| {}).await;
    proxy.curl("https://other.test/", &[]).await.is(0, "unrecognized name");
    for protocol in ["--http1.1", "--http2"] {
        proxy.curl("https://www.shop.test/", &[protocol]).await.is(404, "no route");
        let args = [protocol, "-H", "host: shop.test"];
        proxy.curl("https://www.shop.test/", &args).await.is(421, "TLS handshake");
    }
    let plain = rest(&mut proxy.open(HTTPS, "GET / HTTP/1.1\r\n\r\n").await).await;
    Answer::new(&plain).is(400, "expects TLS");
    for host in [
        "",
        "a b",
        "user@plain.test",
        "plain.test:x",
        "plain.test:1@plain.test:1",
        "*.shop.test",
        "plain.test\r\nhost: b",
    ] {
        proxy.get(host, "/").await.is(400, "exactly one valid host");
    }
    proxy.get("other.test", "http://plain.test/").await.is(400, "exactly one valid host");
    proxy.raw("GET / HTTP/1.0\r\n\r\n").await.is(400, "exactly one valid host");
    proxy.request("CONNECT plain.test:80", "plain.test:80", "\r\n").await.is(501, "CONNECT");
    proxy.request("OPTIONS *", "plain.test", "\r\n").await.is(400, "must be a path");
}

#[tokio::test]
async fn conflicting_lengths_cannot_hide_a_second_request() {
    const HIDDEN: &str = "0\r\n\r\nGET /hidden HTTP/1.1\r\nhost: plain.test\r\n\r\n";
    let (proxy, _) = serving(|_| {}).await;
    for (headers, status) in [
        ("content-length: 5\r\ncontent-length: 50", 400),
        ("content-length: +5", 400),
        ("content-length : 5", 400),
        ("transfer-encoding: chunked, gzip", 400),
        ("transfer-encoding: gzip, chunked", 501),
        ("transfer-encoding: chunked\r\ntransfer-encoding: chunked", 501),
        ("content-length: 50\r\ntransfer-encoding: chunked", 200),
        ("transfer-encoding: chunked\r\ncontent-length: 50", 200),
    ] {
        let answer = proxy
            .raw(&format!("POST / HTTP/1.1\r\nhost: plain.test\r\n{headers}\r\n\r\n{HIDDEN}"))
            .await;
        assert_eq!(answer.status, status, "{headers}");
        assert!(
            !answer.body.contains("hidden") && !answer.body.contains("content-length"),
            "{answer:?}"
        );
    }
    let broken = "transfer-encoding: chunked\r\n\r\n2\r\nab\r\nzz\r\n";
    proxy.request("POST /", "plain.test", broken).await.is(400, "malformed");
    let h2c = "connection: upgrade\r\nupgrade: websocket, h2c\r\n\r\n";
    assert_eq!(
        proxy.request("GET /", "plain.test", h2c).await.seen()["headers"].get("upgrade"),
        None
    );

    let lengths = shop("/").into_parts().0;
    let mut request = http::Request::from_parts(lengths, Empty::new());
    request.headers_mut().append("content-length", 0.into());
    request.headers_mut().append("content-length", 5.into());
    let response = proxy.http2().await.0.send_request(request).await;
    assert!(response.as_ref().map_or(true, |it| it.status() == 400), "{response:?}");
}

#[tokio::test]
async fn huge_headers_are_refused() {
    let (proxy, _) = serving(|_| {}).await;
    let header = |size| format!("cookie: {}", "x".repeat(size));
    proxy.request("GET /", "plain.test", &format!("{}\r\n\r\n", header(30_000))).await.seen();
    for more in [header(33_000), header(1_000_000), ["a: b"; 101].join("\r\n")] {
        proxy.request("GET /", "plain.test", &format!("{more}\r\n\r\n")).await.is(431, "");
    }
    proxy.get("plain.test", &"/x".repeat(20_000)).await.is(431, "");
    proxy.curl("https://shop.test/", &["--http2", "-H", &header(33_000)]).await.is(431, "");
}

#[tokio::test]
async fn no_spelling_of_a_path_leaves_its_route() {
    let (proxy, one) = serving(|_| {}).await;
    proxy.set(
        "admin",
        &backend(json!([{"host": "plain.test", "path": "/in/admin", "plain": true}]), &[&one]),
    );
    for path in [
        "/..",
        "/a/../b",
        "/a/./b",
        "/a/%2e%2E/b",
        "/a/..%2fb",
        "/a%2F..%2Fb",
        "/a/..%5cb",
        "/a\\..\\b",
        "/a/..;/b",
        "/a%00",
    ] {
        proxy.get("plain.test", path).await.is(400, ". or .. segment");
    }
    for path in [
        "/in%2Fadmin",
        "/in/admin%2fx",
        "//in/admin",
        "/in//admin",
        "/in/%61dmin",
        "/in;x/admin",
        "/in\\admin",
    ] {
        proxy.get("plain.test", path).await.is(400, "only after decoding");
    }
    for path in ["/a..b/...", "/.hidden", "/100%", "/%zz", "//x"] {
        assert_eq!(proxy.get("plain.test", path).await.seen()["target"], path);
    }
}

#[tokio::test]
async fn a_client_that_sends_slowly_is_dropped() {
    let (proxy, _) = serving(|limits| (limits.head, limits.slow) = (SHORT, SHORT)).await;
    let post = |framing| format!("POST / HTTP/1.1\r\nhost: plain.test\r\n{framing}");
    let slow = async |port, start: &str| trickle(proxy.open(port, start).await).await;
    tokio::join!(
        async { assert_eq!(rest(&mut proxy.open(HTTP, "").await).await, "") },
        async { assert_eq!(rest(&mut proxy.open(HTTPS, "").await).await, "") },
        async { slow(HTTPS, "\x16\x03\x01\x3f\x00").await.is(0, "") },
        async { slow(HTTP, "GET /").await.is(408, "headers arrived too slowly") },
        async {
            slow(HTTP, &post("content-length: 100000\r\n\r\n"))
                .await
                .is(408, "body arrived too slowly")
        },
        async {
            slow(HTTP, &post("transfer-encoding: chunked\r\n\r\nfffff\r\n"))
                .await
                .is(408, "too slowly")
        },
    );
    assert!(proxy.ingress.in_use().is_empty());
}

#[tokio::test]
async fn a_client_that_reads_slowly_is_dropped() {
    let (mut proxy, _) = serving(|limits| limits.slow = SHORT).await;
    let _plain = proxy.open(HTTP, "GET /endless HTTP/1.1\r\nhost: plain.test\r\n\r\n").await;
    assert_eq!(proxy.logged().await["scheme"], "http");
    let mut tls = proxy.tls("http/1.1").await.unwrap();
    tls.write_all(b"GET /endless HTTP/1.1\r\nhost: shop.test\r\n\r\n").await.unwrap();
    assert_eq!(proxy.logged().await["scheme"], "https");

    // This one reads its socket, but gives credit for one byte at a time.
    let handshake = h2::client::Builder::new()
        .initial_window_size(1)
        .handshake::<_, bytes::Bytes>(proxy.tls("h2").await.unwrap());
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let (response, _) = sender.send_request(shop("/endless").map(drop), true).unwrap();
    let mut body = soon(response).await.unwrap().into_body();
    let mut ticks = tokio::time::interval(Duration::from_millis(20));
    soon(async {
        while let Some(Ok(data)) = body.data().await {
            ticks.tick().await;
            body.flow_control().release_capacity(data.len()).unwrap();
        }
    })
    .await;
    assert_eq!(proxy.logged().await["protocol"], "HTTP/2");
    assert!(proxy.ingress.in_use().is_empty());
    let (response, _) = sender.send_request(shop("/").map(drop), true).unwrap();
    assert_eq!(soon(response).await.unwrap().status(), 200);
}

#[tokio::test]
async fn an_idle_http2_connection_is_closed() {
    let (proxy, _) = serving(|limits| limits.idle = SHORT).await;
    let (_sender, connection) = proxy.http2().await;
    drop(soon(connection).await.unwrap());
    rest(&mut proxy.open(HTTP, "PRI * HTTP/2.0\r\n").await).await;
}

#[tokio::test]
async fn connections_are_limited_for_each_client_and_in_all() {
    let (proxy, _) = serving(|it| (it.connections, it.connections_per_client) = (3, 1)).await;
    let served = async |last: u8| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, last], 0).into()).unwrap();
        let mut socket = socket.connect(proxy.address(HTTP)).await.unwrap();
        socket.write_all(b"GET / HTTP/1.1\r\nhost: plain.test\r\n\r\n").await.ok()?;
        soon(socket.read_u8()).await.ok().map(|_| socket)
    };
    let first = served(1).await.unwrap();
    assert!(served(1).await.is_none());
    proxy.configure(|settings| settings.trusted_proxies = vec!["127.0.0.2".into()]);
    let _trusted = [served(2).await.unwrap(), served(2).await.unwrap()];
    assert!(served(3).await.is_none());
    let metrics = proxy.ingress.metrics();
    assert!(
        metrics.contains("_connections 3\n") && metrics.contains("_refused_total 2\n"),
        "{metrics}"
    );
    drop(first);
    soon(async { while served(1).await.is_none() {} }).await;
}

#[tokio::test]
async fn a_workload_with_too_many_open_requests_does_not_stop_the_others() {
    let (proxy, one) = serving(|limits| limits.requests_per_workload = 1).await;
    proxy.set("other", &backend(json!([{"host": "other.test", "plain": true}]), &[&one]));
    let _open = proxy.open(HTTP, "GET /stream HTTP/1.1\r\nhost: plain.test\r\n\r\n").await;
    let _feed = one.feed().await;
    proxy.get("plain.test", "/").await.is(503, "too many open requests");
    proxy.get("other.test", "/").await.seen();
}
