//! The settings of routes.

use std::io::Write;

use base64::{Engine, prelude::BASE64_STANDARD};
use http_body_util::BodyExt;
use palisade_node_config::ingress::Passwords;
use tokio::net::TcpListener;

use super::*;

/// From Apache's `htpasswd` and `openssl passwd`.
const USERS: &str = include_str!("users.htpasswd");
const PASSWORD: &str = "correct: horse bättery";

fn route(path: &str, rules: Value) -> Value {
    json!({"host": "plain.test", "plain": true, "path": path, "rules": rules})
}

async fn serving(routes: Value) -> (Proxy, Backend) {
    let (proxy, backend) = (Proxy::start(), backend(routes, &[&Instance::start("a").await]));
    proxy.set("shop", &backend);
    (proxy, backend)
}

/// An instance that the test plays.
async fn played() -> (TcpListener, Instance) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let instance = Instance::at("played", listener.local_addr().unwrap());
    (listener, instance)
}

/// Sends this in response to the next request, which it returns.
async fn respond(listener: &TcpListener, response: &str) -> (String, TcpStream) {
    let (mut socket, _) = soon(listener.accept()).await.unwrap();
    let request = through(&mut socket, "\r\n\r\n").await;
    socket.write_all(response.as_bytes()).await.unwrap();
    (request, socket)
}

async fn get(proxy: &Proxy, path: &str, headers: &str) -> Answer {
    proxy.request(&format!("GET {path}"), "plain.test", &format!("{headers}\r\n\r\n")).await
}

async fn log_in(proxy: &Proxy, user: &str, password: &str) -> Answer {
    let encoded = BASE64_STANDARD.encode(format!("{user}:{password}"));
    get(proxy, "/in", &format!("authorization: basic {encoded}")).await
}

fn header<'a>(head: &'a str, name: &str) -> &'a str {
    head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap_or_default()
}

#[tokio::test]
async fn a_session_stays_with_its_instance_on_every_node() {
    let all = [Instance::start("a").await, Instance::start("b").await, Instance::start("c").await];
    let nodes = [Proxy::start(), Proxy::start()];
    let mut backend = backend(json!([route("/", json!({"sticky": true}))]), &all.each_ref());
    nodes.iter().for_each(|node| node.set("shop", &backend));
    let first = get(&nodes[0], "/", "cookie: a=b").await;
    let cookie = format!("cookie: a=b; {}", header(&first.head, "set-cookie"));
    backend.targets.reverse();
    nodes[1].set("shop", &backend);
    for node in nodes.iter().cycle().take(6) {
        let next = get(node, "/", &cookie).await;
        assert_eq!(
            (&next.seen()["id"], header(&next.head, "set-cookie")),
            (&first.seen()["id"], "")
        );
    }
    backend.draining.insert(first.seen()["id"].as_str().unwrap().into());
    nodes.iter().for_each(|node| node.set("shop", &backend));
    let moved = get(&nodes[0], "/", &cookie).await;
    assert!(moved.seen()["id"] != first.seen()["id"] && moved.head.contains("set-cookie"));
    for node in nodes.iter().cycle().take(4) {
        assert_eq!(get(node, "/", &cookie).await.seen()["id"], moved.seen()["id"]);
    }
}

#[tokio::test]
async fn only_the_bare_path_of_a_route_gets_a_slash() {
    let slash = json!({"addSlash": true});
    let (proxy, _) = serving(json!([route("/", slash.clone()), route("/queue", slash)])).await;
    for (path, location) in [("/queue", "/queue/"), ("/queue?a=1", "/queue/?a=1")] {
        let answer = proxy.get("plain.test", path).await;
        assert_eq!((answer.status, header(&answer.head, "location")), (307, location));
    }
    for path in ["/", "/queue/", "/queue/a", "/queues"] {
        assert_eq!(proxy.get("plain.test", path).await.status, 200, "{path}");
    }
}

#[tokio::test]
async fn redirects_maintenance_and_response_headers() {
    let to = |to, keep| json!({"redirect": {"to": to, "status": 308, "keepPath": keep}});
    let headers = json!({"Cache-Control": "max-age=9", "X-A": "1", "Retry-After": ""});
    let (proxy, _) = serving(json!([
        route("/", to("https://shop.test", true)),
        route("/old", to("/", true)),
        route("/gone", to("/new#a", false)),
        route("/down", json!({"maintenance": "<p>soon", "responseHeaders": headers})),
        route("/up", json!({"responseHeaders": headers})),
    ]))
    .await;
    for (path, location) in [
        ("/a/b?c", "https://shop.test/a/b?c"),
        ("/old?c", "/?c"),
        ("/old//other.test", "/other.test"),
        ("/gone/a?b", "/new#a"),
    ] {
        let answer = proxy.get("plain.test", path).await;
        assert_eq!((answer.status, header(&answer.head, "location")), (308, location));
    }
    for (path, status, text, cache) in
        [("/down", 503, "<p>soon", "no-store"), ("/up", 200, "", "max-age=9")]
    {
        let answer = proxy.get("plain.test", path).await;
        answer.is(status, text);
        let values = ["cache-control", "x-a", "retry-after"].map(|name| header(&answer.head, name));
        assert_eq!(values, [cache, "1", ""]);
    }
}

#[tokio::test]
async fn an_allow_list_believes_only_trusted_proxies() {
    let rules = json!({"allow": ["192.0.2.0/24", "2001:db8::1"]});
    let local = route("/local", json!({"allow": ["127.0.0.0/8"]}));
    let (proxy, _) =
        serving(json!([route("/", rules.clone()), local, {"tcp": TCP, "rules": rules}])).await;
    assert_eq!(get(&proxy, "/", "x-forwarded-for: 192.0.2.1").await.status, 403);
    assert_eq!(proxy.get("plain.test", "/local").await.status, 200);
    assert_eq!(rest(&mut proxy.open(TCP, "GET / HTTP/1.0\r\n\r\n").await).await, "");
    proxy.configure(|settings| {
        settings.trusted_proxies =
            ["127.0.0.0/8", "10.0.0.0/8", "10.0.0.9"].map(String::from).into()
    });
    for (path, hops, status) in [
        ("/", "192.0.2.1, 10.0.0.5", 403),
        ("/", "192.0.2.1, 10.0.0.9", 200),
        ("/", "10.0.0.5, 192.0.2.1", 200),
        ("/", "192.0.2.1", 200),
        ("/", "2001:db8::1", 200),
        ("/", "192.0.2.1, 198.51.100.1", 403),
        ("/local", "unknown", 403),
    ] {
        assert_eq!(
            get(&proxy, path, &format!("x-forwarded-for: {hops}")).await.status,
            status,
            "{hops}"
        );
    }
}

#[tokio::test]
async fn no_spelling_of_a_protected_path_passes_through_an_open_route() {
    let mut stripped = route("/open", json!({}));
    stripped["stripPath"] = json!(true);
    let guarded = route("/admin", json!({"allow": ["192.0.2.1"]}));
    let [root, style] = ["/", "/admin.css"].map(|path| route(path, json!({})));
    let (proxy, _) = serving(json!([root, style, stripped, guarded])).await;
    let paths = "/admin/ /ADMIN/a //admin /%61dmin /%2561dmin /admin;a /admin. /admin.json /admin%20 \
                 /admin%3F /a/%252e%252e/admin /;a%2Fb/admin //a/admin /adm%C4%B1n /open/admin";
    for path in paths.split(' ') {
        assert!(
            matches!(proxy.get("plain.test", path).await.status, 400 | 403),
            "ROUTER-3: {path}"
        );
    }
    for path in ["/", "/administrator", "/admin.css", "/a/admin", "/open/a", "/100%25/a%2Fb?/admin"]
    {
        let seen = get(&proxy, path, "x_original_url: /admin").await.seen();
        assert!(seen["headers"]["x_original_url"].is_null());
    }
}

#[tokio::test]
async fn basic_auth_follows_its_secret_and_hashes_aside() {
    let rules = json!({"basicAuth": {"secret": "users", "stripHeader": true}});
    let (proxy, mut backend) = serving(json!([route("/in", rules), route("/", json!({}))])).await;
    assert_eq!(log_in(&proxy, "apr1", PASSWORD).await.status, 503, "ROUTER-3");
    let (mut passwords, problem) = Passwords::parse(USERS.as_bytes());
    assert_eq!((passwords.users.len(), problem), (6, None));
    backend.passwords.insert("users".into(), passwords.clone());
    proxy.set("shop", &backend);
    for user in passwords.users.keys() {
        assert!(log_in(&proxy, user, PASSWORD).await.seen()["headers"]["authorization"].is_null());
        assert_eq!(log_in(&proxy, user, "").await.status, 401, "{user}");
    }
    let unknown = log_in(&proxy, "nobody", PASSWORD).await;
    assert!(header(&unknown.head, "www-authenticate").starts_with("Basic realm=\"plain.test/in\""));

    let threads = proxy.ingress.shared.verifier.occupy();
    let others = async {
        log_in(&proxy, "bcrypt", PASSWORD).await.seen();
        proxy.get("plain.test", "/").await.seen();
        drop(threads);
    };
    assert_eq!(tokio::join!(log_in(&proxy, "bcrypt", "guess"), others).0.status, 401);

    passwords.users.remove("apr1");
    passwords.users.insert("bcrypt".into(), "{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=".into());
    backend.passwords.insert("users".into(), passwords);
    proxy.set("shop", &backend);
    log_in(&proxy, "bcrypt", "password").await.seen();
    for user in ["apr1", "bcrypt"] {
        assert_eq!(log_in(&proxy, user, PASSWORD).await.status, 401);
    }
}

#[tokio::test]
async fn forward_auth_asks_only_its_own_tenant_and_its_headers_cannot_be_forged() {
    let auth = json!({"route": "auth.test/a", "path": "/verify?a", "copyHeaders": ["Remote-User", "Remote-Role"]});
    let (proxy, _) =
        serving(json!([route("/in", json!({"forwardAuth": auth})), route("/", json!({}))])).await;
    let (listener, instance) = played().await;
    let at = |path| backend(json!([{"host": "auth.test", "path": path}]), &[&instance]);
    for backends in [json!({"acme/auth": at("/")}), json!({"other/auth": at("/a")})] {
        proxy.update(json!({"backends": backends}));
        proxy.get("plain.test", "/in").await.is(503, "has no route");
    }
    proxy.update(json!({"backends": {"other/auth": null, "acme/auth": at("/a")}}));
    proxy.configure(|settings| settings.trusted_proxies = vec!["127.0.0.0/8".into()]);
    let forged = "remote-user: forged\r\nremote_role: forged\r\nconnection: remote-user";
    let more = format!(
        "{forged}\r\nx-forwarded-uri: /\r\nx-forwarded-host: a\r\ncontent-length: 2\r\n\r\nhi"
    );
    let end = "connection: close\r\ncontent-length: 0\r\n\r\n";
    let yes = format!("HTTP/1.1 200 OK\r\nremote-user: ann\r\n{end}");
    let (answer, (question, _)) =
        tokio::join!(proxy.request("POST /in/a?b", "Plain.test.", &more), respond(&listener, &yes));
    assert!(question.starts_with("GET /verify?a ") && !question.contains("forged"), "{question}");
    let described =
        ["method", "host", "uri"].map(|name| header(&question, &format!("x-forwarded-{name}")));
    assert_eq!(described, ["POST", "plain.test", "/in/a?b"]);
    assert!(answer.seen()["headers"]["remote-user"] == "ann" && answer.seen()["body"] == "hi");
    assert!(
        !format!("{}{}", answer.body, get(&proxy, "/", forged).await.seen()).contains("forged")
    );
    for (response, status) in
        [(format!("HTTP/1.1 302 Found\r\n{end}"), 302), ("nonsense\r\n".into(), 503)]
    {
        let (answer, _) =
            tokio::join!(proxy.get("plain.test", "/in"), respond(&listener, &response));
        assert_eq!(answer.status, status, "ROUTER-3");
    }
}

#[tokio::test]
async fn a_compressed_stream_arrives_piece_by_piece() {
    let (proxy, (listener, instance)) = (Proxy::start(), played().await);
    proxy.set(
        "shop",
        &backend(json!([{"host": "shop.test", "rules": {"compress": true}}]), &[&instance]),
    );
    let (mut sender, _task) = proxy.http2().await;
    let mut exchange = async |accepted: &str, head: &str| {
        let (mut request, head) = (shop("/"), format!("HTTP/1.1 {head}\r\netag: \"1\"\r\n\r\n"));
        request.headers_mut().insert("accept-encoding", accepted.parse().unwrap());
        let (response, (_, socket)) =
            tokio::join!(sender.send_request(request), respond(&listener, &head));
        (response.unwrap(), socket)
    };
    for (accepted, head) in [
        ("gzip;q=0, *", "200 OK\r\ncontent-type: text/html"),
        ("gzip", "200 OK\r\ncontent-type: image/png"),
        ("gzip", "206 Partial\r\ncontent-type: text/html"),
        ("gzip", "304 Same\r\ncontent-type: text/html\r\nconnection: close"),
        ("gzip", "200 OK\r\ncontent-type: text/html\r\ncache-control: no-transform"),
    ] {
        assert!(
            !exchange(accepted, head).await.0.headers().contains_key("content-encoding"),
            "{head}"
        );
    }
    let (mut response, mut socket) =
        exchange("br, gzip", "200 OK\r\ncontent-type: application/x-ndjson").await;
    let values = ["content-encoding", "etag", "vary"].map(|name| &response.headers()[name]);
    assert_eq!(values, ["gzip", "\"1-ingress-gzip\"", "Accept-Encoding"]);
    let mut decoder = flate2::write::GzDecoder::new(vec![]);
    for piece in [b"one", b"two"] {
        socket.write_all(piece).await.unwrap();
        while !decoder.get_ref().ends_with(piece) {
            let frame = soon(response.frame()).await.unwrap().unwrap();
            decoder.write_all(frame.data_ref().unwrap()).and_then(|()| decoder.flush()).unwrap();
        }
    }
    drop(socket);
    decoder.write_all(&soon(response.collect()).await.unwrap().to_bytes()).unwrap();
    assert_eq!(decoder.finish().unwrap(), b"onetwo");
}

/// The instance is another proxy, which returns 421 unless the server name is the request's host.
#[tokio::test]
async fn an_instance_can_speak_https() {
    let ((inner, _), proxy) = (serving(json!([{"host": "*.shop.test"}])).await, Proxy::start());
    for http2 in [false, true] {
        let routes =
            json!([{"host": "*.shop.test", "plain": true, "backendTls": true, "http2": http2}]);
        proxy.set("shop", &backend(routes.clone(), &[&Instance::at("tls", inner.address(HTTPS))]));
        for host in ["a.shop.test", "b.shop.test", "a.shop.test"] {
            assert_eq!(proxy.get(host, "/").await.seen()["headers"]["x-forwarded-proto"], "https");
        }
        proxy.set("shop", &backend(routes, &[&Instance::start("plain").await]));
        proxy.get("a.shop.test", "/").await.is(502, "TLS handshake");
    }
}

#[tokio::test]
async fn a_route_whose_rules_were_dropped_on_the_way_is_closed() {
    let guarded = route("/admin", json!({"allow": ["127.0.0.0/8"]}));
    let (proxy, backend) = serving(json!([guarded, {"host": "open.test", "plain": true}])).await;
    let mut other = backend.clone();
    other.routes = super::backend(json!([route("/", json!({}))]), &[]).routes;
    proxy.set("other", &other);
    proxy.get("plain.test", "/admin").await.seen();
    let mut old = json!(backend);
    old["routes"][0].as_object_mut().unwrap().remove("rules");
    proxy.update(json!({"backends": {"acme/shop": old}}));
    assert_eq!(proxy.get("plain.test", "/admin").await.status, 503, "ROUTER-3");
    proxy.get("open.test", "/").await.seen();
}

#[tokio::test]
async fn an_https_instance_may_end_its_response_by_closing() {
    let (proxy, (listener, instance)) = (Proxy::start(), played().await);
    proxy.set(
        "shop",
        &backend(json!([{"host": "plain.test", "plain": true, "backendTls": true}]), &[&instance]),
    );
    let chain = vec![CertificateDer::from_pem_slice(proxy.certificate.chain.as_bytes()).unwrap()];
    let key = PemObject::from_pem_slice(proxy.certificate.key.as_bytes()).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(
        rustls::crypto::ring::default_provider(),
    ))
    .with_safe_default_protocol_versions()
    .unwrap()
    .with_no_client_auth()
    .with_single_cert(chain, key)
    .unwrap();
    let serve = async {
        let (socket, _) = soon(listener.accept()).await.unwrap();
        let mut stream =
            tokio_rustls::TlsAcceptor::from(Arc::new(config)).accept(socket).await.unwrap();
        through(&mut stream, "\r\n\r\n").await;
        stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nwhole").await.unwrap();
        stream.flush().await.unwrap();
    };
    tokio::join!(proxy.get("plain.test", "/"), serve).0.is(200, "whole\r\n0\r\n\r\n");
}

#[tokio::test]
async fn the_tag_of_a_compressed_response_works_in_conditions() {
    const TAG: &str = "\"1-ingress-gzip\"";
    let (proxy, (listener, instance)) = (Proxy::start(), played().await);
    proxy.set("shop", &backend(json!([route("/", json!({"compress": true}))]), &[&instance]));
    for (name, more, passed, returned) in [
        ("if-match", "a: b", "\"1\"", "\"1\""),
        ("if-match", "range: bytes=9-", TAG, "\"1\""),
        ("if-none-match", "accept-encoding: gzip", "\"1\"", TAG),
    ] {
        let more = format!("{name}: {TAG}\r\n{more}\r\n\r\n");
        let same = "HTTP/1.1 304 Same\r\netag: \"1\"\r\nconnection: close\r\n\r\n";
        let (answer, (question, _)) =
            tokio::join!(proxy.request("GET /", "plain.test", &more), respond(&listener, same));
        assert_eq!(header(&question, name), passed);
        assert_eq!(header(&answer.head, "etag"), returned);
    }
}

#[tokio::test]
async fn a_refused_http2_upload_gets_its_response() {
    let (proxy, _) = serving(json!([{"host": "shop.test", "rules": {"maintenance": ""}}])).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(200_000).unwrap();
    for (url, status) in [("https://shop.test/a", 503), ("https://no.shop.test/a", 404)].repeat(3) {
        let answer = proxy.curl(url, &["--http2", "-T", file.path().to_str().unwrap()]).await;
        assert!(answer.status == status && !answer.body.contains("curl:"), "{answer:?}");
    }
}
