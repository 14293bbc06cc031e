//! What Pebble does not do, at a CA on loopback whose orders never end.
#![allow(clippy::disallowed_methods, reason = "a real server, outside the simulator")]

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::TcpListener,
    sync::Mutex,
};

use super::*;
use crate::{
    certificates::{KIND, account::decode_key},
    records::{CERTIFICATES, get},
};

const HOST: &str = "shop.example.test";

#[derive(Default)]
struct Script {
    /// The path and the payload of each request.
    seen: Vec<(String, Value)>,
    /// The path that gets a 503.
    busy: &'static str,
}

impl Script {
    fn respond(&mut self, base: &str, stream: impl Read + Write) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        let lines = (&mut stream).lines().map_while(io::Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let size = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; size.unwrap_or(0)];
        stream.read_exact(&mut body)?;
        let parse = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).unwrap_or_default();
        let payload =
            parse(&parse(&body)["payload"].as_str().and_then(decode_key).unwrap_or_default());
        let (path, replaces) = (head[0].split(' ').nth(1).unwrap(), &payload["replaces"]);
        let is_replaced = replaces.is_string() && self.seen.iter().any(|(_, old)| *old == payload);
        let at = |path| format!("{base}/{path}");
        let (status, body) = match path {
            _ if path == self.busy => ("503 Busy\r\nretry-after: 600", json!({})),
            _ if is_replaced => {
                ("409 Conflict", json!({"type": "urn:ietf:params:acme:error:alreadyReplaced"}))
            }
            "/dir" => (
                "200 OK",
                json!({
                    "newNonce": at("nonce"), "newAccount": at("account"), "newOrder": at("order"), "renewalInfo": at("ari"),
                }),
            ),
            _ => (
                "200 OK",
                json!({"status": "pending", "authorizations": [], "finalize": base, "replaces": replaces}),
            ),
        };
        self.seen.push((path.to_owned(), payload));
        let body = if path == "/nonce" { String::new() } else { body.to_string() };
        let (id, size) = (self.seen.len(), body.len());
        let response = format!(
            "HTTP/1.1 {status}\r\nlocation: {base}/{id}\r\nreplay-nonce: n\r\nconnection: close\r\n\
             content-length: {size}\r\n\r\n{body}"
        );
        stream.get_mut().write_all(response.as_bytes())?;
        stream.get_mut().flush()
    }
}

struct Ca {
    script: Arc<Mutex<Script>>,
    settings: Value,
    runtime: tokio::runtime::Runtime,
}

impl Ca {
    fn start(busy: &'static str) -> Self {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let key = made.signing_key.serialize_der().try_into().unwrap();
        let tls = rustls::ServerConfig::builder_with_provider(provider);
        let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let tls = Arc::new(tls.with_single_cert(vec![made.cert.der().clone()], key).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let base = format!("https://{}", listener.local_addr().unwrap());
        let settings = json!({"acmeDirectory": format!("{base}/dir"), "acmeCa": made.cert.pem()});
        let script = Arc::new(Mutex::new(Script { busy, ..Script::default() }));
        let shared = script.clone();
        std::thread::spawn(move || {
            for socket in listener.incoming().map(io::Result::unwrap) {
                socket.set_nodelay(true).unwrap();
                let connection = rustls::ServerConnection::new(tls.clone()).unwrap();
                let stream = rustls::StreamOwned::new(connection, socket);
                shared.lock().unwrap().respond(&base, stream).unwrap();
            }
        });
        Self { script, settings, runtime: tokio::runtime::Runtime::new().unwrap() }
    }

    fn sent_to(&self, path: &str) -> Vec<Value> {
        let seen = &self.script.lock().unwrap().seen;
        seen.iter().filter(|one| one.0 == path).map(|one| one.1.clone()).collect()
    }
}

#[test]
fn names_that_run_together_register_one_account() {
    let ca = Ca::start("");
    let world = World::with_ingress(ca.settings.clone());
    let hosts = ["a.test", "b.test", "c.test"];
    let routes = hosts.map(|host| json!({"host": host}));
    let spec = json!({"workload": "web", "name": "web", "task": {"command": ["x"]}, "ports": [{"name": "a"}], "routes": routes});
    world.bench.call("workloads.apply", spec).unwrap();
    let reconciler =
        IngressModule.reconcilers().into_iter().find(|one| one.name() == KIND).unwrap();
    let runs = hosts.map(|host| world.bench.begin(KIND, host));
    let runs = runs.iter().map(|cx| reconciler.run(cx, &cx.work.key));
    ca.runtime.block_on(futures::future::try_join_all(runs)).unwrap();
    assert_eq!(ca.sent_to("/account").len(), 1);
}

#[test]
fn all_names_wait_as_long_as_a_503_asks() {
    let ca = Ca::start("/account");
    let _entered = ca.runtime.enter();
    let world = World::with_ingress(ca.settings.clone());
    world.apply("web", &json!({"routes": [{"host": HOST}, {"host": "b.test"}]})).unwrap();
    (0..59).for_each(|_| world.advance(10_000));
    has(&world.route("web")["problem"], "503");
    assert_eq!(ca.sent_to("/account").len(), 1);
    ca.script.lock().unwrap().busy = "";
    (0..3).for_each(|_| world.advance(10_000));
    assert_eq!((ca.sent_to("/account").len(), ca.sent_to("/order").len()), (2, 2));
}

#[test]
fn a_renewal_names_what_it_replaces_and_renew_drops_a_stuck_order() {
    let ca = Ca::start("");
    let _entered = ca.runtime.enter();
    let world = World::with_ingress(json!({"localCa": true}));
    world.apply("web", &json!({"routes": [{"host": HOST}]})).unwrap();
    let mut row = get(&CERTIFICATES, &world.bench.view(), HOST).unwrap().unwrap();
    row.issued.as_mut().unwrap().issuer = ca.settings["acmeDirectory"].as_str().unwrap().into();
    world.bench.commit(|tx| Ok(tx.put(&CERTIFICATES, &HOST.to_owned(), &row)?));
    world.call("ingress.enable", ca.settings.clone()).unwrap();
    for expected in [&[true][..], &[true, true, false]] {
        world.call("routes.renewCertificate", json!({"name": HOST})).unwrap();
        (0..3).for_each(|_| world.advance(1000));
        let orders = ca.sent_to("/order");
        assert_eq!(Vec::from_iter(orders.iter().map(|one| one["replaces"].is_string())), expected);
    }
    assert_eq!(world.route("web")["problem"], "");
}

#[test]
fn an_external_account_is_bound_and_belongs_to_its_directory() {
    let ca = Ca::start("");
    let _entered = ca.runtime.enter();
    let world = World::with_ingress(ca.settings.clone());
    world.apply("web", &json!({"routes": [{"host": HOST}]})).unwrap();
    let set = |key| world.call("ingress.setEab", json!({"keyId": "kid", "key": key}));
    assert!(!format!("{:?}", set("a secret!").unwrap_err()).contains("secret!"));
    assert!(!set("c2VjcmV0").unwrap().to_string().contains("c2VjcmV0"));
    world.advance(1000);
    let bound =
        ca.sent_to("/account").into_iter().map(|it| it["externalAccountBinding"].is_object());
    assert_eq!(Vec::from_iter(bound), [false, true]);
    assert_eq!(world.call("ingress.enable", json!({"localCa": true})).unwrap()["eabKeyId"], "");
}

#[test]
fn an_uploaded_certificate_is_served_until_it_has_a_successor() {
    let ca = Ca::start("/dir");
    let _entered = ca.runtime.enter();
    for name in [HOST, "*.example.test"] {
        let (world, (chain, key)) = (World::with_ingress(json!({})), certificates::own(&[name]));
        let add = || world.call("routes.addCertificate", json!({"chain": chain, "key": key}));
        let remove =
            |force| world.call("routes.removeCertificate", json!({"name": name, "force": force}));
        world.apply("web", &json!({"routes": [{"host": HOST}]})).unwrap();
        add().unwrap();
        has(remove(false).unwrap_err().detail, "would lose HTTPS");
        remove(true).unwrap();
        assert!(world.table().certificates.is_empty());

        add().unwrap();
        world.call("ingress.enable", ca.settings.clone()).unwrap();
        remove(false).unwrap();
        world.advance(1000);
        assert_eq!(world.table().certificates[name].chain, chain, "ING-7");
        has(&world.route("web")["problem"], "until it has a successor: the CA is not available");

        world.call("ingress.enable", json!({"localCa": true})).unwrap();
        assert_eq!(Vec::from_iter(world.table().certificates.keys()), [HOST]);
        assert_eq!(world.route("web")["certificate"], "local");
    }
}
