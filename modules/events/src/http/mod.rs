//! The production implementation of the `webhooks` port: one HTTPS request per connection, to a validated address.
//!
//! It follows no redirects, and reads only the start of a response. A proxy is given the validated address, not the name.
#![allow(
    clippy::disallowed_methods,
    reason = "this is the edge: names and sockets are the system's"
)]

mod policy;
pub(crate) mod smtp;
#[cfg(test)]
mod tests;

use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, Either, ready, select},
};
use http::{Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use palisade_contract::events::{Mail, Post, Posted, Webhooks};
use palisade_state::{Rt, Runtime, port::timeout};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use crate::outcome::LIMIT;

pub(crate) use policy::may_reach;
pub use policy::parse_range;

/// The maximum length of a URL.
const URL_MAX: usize = 2_048;
/// The maximum bytes of a response body that are read.
const ANSWER_MAX: usize = 4_096;
/// How long to wait for the body once the status has arrived. A slow body must not delay the result.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// The maximum characters of the body that are shown.
const EXCERPT_MAX: usize = 200;

/// Describes what is wrong with a URL's syntax. `None` if it is valid.
#[must_use]
pub(crate) fn url_problem(text: &str) -> Option<String> {
    let shape =
        "must have the form https://HOST[:PORT]/PATH, with at most 2048 visible ASCII characters";
    if text.len() > URL_MAX || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Some(shape.to_owned());
    }
    let Ok(url) = text.parse::<Uri>() else { return Some(shape.to_owned()) };
    let (Some(authority), Some(scheme)) = (url.authority(), url.scheme_str()) else {
        return Some(shape.to_owned());
    };
    if !matches!(scheme, "https" | "http") || url.host().is_none_or(str::is_empty) {
        return Some(shape.to_owned());
    }
    if authority.as_str().contains('@') {
        let why = "must not contain a user name or password; deliveries are signed instead, and you can \
             also use a secret path";
        return Some(why.to_owned());
    }
    if text.contains('#') {
        return Some("must not contain a fragment, because fragments are not sent".to_owned());
    }
    None
}

/// What stands for the path and the query of a URL that is shown.
pub(crate) const HIDDEN_PATH: &str = "/(hidden)";

/// `SEC-19`: a URL without its path and query, which are often the receiver's only password. It has no user, because
/// [`url_problem`] refuses that.
pub(crate) fn shown_url(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    match rest.find(['/', '?']).map(|at| rest.split_at(at)) {
        None | Some((_, "/")) => url.to_owned(),
        Some((authority, _)) => format!("{scheme}://{authority}{HIDDEN_PATH}"),
    }
}

/// Which addresses may be reached, and how servers are verified.
#[derive(Clone, Debug, Default)]
pub struct HttpsOptions {
    /// Address ranges that are allowed in addition to public addresses.
    pub allow: Vec<IpNet>,
    /// Allows `http://` to loopback addresses, which must also be in `allow`.
    pub plain_to_loopback: bool,
    /// CA certificates to trust in addition to the system's.
    pub ca_file: Option<PathBuf>,
}

/// The HTTPS client for webhooks.
pub struct Https {
    rt: Rt,
    tls: Arc<rustls::ClientConfig>,
    /// The CAs that `tls` trusts.
    authorities: Arc<[CertificateDer<'static>]>,
    allow: Vec<IpNet>,
    plain_to_loopback: bool,
}

/// The valid certificates in the system's bundle and in the configured file.
fn authorities(options: &HttpsOptions) -> io::Result<Vec<CertificateDer<'static>>> {
    let mut authorities = Vec::new();
    let system = palisade_https::system_bundle();
    for file in system.into_iter().chain(options.ca_file.as_deref()) {
        let named =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", file.display()));
        let text = fs::read(file).map_err(named)?;
        let found = CertificateDer::pem_slice_iter(&text).filter_map(Result::ok);
        let valid =
            Vec::from_iter(found.filter(|one| RootCertStore::empty().add(one.clone()).is_ok()));
        if valid.is_empty() {
            let why =
                io::Error::new(io::ErrorKind::InvalidData, "the file contains no PEM certificate");
            return Err(named(why));
        }
        authorities.extend(valid);
    }
    Ok(authorities)
}

impl Https {
    /// Creates the client and loads the trusted CA certificates.
    ///
    /// # Errors
    /// A file of certificates cannot be read, or holds none.
    pub fn new(rt: Rt, options: &HttpsOptions) -> io::Result<Self> {
        let authorities = authorities(options)?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities.iter().cloned());
        if roots.is_empty() {
            tracing::warn!(
                "this system has no CA certificates; webhooks cannot be sent unless \
                 webhooks.caFile provides some"
            );
        }
        let mut tls = palisade_https::tls(roots).map_err(io::Error::other)?;
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self {
            rt,
            tls: Arc::new(tls),
            authorities: authorities.into(),
            allow: options.allow.clone(),
            plain_to_loopback: options.plain_to_loopback,
        })
    }

    fn may(&self, address: IpAddr, is_plain: bool) -> bool {
        may_reach(address, &self.allow) && (!is_plain || address.is_loopback())
    }

    /// `EVT-4` Filters a name's addresses, checking each one separately.
    fn allowed(&self, found: Vec<SocketAddr>, is_plain: bool) -> impl Iterator<Item = SocketAddr> {
        found.into_iter().filter(move |address| self.may(address.ip(), is_plain))
    }
}

fn refused(host: &str) -> String {
    format!(
        "{host} has no allowed address: private, loopback, link-local and other non-public \
         addresses are refused unless webhooks.allow in replica.toml lists their range"
    )
}

const PLAIN: &str = "http:// is not allowed; use https://, or set webhooks.plainToLoopback in replica.toml to \
     allow http:// to the loopback addresses that webhooks.allow lists";

impl Webhooks for Https {
    fn refuses(&self, url: &str) -> Option<String> {
        if let Some(problem) = url_problem(url) {
            return Some(problem);
        }
        let url: Uri = url.parse().ok()?;
        let is_plain = url.scheme_str() == Some("http");
        if is_plain && !self.plain_to_loopback {
            return Some(PLAIN.to_owned());
        }
        let host = host_of(&url);
        let literal: IpAddr = host.parse().ok()?;
        (!self.may(literal, is_plain)).then(|| refused(&host))
    }

    fn post(&self, post: Post) -> BoxFuture<'static, Result<Posted, String>> {
        self.call(Method::POST, post)
    }

    fn get(&self, request: Post) -> BoxFuture<'static, Result<Posted, String>> {
        self.call(Method::GET, request)
    }

    fn mail(&self, mail: Mail) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let sent = timeout(&*self.rt, LIMIT, smtp::submit(self, &mail)).await;
            sent.unwrap_or_else(|| {
                Err(format!("the mail server did not respond within {} s", LIMIT.as_secs()))
            })
        })
    }
}

/// The host, without the brackets of IPv6.
fn host_of(url: &Uri) -> String {
    url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned()
}

impl Https {
    fn call(&self, method: Method, post: Post) -> BoxFuture<'static, Result<Posted, String>> {
        let (rt, limit) = (self.rt.clone(), post.limit);
        let sender = Self {
            rt: self.rt.clone(),
            tls: self.tls.clone(),
            authorities: self.authorities.clone(),
            allow: self.allow.clone(),
            plain_to_loopback: self.plain_to_loopback,
        };
        Box::pin(async move {
            let sent = timeout(&*rt, limit, sender.send(method, post)).await;
            let answer = sent.unwrap_or_else(|| {
                Err(format!("the receiver did not respond within {} s", limit.as_secs()))
            })?;
            Ok(answer.posted(&*rt).await)
        })
    }

    async fn send(self, method: Method, post: Post) -> Result<Answer, String> {
        let url: Uri = post.url.parse().map_err(|_| "the URL is invalid".to_owned())?;
        let is_plain = match url.scheme_str() {
            Some("https") => false,
            Some("http") if self.plain_to_loopback => true,
            _ => return Err(PLAIN.to_owned()),
        };
        let host = host_of(&url);
        let port = url.port_u16().unwrap_or(if is_plain { 80 } else { 443 });
        let stream = self.connect(&host, port, is_plain).await?;
        let request = request(method, &url, &post)?;
        if is_plain {
            return exchange(stream, request).await;
        }
        let name = ServerName::try_from(host.clone())
            .map_err(|_| format!("{host} is not a valid TLS server name"))?;
        let connector = TlsConnector::from(self.tls.clone());
        let stream = connector.connect(name, stream).await;
        let stream =
            stream.map_err(|error| format!("TLS handshake with {host} failed: {error}"))?;
        exchange(stream, request).await
    }

    /// `EVT-4` Resolves the host and connects to one of its allowed addresses.
    async fn connect(&self, host: &str, port: u16, is_plain: bool) -> Result<TcpStream, String> {
        let found = tokio::net::lookup_host((host, port)).await;
        let found: Vec<SocketAddr> =
            found.map_err(|error| format!("cannot resolve {host}: {error}"))?.collect();
        let mut problem = refused(host);
        for address in self.allowed(found, is_plain) {
            match palisade_https::proxy::connect(host, &address.ip().to_string(), port).await {
                Ok(stream) => return Ok(stream),
                Err(error) => problem = format!("cannot connect to {host} at {address}: {error}"),
            }
        }
        Err(problem)
    }
}

fn request(method: Method, url: &Uri, post: &Post) -> Result<Request<Full<Bytes>>, String> {
    let target = url.path_and_query().map_or("/", |path| path.as_str());
    let authority = url.authority().map_or("", |authority| authority.as_str());
    let mut request = Request::builder()
        .method(method)
        .uri(target)
        .header(header::HOST, authority)
        .header(header::USER_AGENT, concat!("palisade/", env!("CARGO_PKG_VERSION")))
        .header(header::CONNECTION, "close");
    for (name, value) in &post.headers {
        request = request.header(*name, value);
    }
    let body = Full::new(Bytes::from(post.body.clone()));
    request.body(body).map_err(|error| format!("cannot build the request: {error}"))
}

/// The head of a response, and the connection that carries its body.
struct Answer {
    response: Response<Incoming>,
    connection: BoxFuture<'static, hyper::Result<()>>,
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Full<Bytes>>,
) -> Result<Answer, String> {
    let failed = |error: hyper::Error| format!("the connection failed: {error}");
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(failed)?;
    let head = pin!(sender.send_request(request));
    match select(head, connection.boxed()).await {
        Either::Left((response, connection)) => {
            Ok(Answer { response: response.map_err(failed)?, connection })
        }
        // The connection has ended, so whatever there is of the response has arrived.
        Either::Right((_, head)) => {
            let response = head.await.map_err(failed)?;
            Ok(Answer { response, connection: ready(Ok(())).boxed() })
        }
    }
}

impl Answer {
    /// Reads the start of the body. If the body is truncated or missing, the status still counts.
    async fn posted(self, rt: &dyn Runtime) -> Posted {
        let Self { response, connection } = self;
        let status = response.status();
        let retry_after = response.headers().get(header::RETRY_AFTER);
        let seconds = retry_after.and_then(|value| value.to_str().ok()?.trim().parse().ok());
        let mut excerpt = vec![];
        if status != StatusCode::NO_CONTENT && !status.is_success() {
            let body = pin!(beginning(response.into_body(), &mut excerpt));
            timeout(rt, ANSWER_LIMIT, async {
                // Data that arrived before the connection ended can still be read.
                if let Either::Right((_, body)) = select(body, connection).await {
                    body.await;
                }
            })
            .await;
        }
        let text = String::from_utf8_lossy(&excerpt);
        let seen = text.chars().map(|c| if c.is_control() { ' ' } else { c });
        Posted {
            status: status.as_u16(),
            retry_after: seconds.map(Duration::from_secs),
            excerpt: seen.take(EXCERPT_MAX).collect::<String>().trim().to_owned(),
        }
    }
}

async fn beginning(mut body: Incoming, read: &mut Vec<u8>) {
    while read.len() < ANSWER_MAX {
        let Some(Ok(frame)) = body.frame().await else { return };
        read.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
    }
}
