//! Pooled connections, and instances that refuse, hang or close.

use tokio::net::{TcpListener, TcpSocket};

use super::*;

const OK: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";

/// An instance whose port is reserved but refuses connections.
pub(super) fn refusing() -> (Instance, TcpSocket) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    (Instance::at("broken", socket.local_addr().unwrap()), socket)
}

/// An instance that the test plays.
async fn scripted() -> (Instance, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (Instance::at("scripted", listener.local_addr().unwrap()), listener)
}

/// Accepts a connection and reads a request that ends with `end`.
async fn receive(listener: &TcpListener, end: &str) -> TcpStream {
    let (mut socket, _) = soon(listener.accept()).await.unwrap();
    through(&mut socket, end).await;
    socket
}

/// Answers one request, and returns the connection, which is now pooled.
pub(super) async fn pooled(proxy: &Proxy, listener: &TcpListener) -> TcpStream {
    let instance = async {
        let mut socket = receive(listener, "\r\n\r\n").await;
        socket.write_all(OK).await.unwrap();
        socket
    };
    tokio::join!(proxy.get("plain.test", "/"), instance).1
}

#[tokio::test]
async fn a_connection_is_reused_across_updates_but_not_for_another_instance() {
    let (proxy, mut one) = (Proxy::start(), Instance::start("one").await);
    let connection = async |instance: &Instance| {
        proxy.serve(&[instance]);
        proxy.get("plain.test", "/").await.seen()["connection"].clone()
    };
    let first = connection(&one).await;
    assert_eq!(connection(&one).await, first);
    one.id = "successor";
    assert_ne!(connection(&one).await, first);
}

#[tokio::test]
async fn an_unused_connection_is_closed_after_its_limit_or_when_its_instance_leaves() {
    let (instance, listener) = scripted().await;
    let proxy = Proxy::with(|limits| limits.pooled = SHORT);
    proxy.serve(&[&instance]);
    rest(&mut pooled(&proxy, &listener).await).await;

    let proxy = Proxy::with(|limits| limits.pooled = Duration::from_secs(3600));
    proxy.serve(&[&instance]);
    let mut socket = pooled(&proxy, &listener).await;
    proxy.serve(&[]);
    rest(&mut socket).await;
}

#[tokio::test]
async fn a_refused_request_goes_to_another_instance_and_the_first_is_avoided() {
    let proxy = Proxy::with(|limits| limits.avoid = Duration::from_secs(3600));
    let (mut broken, socket) = refusing();
    proxy.serve(&[&broken]);
    proxy.get("plain.test", "/").await.is(502, "cannot connect");

    broken.id = "again";
    let other = Instance::start("one").await;
    proxy.serve(&[&broken, &other]);
    let post =
        async || proxy.request("POST /", "plain.test", "content-length: 2\r\n\r\nhi").await.seen();
    assert_eq!(post().await["body"], "hi");
    // It would now accept, and never respond.
    let listener = socket.listen(8).unwrap();
    for _ in 0..4 {
        assert_eq!(post().await["id"], "one");
    }
    // With no other instance it is tried anyway.
    proxy.serve(&[&broken]);
    pooled(&proxy, &listener).await;
}

#[tokio::test]
async fn an_avoided_instance_gets_requests_again_once_it_accepts() {
    let proxy = Proxy::with(|limits| limits.avoid = Duration::from_millis(20));
    let (broken, socket) = refusing();
    proxy.serve(&[&broken, &Instance::start("one").await]);
    proxy.get("plain.test", "/").await.seen();
    let listener = socket.listen(8).unwrap();
    let _test = soon(listener.accept()).await.unwrap();
    let instance = async { receive(&listener, "\r\n\r\n").await.write_all(OK).await.unwrap() };
    let client = async { while proxy.get("plain.test", "/").await.body != "ok" {} };
    tokio::join!(instance, soon(client));
}

#[tokio::test]
async fn an_instance_that_does_not_answer_connections_is_skipped() {
    let proxy = Proxy::with(|limits| limits.connect = SHORT);
    let (silent, socket) = refusing();
    // The kernel ignores new connections while the queue is full.
    let listener = socket.listen(0).unwrap();
    let _queued = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let mut backend = backend(json!([{"tcp": TCP}]), &[&silent, &Instance::start("one").await]);
    backend.targets[1].address = "localhost".into();
    proxy.set("db", &backend);
    let answer = rest(&mut proxy.open(TCP, "GET / HTTP/1.0\r\n\r\n").await).await;
    assert_eq!(Answer::new(&answer).seen()["id"], "one");
}

#[tokio::test]
async fn only_an_idempotent_request_is_repeated_after_a_pooled_connection_closes() {
    let proxy = Proxy::with(|limits| limits.pooled_unrepeatable = limits.pooled);
    let (instance, listener) = scripted().await;
    proxy.serve(&[&instance]);
    let mut socket = Some(pooled(&proxy, &listener).await);
    for (line, status) in [("PUT /", 200), ("POST /", 502)] {
        let instance = async {
            through(&mut socket.take().unwrap(), "\r\n\r\nhi").await;
            if status == 200 {
                socket.insert(receive(&listener, "\r\n\r\nhi").await).write_all(OK).await.unwrap();
            }
        };
        let request = proxy.request(line, "plain.test", "content-length: 2\r\n\r\nhi");
        assert_eq!(tokio::join!(request, instance).0.status, status);
    }
}

#[tokio::test]
async fn a_post_does_not_use_a_connection_that_the_instance_may_be_closing() {
    let proxy = Proxy::with(|limits| limits.pooled_unrepeatable = Duration::ZERO);
    proxy.serve(&[&Instance::start("one").await]);
    let first = proxy.get("plain.test", "/").await.seen();
    assert_ne!(
        proxy.request("POST /", "plain.test", "\r\n").await.seen()["connection"],
        first["connection"]
    );
}

#[tokio::test]
async fn a_stream_that_an_http2_instance_refuses_is_sent_again_with_its_body() {
    let (proxy, (instance, listener)) = (Proxy::start(), scripted().await);
    let routes = json!([{"host": "plain.test", "plain": true, "http2": true}]);
    proxy.set("shop", &backend(routes, &[&instance, &Instance::start("one").await]));
    tokio::spawn(async move {
        let mut connection =
            h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        while let Some(Ok((_request, mut respond))) = connection.accept().await {
            respond.send_reset(h2::Reason::REFUSED_STREAM);
        }
    });
    let seen = proxy.request("POST /", "plain.test", "content-length: 2\r\n\r\nhi").await.seen();
    assert_eq!([&seen["id"], &seen["body"]], ["one", "hi"]);
}

#[tokio::test]
async fn a_bad_or_cut_response_is_never_passed_off_as_whole() {
    let (proxy, (instance, listener)) = (Proxy::start(), scripted().await);
    proxy.serve(&[&instance]);
    let answer = async |response: &str| {
        let instance =
            async { receive(&listener, "\r\n\r\n").await.write_all(response.as_bytes()).await };
        tokio::join!(proxy.get("plain.test", "/"), instance).0
    };
    for response in ["", "SSH-2.0\r\n", "HTTP/1.1 101 OK\r\nupgrade: h2c\r\n\r\n"] {
        answer(response).await.is(502, "valid response");
    }
    let cut = answer("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n").await;
    assert!(!cut.body.contains("0\r\n\r\n"), "{cut:?}");
}
