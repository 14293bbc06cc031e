//! Which instance gets a request, and what it receives.

use super::*;

#[tokio::test]
async fn curl_reaches_an_instance_over_each_protocol() {
    let (mut proxy, one) = (Proxy::start(), Instance::start("one").await);
    proxy.serve(&[&one]);
    for (url, flags, protocol) in [
        ("https://shop.test/a?secret=1", &["--http1.1"][..], "HTTP/1.1"),
        ("https://shop.test/a?secret=1", &["--http2"], "HTTP/2"),
        ("https://shop.test/a?secret=1", &["--http2", "--tls-max", "1.2"], "HTTP/2"),
        ("http://plain.test/a?secret=1", &["--http1.0"], "HTTP/1.0"),
        ("http://plain.test/a?secret=1", &["--http2-prior-knowledge"], "HTTP/2"),
    ] {
        let answer = proxy.curl(url, &[flags, &["-d", "hello", "-A", "tester"]].concat()).await;
        assert!(
            answer.head.starts_with(protocol) && !answer.head.contains("x-private"),
            "{answer:?}"
        );
        let (scheme, rest) = url.split_once("://").unwrap();
        let host = rest.split('/').next().unwrap();
        let seen = answer.seen();
        assert_eq!(
            [&seen["method"], &seen["target"], &seen["body"]],
            ["POST", "/a?secret=1", "hello"]
        );
        assert_eq!(
            [&seen["headers"]["host"], &seen["headers"]["x-forwarded-proto"]],
            [host, scheme]
        );
        let mut line = proxy.logged().await;
        let line = line.as_object_mut().unwrap();
        assert!(line.remove("durationMs").unwrap().is_number());
        line.remove("time").unwrap().as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
        let expected = json!({
            "client": "127.0.0.1", "protocol": protocol, "scheme": scheme, "method": "POST", "host": host,
            "path": "/a", "userAgent": "tester", "instance": "one", "tenant": "acme", "workload": "shop",
            "route": host, "status": 200, "bytes": answer.body.len(),
        });
        assert_eq!(line, expected.as_object().unwrap());
    }
    for url in ["https://shop.test/", "https://none.shop.test/"] {
        assert_eq!(proxy.curl(url, &["--http2", "--head"]).await.body, "");
    }
}

#[tokio::test]
async fn each_instances_requests_are_counted_once_and_across_updates() {
    let (proxy, one, two) =
        (Proxy::start(), Instance::start("one").await, Instance::start("two").await);
    for _ in 0..3 {
        proxy.serve(&[&one]);
        proxy.curl("http://plain.test/", &[]).await;
    }
    proxy.serve(&[&one, &two]);
    let counts = |of_one| [("one".to_owned(), of_one), ("two".to_owned(), 0)].into();
    assert_eq!(proxy.ingress.take_served().requests, counts(3));
    assert_eq!(proxy.ingress.take_served().requests, counts(0));
}

#[tokio::test]
async fn the_most_specific_host_and_the_longest_prefix_win() {
    let proxy = Proxy::start();
    for (id, host, path, strip) in [
        ("root", "a.test", "/", true),
        ("api", "a.test", "/api", false),
        ("v2", "a.test", "/api/v2", true),
        ("any", "*.test", "/", false),
        ("part", "b.test", "/caf%C3%A9", true),
    ] {
        let routes = json!([{"host": host, "path": path, "stripPath": strip, "plain": true}]);
        proxy.set(id, &backend(routes, &[&Instance::start(id).await]));
    }
    for (host, path, id, target) in [
        ("a.test", "/", "root", "/"),
        ("A.Test.:80", "/apix", "root", "/apix"),
        ("a.test", "/api", "api", "/api"),
        ("a.test", "/api/v2x/", "api", "/api/v2x/"),
        ("a.test", "/api/v2", "v2", "/"),
        ("a.test", "/api/v2?q=/..", "v2", "/?q=/.."),
        ("a.test", "/api/v2/group%2Fproject//x;y", "v2", "/group%2Fproject//x;y"),
        ("a.test", "http://a.test/api/x", "api", "/api/x"),
        ("c.test", "/api", "any", "/api"),
        ("b.test", "/caf%C3%A9/menu", "part", "/menu"),
    ] {
        let seen = proxy.get(host, path).await.seen();
        assert_eq!([&seen["id"], &seen["target"]], [id, target], "{host}{path}");
        assert_eq!(seen["headers"]["x-forwarded-prefix"] == "/api/v2", id == "v2");
    }
    for host in ["b.test", "x.c.test", "test", ".test"] {
        proxy.get(host, "/").await.is(404, "no route");
    }
}

#[tokio::test]
async fn http_redirects_to_https_and_a_plain_route_is_not_served_there() {
    let (proxy, one) = (Proxy::start(), Instance::start("one").await);
    let routes =
        json!([{"host": "shop.test"}, {"host": "shop.test", "path": "/old", "plain": true}]);
    proxy.set("shop", &backend(routes, &[&one]));
    let answer = proxy.get("shop.test:19080", "/a?b=c").await;
    assert!(
        answer.status == 308 && answer.head.contains("location: https://shop.test:19443/a?b=c\r")
    );
    proxy.get("shop.test", "/old").await.seen();
    proxy.curl("https://shop.test/old", &[]).await.is(404, "plain HTTP only");
}

#[tokio::test]
async fn acme_challenges_are_answered_for_any_host() {
    const PATH: &str = "/.well-known/acme-challenge/a-B_9";
    let (proxy, one) = (Proxy::start(), Instance::start("one").await);
    proxy.serve(&[&one]);
    assert_eq!(proxy.get("shop.test", PATH).await.seen()["target"], PATH);
    proxy.get("other.test", PATH).await.is(404, "no route");

    proxy.configure(|settings| settings.acme_thumbprint = "print".into());
    assert_eq!(proxy.report().settings.acme_thumbprint, "print");
    for host in ["shop.test", "other.test"] {
        let answer = proxy.get(host, PATH).await;
        assert!(answer.body == "a-B_9.print" && answer.head.contains("text/plain"), "{answer:?}");
    }
    proxy.get("plain.test", PATH).await.seen();
    proxy.curl(&format!("https://shop.test{PATH}"), &[]).await.seen();
    for token in ["", "a.b", "a/b", "%3Cscript%3E"] {
        let path = format!("/.well-known/acme-challenge/{token}");
        proxy.get("other.test", &path).await.is(404, "no route");
    }
}

#[tokio::test]
async fn weights_are_exact_shares_and_requests_are_counted() {
    let proxy = Proxy::start();
    let mut backend = proxy.serve(&[&Instance::start("old").await, &Instance::start("new").await]);
    (backend.targets[0].weight, backend.targets[1].weight) = (900, 100);
    proxy.set("shop", &backend);
    assert!(!proxy.ingress.metrics().contains("acme"));
    let mut canary = 0;
    for _ in 0..20 {
        canary += u32::from(proxy.get("plain.test", "/").await.seen()["id"] == "new");
    }
    assert_eq!(canary, 2);
    proxy.serve(&[]);
    proxy.get("plain.test", "/").await.is(503, "no healthy instance");
    proxy.get("other.test", "/").await.is(404, "no route");
    let (metrics, labels) =
        (proxy.ingress.metrics(), r#"tenant="acme",workload="shop",route="plain.test""#);
    for line in [
        format!(r#"requests_total{{{labels},code="2xx"}} 20"#),
        format!(r#"requests_total{{{labels},code="5xx"}} 1"#),
        format!(r#"request_duration_seconds_bucket{{{labels},le="+Inf"}} 21"#),
        r#"requests_total{tenant="",workload="",route="",code="4xx"} 1"#.to_owned(),
    ] {
        assert!(metrics.contains(&format!("palisade_ingress_{line}\n")), "{line} in {metrics}");
    }
    assert!(!metrics.contains("shop.test"));
}

#[tokio::test]
async fn forwarding_headers_are_kept_only_from_a_trusted_proxy() {
    const SENT: &str = "x-forwarded-for: 192.0.2.1, 192.0.2.2\r\nx-forwarded-for: 10.1.1.1\r\nx-real-ip: 192.0.2.9\r\n\
        x_forwarded_for: 192.0.2.9\r\nx-forwarded-proto: https\r\nx-forwarded-ssl: on\r\nforwarded: for=192.0.2.9\r\n\
        connection: x-hop, host, x-forwarded-host\r\nx-hop: 1\r\nkeep-alive: 5\r\nte: gzip\r\n\
        proxy-authorization: x\r\ncookie: a=1\r\ncookie: b=2\r\n\r\n";
    let (proxy, one) = (Proxy::start(), Instance::start("one").await);
    proxy.serve(&[&one]);
    let mut expected = json!({
        "host": "plain.test", "cookie": "a=1; b=2", "x-forwarded-for": "127.0.0.1", "x-real-ip": "127.0.0.1",
        "x-forwarded-host": "plain.test", "x-forwarded-proto": "http",
    });
    assert_eq!(proxy.request("GET /", "plain.test", SENT).await.seen()["headers"], expected);

    proxy.configure(|it| {
        it.trusted_proxies = ["127.0.0.1", "10.0.0.0/8", "edge"].map(String::from).into()
    });
    assert!(proxy.report().problems[0].contains("\"edge\" is ignored"));
    expected["x-forwarded-for"] = "192.0.2.2, 10.1.1.1, 127.0.0.1".into();
    expected["x-real-ip"] = "192.0.2.2".into();
    expected["x-forwarded-proto"] = "https".into();
    assert_eq!(proxy.request("GET /", "plain.test", SENT).await.seen()["headers"], expected);

    let chosen = "x-forwarded-host: other.test\r\nx-forwarded-prefix: /other\r\n\r\n";
    let seen = proxy.request("GET /", "plain.test", chosen).await.seen();
    assert_eq!(seen["headers"]["x-forwarded-host"], "plain.test");
    assert!(seen["headers"]["x-forwarded-prefix"].is_null());

    proxy.configure(|it| {
        it.trusted_proxies = ["127.0.0.1", "10.0.0.0/8"].map(String::from).into();
        it.trusted_headers =
            ["forwarded", "x-forwarded-for", "x-forwarded-ssl"].map(String::from).into();
    });
    for (name, value) in [
        ("x-forwarded-for", "192.0.2.1, 192.0.2.2, 10.1.1.1, 127.0.0.1"),
        ("x-forwarded-ssl", "on"),
        ("forwarded", "for=192.0.2.9"),
    ] {
        expected[name] = value.into();
    }
    assert_eq!(proxy.request("GET /", "plain.test", SENT).await.seen()["headers"], expected);
}
