//! Tests of the proxy over real sockets. Each test has its own loopback address.

mod bad_input;
mod changes;
mod holding;
mod instance;
mod lenient;
mod load_balancer;
mod protocols;
mod retries;
mod rollouts;
mod routing;
mod rules;
mod traffic;

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use http_body_util::Empty;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use palisade_node_config::ingress::{Backend, Certificate, Report, Settings, Update};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Value, from_value, json};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::mpsc,
};
use tokio_rustls::client::TlsStream;

use self::instance::Instance;
use super::{Ingress, limits::Limits};
use crate::sockets::Sockets;

// Below the ephemeral range.
const HTTP: u16 = 19080;
const HTTPS: u16 = 19443;
const TCP: u16 = 19432;

/// A limit that a test waits for.
const SHORT: Duration = Duration::from_millis(200);

/// Fails the test instead of hanging.
async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), future).await.expect("timed out")
}

struct Proxy {
    ingress: Ingress,
    ip: Ipv4Addr,
    /// Valid for `shop.test` and `*.shop.test`.
    certificate: Certificate,
    log: mpsc::UnboundedReceiver<Value>,
}

impl Proxy {
    fn start() -> Self {
        Self::with(|_| {})
    }

    fn with(change: impl FnOnce(&mut Limits)) -> Self {
        let proxy = Self::unconfigured(change);
        proxy.configure(|_| {});
        assert!(proxy.report().listening, "{:?}", proxy.report());
        proxy
    }

    fn unconfigured(change: impl FnOnce(&mut Limits)) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        let own = (std::process::id() % 0x7fff + 0x100) << 8 | NEXT.fetch_add(1, Ordering::Relaxed);
        // Parking at nearly every pause makes all tests cover it. A busy machine must not fail a connection.
        let (park, connect) = (Duration::from_millis(1), Duration::from_secs(20));
        let mut limits = Limits { park, connect, suspect: connect, ..Limits::default() };
        change(&mut limits);
        let (lines, log) = mpsc::unbounded_channel();
        let write = move |line: &str| drop(lines.send(serde_json::from_str(line).unwrap()));
        let ingress = Ingress::with_limits(Sockets::default(), Arc::new(write), limits);
        let proxy = Self { ingress, ip: (127 << 24 | own).into(), certificate: certificate(), log };
        for name in ["shop.test", "*.shop.test"] {
            proxy.update(json!({"certificates": {name: proxy.certificate}}));
        }
        proxy
    }

    fn configure(&self, change: impl FnOnce(&mut Settings)) {
        let settings =
            json!({"address": self.ip, "httpPort": HTTP, "httpsPort": HTTPS, "accessLog": true});
        let mut settings = from_value(settings).unwrap();
        change(&mut settings);
        self.ingress.configure(Some(settings));
    }

    fn update(&self, update: Value) {
        self.ingress.apply(&[from_value::<Update>(update).unwrap()]);
    }

    fn set(&self, workload: &str, backend: &Backend) {
        self.update(json!({"backends": {format!("acme/{workload}"): backend}}));
    }

    /// Serves `shop.test` over HTTPS and `plain.test` over HTTP.
    fn serve(&self, instances: &[&Instance]) -> Backend {
        let backend = backend(
            json!([{"host": "shop.test"}, {"host": "plain.test", "plain": true}]),
            instances,
        );
        self.set("shop", &backend);
        backend
    }

    fn report(&self) -> Report {
        self.ingress.reports().borrow().clone()
    }

    async fn until(&self, condition: impl FnMut(&Report) -> bool) {
        soon(self.ingress.reports().wait_for(condition)).await.unwrap();
    }

    /// The log line of the next request that ends.
    async fn logged(&mut self) -> Value {
        soon(self.log.recv()).await.unwrap()
    }

    fn address(&self, port: u16) -> SocketAddr {
        (self.ip, port).into()
    }

    /// Connects and sends this.
    async fn open(&self, port: u16, text: &str) -> TcpStream {
        let mut socket = TcpStream::connect(self.address(port)).await.unwrap();
        socket.write_all(text.as_bytes()).await.unwrap();
        socket
    }

    /// Sends this to the HTTP port, and reads until the connection closes.
    async fn raw(&self, text: &str) -> Answer {
        Answer::new(&rest(&mut self.open(HTTP, text).await).await)
    }

    async fn request(&self, line: &str, host: &str, more: &str) -> Answer {
        self.raw(&format!("{line} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n{more}")).await
    }

    async fn get(&self, host: &str, path: &str) -> Answer {
        self.request(&format!("GET {path}"), host, "\r\n").await
    }

    /// Runs curl, with every host and port leading to this proxy.
    async fn curl(&self, url: &str, args: &[&str]) -> Answer {
        let dir = tempfile::tempdir().unwrap();
        let trusted = dir.path().join("ca.pem");
        std::fs::write(&trusted, &self.certificate.chain).unwrap();
        let port = if url.starts_with("https") { HTTPS } else { HTTP };
        let mut curl = tokio::process::Command::new("curl");
        curl.args([
            "-q",
            "-sSi",
            "--noproxy",
            "*",
            "--connect-to",
            &format!("::{}", self.address(port)),
        ]);
        let output =
            curl.arg("--cacert").arg(trusted).args(args).arg(url).kill_on_drop(true).output();
        let output = soon(output).await.expect("this test needs curl");
        Answer::new(&String::from_utf8_lossy(&[output.stdout, output.stderr].concat()))
    }

    async fn tls(&self, protocol: &str) -> std::io::Result<TlsStream<TcpStream>> {
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(self.certificate.chain.as_bytes()).unwrap())
            .unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![protocol.into()];
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        connector.connect("shop.test".try_into().unwrap(), self.open(HTTPS, "").await).await
    }

    /// An HTTP/2 connection, and the task that ends with it.
    async fn http2(
        &self,
    ) -> (http2::SendRequest<Empty<bytes::Bytes>>, tokio::task::JoinHandle<hyper::Result<()>>) {
        let io = TokioIo::new(self.tls("h2").await.unwrap());
        let (sender, connection) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
        (sender, tokio::spawn(connection))
    }
}

fn certificate() -> Certificate {
    let names = ["shop.test".to_owned(), "*.shop.test".to_owned()];
    let made = rcgen::generate_simple_self_signed(names).unwrap();
    from_value(json!({"chain": made.cert.pem(), "key": made.signing_key.serialize_pem()})).unwrap()
}

/// Routes default to the path `/`, and all use the port `http`.
fn backend(routes: Value, instances: &[&Instance]) -> Backend {
    let targets: Vec<_> = instances.iter().map(|instance| instance.target()).collect();
    let mut backend: Backend = from_value(json!({"routes": routes, "targets": targets})).unwrap();
    for route in &mut backend.routes {
        route.port = "http".into();
        if route.path.is_empty() && route.tcp == 0 {
            route.path = "/".into();
        }
    }
    backend
}

/// An HTTP/2 request for `shop.test`.
fn shop(path: &str) -> http::Request<Empty<bytes::Bytes>> {
    http::Request::get(format!("https://shop.test{path}")).body(Empty::new()).unwrap()
}

/// All that arrives until the connection is closed or reset.
async fn rest(socket: &mut (impl AsyncRead + Unpin)) -> String {
    let mut all = vec![];
    while let Ok(1..) = soon(socket.read_buf(&mut all)).await {}
    String::from_utf8_lossy(&all).into_owned()
}

/// All that arrives up to and including `end`.
async fn through(socket: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut all = String::new();
    while !all.ends_with(end) {
        let byte = soon(socket.read_u8()).await;
        all.push(byte.unwrap_or_else(|error| panic!("{error} after {all:?}")).into());
    }
    all
}

/// A response. The status is 0 if there was none.
#[derive(Debug)]
struct Answer {
    status: u16,
    head: String,
    body: String,
}

impl Answer {
    fn new(text: &str) -> Self {
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or(("", text));
        let status = head.split(' ').nth(1).map_or(0, |status| status.parse().unwrap());
        Self { status, head: head.to_owned(), body: body.to_owned() }
    }

    /// What the instance says that it received.
    #[track_caller]
    fn seen(&self) -> Value {
        assert_eq!(self.status, 200, "{self:?}");
        serde_json::from_str(&self.body).unwrap()
    }

    #[track_caller]
    fn is(&self, status: u16, text: &str) {
        assert!(self.status == status && self.body.contains(text), "{self:?}");
    }
}
