//! What nginx accepts, and the log of what is refused.

use super::*;

#[tokio::test]
async fn unescaped_characters_reach_the_instance_escaped() {
    let (proxy, one) = (Proxy::start(), Instance::start("one").await);
    proxy.serve(&[&one]);
    for protocol in ["--http1.1", "--http2"] {
        // curl compresses the longer path.
        for path in [String::new(), "a".repeat(400)] {
            let url = format!("https://shop.test/{path}?filter={{\"id\":1}}&a<b");
            let seen = proxy.curl(&url, &["-g", protocol]).await.seen();
            assert_eq!(seen["target"], format!("/{path}?filter={{%22id%22:1}}&a%3Cb"));
        }
    }
    let mut socket = proxy.open(HTTP, "").await;
    for _ in 0..3 {
        let head = "POST /?\" HTTP/1.1\r\nhost: plain.test\r\nexpect: 100-continue\r\ncontent-length: 8\r\n\r\n";
        socket.write_all(head.as_bytes()).await.unwrap();
        through(&mut socket, "Continue\r\n\r\n").await;
        socket.write_all(b"GET /?< ").await.unwrap();
        let head = through(&mut socket, "\r\n\r\n").await;
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.unwrap().parse().unwrap()];
        soon(socket.read_exact(&mut body)).await.unwrap();
        let seen: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!([&seen["target"], &seen["body"]], ["/?%22", "GET /?< "]);
    }
}

#[tokio::test]
async fn a_trusted_proxy_names_the_scheme_and_may_add_ports() {
    let (proxy, one) = (Proxy::start(), Instance::start("one").await);
    proxy.serve(&[&one]);
    let get = async |scheme: &str, hop: &str| {
        let more = format!("x-forwarded-proto: {scheme}\r\nx-forwarded-for: {hop}\r\n\r\n");
        proxy.request("GET /", "shop.test", &more).await
    };
    get("https", "192.0.2.1").await.is(308, "");
    proxy.configure(|settings| settings.trusted_proxies = vec!["127.0.0.0/8".into()]);
    get("http", "192.0.2.1").await.is(308, "");
    for (hop, client) in [
        ("192.0.2.1:5000, 127.0.0.9:80", "192.0.2.1"),
        ("[2001:db8::1]:5000", "2001:db8::1"),
        ("[2001:db8::1]", "2001:db8::1"),
    ] {
        assert_eq!(get("https", hop).await.seen()["headers"]["x-real-ip"], client);
    }
}

#[tokio::test]
async fn refusals_before_routing_are_logged() {
    async fn logs(proxy: &mut Proxy, status: u16, reason: &str) {
        let line = proxy.logged().await;
        assert!(line["status"] == status && line["error"].to_string().contains(reason), "{line}");
    }
    let mut proxy = Proxy::start();
    // A load balancer's check is not a refusal.
    drop([proxy.open(HTTP, "").await, proxy.open(HTTPS, "").await]);
    proxy.raw("GET /\x01 HTTP/1.1\r\n\r\n").await.is(400, "");
    logs(&mut proxy, 400, "invalid URI").await;
    proxy.get("plain.test", &"/x".repeat(20_000)).await.is(431, "");
    logs(&mut proxy, 431, "too large").await;
    proxy.curl("https://other.test/", &[]).await.is(0, "unrecognized name");
    logs(&mut proxy, 400, "no certificate").await;
    let header = format!("cookie: {}", "x".repeat(33_000));
    proxy.curl("https://shop.test/", &["--http2", "-H", &header]).await.is(431, "");
    logs(&mut proxy, 400, "HTTP/2").await;
    let mut full = Proxy::with(|limits| limits.connections = 0);
    full.open(HTTP, "").await;
    logs(&mut full, 503, "too many connections").await;
}
