//! Updates, draining, certificates, listeners and the end of the process.

use futures::{FutureExt, SinkExt};
use http_body_util::BodyExt;

use super::*;

const GET: &str = "GET / HTTP/1.1\r\nhost: plain.test\r\n\r\n";

fn drained(report: &Report) -> Value {
    json!(report.drained)
}

#[tokio::test]
async fn an_instance_is_drained_when_its_last_request_has_ended() {
    let (proxy, one) = (Proxy::start(), Instance::start("one").await);
    proxy.serve(&[&one]);
    let mut socket = proxy.open(HTTP, "GET /stream HTTP/1.1\r\nhost: plain.test\r\n\r\n").await;
    let feed = one.feed().await;
    // It leaves the table entirely before it is listed as draining.
    proxy.update(json!({"reset": true}));
    let mut backend = proxy.serve(&[&Instance::start("two").await]);
    backend.draining = ["one".into(), "unused".into()].into();
    proxy.set("shop", &backend);
    assert_eq!(drained(&proxy.report()), json!({"acme/shop": ["unused"]}));
    assert_eq!(proxy.ingress.in_use(), ["one".into()].into());

    drop(feed);
    through(&mut socket, "0\r\n\r\n").await;
    proxy.until(|report| drained(report) == json!({"acme/shop": ["one", "unused"]})).await;
    let mut reports = proxy.ingress.reports();
    reports.mark_unchanged();
    proxy.set("shop", &backend);
    assert!(!reports.has_changed().unwrap());
    proxy.serve(&[&one]);
    assert_eq!(drained(&proxy.report()), json!({}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_load_no_request_fails_or_reaches_a_drained_instance() {
    let proxy = Arc::new(Proxy::start());
    let instances = [Instance::start("one").await, Instance::start("two").await];
    proxy.serve(&[&instances[0]]);
    let (answers, mut answered) = mpsc::unbounded_channel();
    let clients = [(); 4].map(|()| {
        let (proxy, answers) = (proxy.clone(), answers.clone());
        tokio::spawn(async move {
            while answers.send(proxy.get("plain.test", "/").await.seen()["id"].clone()).is_ok() {}
        })
    });
    for turn in 0..40 {
        let (old, new) = (&instances[turn % 2], &instances[(turn + 1) % 2]);
        let mut backend = backend(json!([{"host": "plain.test", "plain": true}]), &[new]);
        backend.draining.insert(old.id.into());
        proxy.set("shop", &backend);
        proxy.until(|report| drained(report) == json!({"acme/shop": [old.id]})).await;
        loop {
            assert!(!proxy.ingress.in_use().contains(old.id));
            if soon(answered.recv()).await.unwrap() == new.id {
                break;
            }
        }
    }
    drop(answered);
    futures::future::try_join_all(clients).await.unwrap();
}

#[tokio::test]
async fn a_route_moves_between_backends_in_any_order() {
    let proxy = Proxy::start();
    let routes = json!([{"host": "plain.test", "plain": true}]);
    let old = backend(routes.clone(), &[&Instance::start("old").await]);
    let new = backend(routes, &[&Instance::start("new").await]);
    for (change, id) in [
        (json!({"acme/old": old}), "old"),
        (json!({"acme/new": new}), "new"),
        (json!({"acme/old": old}), "new"),
        (json!({"acme/new": null}), "old"),
        (json!({"acme/new": new}), "new"),
        (json!({"acme/old": null}), "new"),
    ] {
        proxy.update(json!({"backends": change}));
        assert_eq!(proxy.get("plain.test", "/").await.seen()["id"], id, "{change}");
    }
    let updates =
        json!([{"backends": {"acme/old": old}}, {"reset": true, "more": true}, {"backends": {}}]);
    proxy.ingress.apply(&from_value::<Vec<Update>>(updates).unwrap());
    proxy.get("plain.test", "/").await.is(404, "no route");
    assert!(proxy.tls("h2").await.is_err());
}

#[tokio::test]
async fn a_bad_certificate_is_reported_and_a_renewal_closes_no_connection() {
    let mut proxy = Proxy::start();
    proxy.serve(&[&Instance::start("one").await]);
    let (mut open, _) = proxy.http2().await;
    let Certificate { chain, key, .. } = certificate();
    for (bad, reason) in [
        (json!({"chain": chain, "key": certificate().key}), "does not match its key"),
        (json!({"chain": "text", "key": key}), "the chain is not valid PEM"),
        (json!({"chain": chain, "key": chain}), "the key is not"),
    ] {
        proxy.update(json!({"certificates": {"shop.test": bad}}));
        let problems = proxy.report().problems;
        assert!(
            matches!(&problems[..], [one] if one.contains("for shop.test") && one.contains(reason)),
            "{problems:?}"
        );
        proxy.tls("h2").await.unwrap();
    }
    let renewed = certificate();
    proxy.update(json!({"certificates": {"shop.test": renewed}}));
    assert!(proxy.report().problems.is_empty() && proxy.tls("h2").await.is_err());
    proxy.certificate = renewed;
    proxy.tls("h2").await.unwrap();
    assert_eq!(open.send_request(shop("/")).await.unwrap().status(), 200);
}

#[tokio::test]
async fn a_taken_port_is_reported_and_retried_and_none_closes_the_ports() {
    let proxy = Proxy::unconfigured(|limits| limits.bind_retry = Duration::from_millis(10));
    proxy.serve(&[&Instance::start("one").await]);
    let taken = tokio::net::TcpListener::bind(proxy.address(HTTPS)).await.unwrap();
    proxy.configure(|_| {});
    let Report { listening, problems, .. } = proxy.report();
    assert!(!listening && problems[0].contains("for HTTPS on port 19443"), "{problems:?}");
    assert!(problems[0].contains("stop the program that uses the port"));
    proxy.get("plain.test", "/").await.seen();
    drop(taken);
    proxy.until(|report| report.listening && report.problems.is_empty()).await;
    proxy.tls("h2").await.unwrap();

    proxy.configure(|settings| settings.address = "edge".into());
    assert!(proxy.report().problems[0].contains("set an IP address"));
    proxy.ingress.configure(None);
    assert_eq!(proxy.report(), Report::default());
    soon(async { while TcpStream::connect(proxy.address(HTTP)).await.is_ok() {} }).await;
}

#[tokio::test]
async fn the_old_listeners_serve_until_the_new_ones_are_open() {
    let proxy = Proxy::with(|limits| limits.bind_retry = Duration::from_millis(10));
    proxy.serve(&[&Instance::start("one").await]);
    let taken = tokio::net::TcpListener::bind(proxy.address(TCP)).await.unwrap();
    let changes: [fn(&mut Settings); 2] =
        [|it| it.address = "edge".into(), |it| it.https_port = TCP];
    for change in changes {
        proxy.configure(change);
        let Report { listening, problems, .. } = proxy.report();
        assert!(listening && problems[0].contains("cannot listen"), "{problems:?}");
        proxy.tls("h2").await.unwrap();
        assert!(proxy.get("shop.test", "/").await.head.contains(&format!("shop.test:{HTTPS}/")));
    }
    drop(taken);
    proxy.until(|report| report.problems.is_empty()).await;
    assert!(proxy.get("shop.test", "/").await.head.contains(&format!("shop.test:{TCP}/")));
}

#[tokio::test]
async fn a_restarted_router_returns_to_the_last_ports_that_worked_once_it_can() {
    let proxy = Proxy::with(|limits| limits.bind_retry = Duration::from_millis(10));
    let (mut settings, proven) = (proxy.report().settings, proxy.ingress.proven_place());
    proxy.ingress.configure(None);
    assert_eq!(proxy.ingress.proven_place(), None);
    // A child process of another test may hold the closed socket for a moment.
    soon(async { while TcpStream::connect(proxy.address(HTTPS)).await.is_ok() {} }).await;
    let [old, new] =
        [HTTPS, TCP].map(|port| std::net::TcpListener::bind(proxy.address(port)).unwrap());
    settings.https_port = TCP;
    proxy.ingress.resume(Some(settings), proven);
    assert!(!proxy.report().listening);
    drop(old);
    proxy.until(|report| report.listening && report.problems[0].contains("previous address")).await;
    proxy.tls("h2").await.unwrap();
    drop(new);
    proxy.until(|report| report.problems.is_empty()).await;
    assert_ne!(proxy.ingress.proven_place(), proven);
}

/// A move between one address and all of them depends on this.
#[tokio::test]
async fn a_closed_listener_frees_its_port_at_once() {
    let proxy = Proxy::start();
    proxy.ingress.configure(None);
    proxy.configure(|_| {});
    assert!(proxy.report().listening, "{:?}", proxy.report());
}

#[tokio::test]
async fn finishing_fails_no_request_and_waits_for_all_connections() {
    let proxy = Proxy::with(|limits| limits.closing_idle = Duration::from_secs(3600));
    let one = Instance::start("one").await;
    proxy.serve(&[&one]);
    let mut idle = proxy.open(HTTP, GET).await;
    through(&mut idle, "}\n").await;
    let (mut sender, http2) = proxy.http2().await;
    let stream = sender.send_request(shop("/stream")).await.unwrap();
    let mut feed = one.feed().await;

    let mut finished = std::pin::pin!(proxy.ingress.finish());
    assert!((&mut finished).now_or_never().is_none());
    soon(async { while TcpStream::connect(proxy.address(HTTP)).await.is_ok() {} }).await;
    idle.write_all(GET.as_bytes()).await.unwrap();
    let last = Answer::new(&rest(&mut idle).await);
    assert!(last.status == 200 && last.head.contains("connection: close"), "{last:?}");
    assert!((&mut finished).now_or_never().is_none());
    feed.send("end").await.unwrap();
    drop(feed);
    assert_eq!(soon(stream.collect()).await.unwrap().to_bytes(), "end");
    soon(http2).await.unwrap().unwrap();
    soon(finished).await;
}

#[tokio::test]
async fn finishing_closes_a_connection_that_stays_idle() {
    let proxy = Proxy::with(|limits| limits.closing_idle = SHORT);
    let mut idle = proxy.open(HTTP, GET).await;
    through(&mut idle, "path\n").await;
    soon(proxy.ingress.finish()).await;
    assert_eq!(rest(&mut idle).await, "");
}
