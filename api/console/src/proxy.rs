//! The proxy of `palisade ui`: plain HTTP on loopback for the browser, and TLS to whichever replica responds.
//!
//! It adds no credential to requests. Its one-time link gives one browser a session cookie, so other users of the machine
//! and other sites gain nothing from the port.

use std::{
    convert::Infallible,
    io,
    net::Ipv4Addr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use http::{HeaderMap, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper::{body::Incoming, server::conn::http1, service::service_fn, upgrade::OnUpgrade};
use hyper_util::rt::TokioIo;
use palisade_api::{pki::certificates_of, site::PATH};
use palisade_client::{Address, Call, Client, ClientError, chain, edge, ssh::Tunnel};
use subtle::ConstantTimeEq as _;
use tokio::net::TcpListener;

use crate::{
    format::Fields as _,
    respond::{self, Response},
    session::{ATTRIBUTES, LIFETIME_MS},
};

/// Carries the default tenant of the CLI's context. It grants nothing.
pub(crate) const TENANT_HEADER: &str = "palisade-default-tenant";
const LINK: &str = "/ui/link";
const BODY_BYTES_MAX: usize = 2 << 20;
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// Longer than a replica takes to say that it has no quorum.
const RESPONSE_LIMIT: Duration = Duration::from_secs(10);

/// A proxy that is listening.
pub struct Proxy {
    listener: TcpListener,
    shared: Shared,
}

struct Shared {
    port: u16,
    http: reqwest::Client,
    tunnel: Option<Tunnel>,
    replicas: Vec<Address>,
    /// The replica that responded last.
    preferred: AtomicUsize,
    default_tenant: Option<String>,
    code: String,
    /// The session cookie, until the link is used.
    cookie: Mutex<Option<String>>,
}

impl Proxy {
    /// Starts a session with the client's credentials, and returns its cookie.
    ///
    /// # Errors
    /// The cluster cannot be reached, or refuses the credentials.
    pub async fn sign_in(client: &Client) -> Result<String, ClientError> {
        let answer = client.call(Call::post(format!("{PATH}/handoff"))).await?;
        Ok(answer.body.text("/cookie").to_owned())
    }

    /// Listens on a loopback port; 0 takes a free one.
    ///
    /// # Errors
    /// The port is taken, or the CA cannot be used.
    pub async fn bind(
        port: u16,
        replicas: Vec<Address>,
        ca_pem: &str,
        cookie: String,
    ) -> io::Result<Self> {
        Self::bind_through(port, replicas, ca_pem, cookie, None).await
    }

    /// As [`Proxy::bind`], through SSH if there is a tunnel.
    ///
    /// # Errors
    /// The port is taken, or the CA cannot be used.
    pub async fn bind_through(
        port: u16,
        replicas: Vec<Address>,
        ca_pem: &str,
        cookie: String,
        tunnel: Option<Tunnel>,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        let shared = Shared {
            port: listener.local_addr()?.port(),
            http: client_through(ca_pem, tunnel.as_ref())?,
            tunnel,
            replicas,
            preferred: AtomicUsize::new(0),
            default_tenant: None,
            code: hex::encode(edge::random_bytes::<16>()),
            cookie: Mutex::new(Some(cookie)),
        };
        Ok(Self { listener, shared })
    }

    /// Sets the tenant that the console uses where the user has chosen none.
    #[must_use]
    pub fn with_default_tenant(mut self, tenant: Option<String>) -> Self {
        self.shared.default_tenant = tenant;
        self
    }

    /// The URL that signs in the first browser to open it.
    #[must_use]
    pub fn link(&self) -> String {
        format!("http://127.0.0.1:{}{LINK}?{}", self.shared.port, self.shared.code)
    }

    /// Serves until it cannot accept connections.
    pub async fn serve(self) -> io::Error {
        let shared = Arc::new(self.shared);
        loop {
            let tcp = match self.listener.accept().await {
                Ok((tcp, _)) => tcp,
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(error) => return error,
            };
            let _ = tcp.set_nodelay(true);
            let shared = shared.clone();
            let service = service_fn(move |request| {
                let shared = shared.clone();
                async move { Ok::<_, Infallible>(shared.respond(request).await) }
            });
            let connection = http1::Builder::new().serve_connection(TokioIo::new(tcp), service);
            edge::spawn(connection.with_upgrades());
        }
    }
}

/// A client that trusts only this CA, presents no certificate and follows no redirect.
///
/// # Errors
/// The CA cannot be used.
pub fn https_client(ca_pem: &str) -> io::Result<reqwest::Client> {
    client_through(ca_pem, None)
}

fn client_through(ca_pem: &str, tunnel: Option<&Tunnel>) -> io::Result<reqwest::Client> {
    let mut roots = rustls::RootCertStore::empty();
    for certificate in certificates_of(ca_pem).map_err(io::Error::other)? {
        roots.add(certificate).map_err(io::Error::other)?;
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let builder = match tunnel {
        Some(tunnel) => tunnel.http(tls),
        None => palisade_https::to_cluster(tls),
    };
    builder.connect_timeout(CONNECT_LIMIT).build().map_err(io::Error::other)
}

fn refuse(status: StatusCode, message: impl Into<String>) -> Response {
    respond::protect(respond::bytes(status, "text/plain; charset=utf-8", message.into()))
}

impl Shared {
    async fn respond(&self, request: Request<Incoming>) -> Response {
        // Another site could point its own name at this machine.
        let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
        let name = host.unwrap_or_default().split(':').next();
        if !matches!(name, Some("127.0.0.1" | "localhost")) {
            return refuse(StatusCode::MISDIRECTED_REQUEST, "Use 127.0.0.1 or localhost.");
        }
        match request.uri().path() {
            LINK => self.redeem(request.uri().query().unwrap_or_default()),
            path if path.starts_with("/ui/") => self.forward(request).await,
            _ => respond::redirect("/ui/"),
        }
    }

    /// A wrong or used link leads to the console too, which asks a browser without a session to sign in.
    fn redeem(&self, code: &str) -> Response {
        let mut response = respond::protect(respond::redirect("/ui/"));
        let mut cookie = self.cookie.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(cookie) = cookie.take_if(|_| code.as_bytes().ct_eq(self.code.as_bytes()).into())
        {
            let line = format!("{cookie}; Max-Age={}; {ATTRIBUTES}", LIFETIME_MS / 1000);
            respond::set(&mut response, header::SET_COOKIE, &line);
        }
        response
    }

    async fn forward(&self, mut request: Request<Incoming>) -> Response {
        let upgrade = hyper::upgrade::on(&mut request);
        let (mut head, body) = request.into_parts();
        head.headers.remove(header::HOST);
        if let Some(tenant) = self.default_tenant.as_ref().and_then(|it| it.parse().ok()) {
            head.headers.insert(TENANT_HEADER, tenant);
        }
        let body = match Limited::new(body, BODY_BYTES_MAX).collect().await {
            Ok(body) => body.to_bytes(),
            Err(error) => return refuse(StatusCode::BAD_REQUEST, format!("Invalid body: {error}")),
        };
        if let Some(tunnel) = &self.tunnel
            && let Err(error) = tunnel.log_in().await
        {
            return refuse(StatusCode::BAD_GATEWAY, error.to_string());
        }

        let (first, mut failures) = (self.preferred.load(Ordering::Relaxed), String::new());
        // A change that is sent twice is applied once, because it has an idempotency key.
        for position in (0..self.replicas.len()).map(|tried| (first + tried) % self.replicas.len())
        {
            let replica = &self.replicas[position];
            let path = head.uri.path_and_query().map_or("", |path| path.as_str());
            let request = self.http.request(head.method.clone(), format!("{replica}{path}"));
            let request = request.headers(head.headers.clone()).body(body.clone());
            let why = match edge::within(RESPONSE_LIMIT, request.send()).await {
                Some(Ok(response)) => {
                    let is_unable = response.status() == StatusCode::SERVICE_UNAVAILABLE;
                    self.preferred.store(position + usize::from(is_unable), Ordering::Relaxed);
                    return relay(response, upgrade);
                }
                Some(Err(error)) => chain(&error.without_url()),
                None => format!("no response within {} s", RESPONSE_LIMIT.as_secs()),
            };
            failures.push_str(&format!("\n{replica}: {why}"));
        }
        refuse(StatusCode::BAD_GATEWAY, format!("No replica has responded.{failures}"))
    }
}

fn relay(from: reqwest::Response, browser: OnUpgrade) -> Response {
    let mut response = respond::bytes(from.status(), "text/plain", "");
    *response.headers_mut() = for_plain_http(from.headers().clone());
    if from.status() != StatusCode::SWITCHING_PROTOCOLS {
        *response.body_mut() = reqwest::Body::from(from).map_err(Into::into).boxed_unsync();
        return response;
    }
    // If either side fails, the other sees its connection close.
    edge::spawn(async move {
        let (mut replica, browser) = (from.upgrade().await.ok()?, browser.await.ok()?);
        tokio::io::copy_bidirectional(&mut replica, &mut TokioIo::new(browser)).await.ok()
    });
    response
}

/// Not every browser accepts a `Secure` cookie from loopback.
fn for_plain_http(mut headers: HeaderMap) -> HeaderMap {
    let cookie = headers.get(header::SET_COOKIE).and_then(|cookie| cookie.to_str().ok());
    if let Some(plain) = cookie.and_then(|cookie| cookie.strip_suffix("; Secure")?.parse().ok()) {
        headers.insert(header::SET_COOKIE, plain);
    }
    headers
}
