//! HTTP for adapters. The real transport follows no redirect, and uses the process's proxy.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use serde_json::Value;

use crate::{Class, Error, Result, pin::Pinned};

/// In the error for a certificate that is not the pinned one, this text precedes that certificate's fingerprint.
pub const NOT_PINNED: &str = "untrusted certificate with SHA-256 fingerprint ";

const REQUEST_LIMIT: Duration = Duration::from_secs(30);
const BODY_BYTES_MAX: usize = 16 << 20;

/// A request. It has no `Debug`, because it holds credentials.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Request {
    /// Such as `GET`.
    pub method: String,
    /// The whole URL.
    pub url: String,
    /// Headers, by lower-case name.
    pub headers: BTreeMap<String, String>,
    /// The body.
    pub body: String,
    /// PEM certificates to trust in place of the system's; empty for the system's.
    pub ca_pem: String,
    /// The SHA-256 of the only certificate to trust, in lower-case hex. It replaces `ca_pem`, and the certificate's
    /// names and dates are not checked. The error for any other certificate contains [`NOT_PINNED`].
    pub pin: Option<String>,
}

impl Request {
    /// A request without a body.
    #[must_use]
    pub fn new(method: &str, url: String) -> Self {
        Self { method: method.to_owned(), url, ..Self::default() }
    }

    /// Sets a header.
    #[must_use]
    pub fn header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.insert(name.to_ascii_lowercase(), value.into());
        self
    }

    /// Sets a JSON body, unless it is null.
    #[must_use]
    pub fn json(self, body: &Value) -> Self {
        if body.is_null() {
            return self;
        }
        Self { body: body.to_string(), ..self }.header("content-type", "application/json")
    }

    /// Adds form fields: to the URL of a `GET` or `DELETE`, and otherwise as the body.
    #[must_use]
    pub fn form(self, fields: &[(&str, &str)]) -> Self {
        let text = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
        match self.method.as_str() {
            _ if fields.is_empty() => self,
            "GET" | "DELETE" => Self { url: format!("{}?{text}", self.url), ..self },
            _ => Self { body: text, ..self }
                .header("content-type", "application/x-www-form-urlencoded"),
        }
    }
}

/// A response.
#[derive(Clone, Debug, Default)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The reason phrase, if it is not the standard one.
    pub reason: String,
    /// Headers, by lower-case name.
    pub headers: BTreeMap<String, String>,
    /// The body as JSON, or null if it is not JSON.
    pub body: Value,
}

impl Response {
    /// A response with a JSON body.
    #[must_use]
    pub fn new(status: u16, body: Value) -> Self {
        Self { status, body, ..Self::default() }
    }

    /// Whether the status is 2xx.
    #[must_use]
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }
}

/// Sends requests.
#[async_trait]
pub trait Http: Send + Sync {
    /// Sends one request, once. Any status is a response; an error means that none arrived.
    async fn send(&self, request: Request) -> Result<Response>;
}

/// Percent-encodes text for a path segment or a query value.
#[must_use]
pub fn encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>().replace('+', "%20")
}

/// The string at a JSON Pointer, or an empty one.
#[must_use]
pub fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// The array at a JSON Pointer.
///
/// # Errors
/// There is none. A malformed response must not pass for an empty list.
pub fn items<'a>(value: &'a Value, pointer: &str) -> Result<&'a [Value]> {
    let found = value.pointer(pointer).and_then(Value::as_array);
    found.map(Vec::as_slice).ok_or_else(|| Error::malformed(&format!("list at {pointer:?}")))
}

/// Whether the URL's host is a loopback address.
#[must_use]
pub fn is_loopback(url: &str) -> bool {
    let address = |url: ::http::Uri| url.host()?.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    url.parse().ok().and_then(address).is_some_and(|address| address.is_loopback())
}

/// Whether credentials may be sent to this URL.
#[must_use]
pub fn is_allowed_url(url: &str) -> bool {
    let has_host = url.parse::<::http::Uri>().is_ok_and(|url| url.host() > Some(""));
    let is_private = url.starts_with("https://") || url.starts_with("http://") && is_loopback(url);
    has_host && is_private && !url.contains(['@', '?', '#'])
}

/// The real transport.
#[derive(Default)]
pub struct SystemHttp {
    by_trust: Mutex<BTreeMap<(String, Option<String>), reqwest::Client>>,
    is_direct: bool,
}

fn failed(error: &dyn std::error::Error) -> Error {
    let causes = std::iter::successors(Some(error), |error| error.source());
    Class::ProviderError.error(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}

fn roots(ca_pem: &str) -> Result<rustls::RootCertStore> {
    if ca_pem.is_empty() {
        return Ok(palisade_https::system_roots());
    }
    let roots = palisade_https::roots(ca_pem.as_bytes());
    if roots.is_empty() {
        return Err(Class::InvalidConfig.error("the CA certificate is not valid PEM"));
    }
    Ok(roots)
}

impl SystemHttp {
    /// A transport that uses no proxy, for the cluster's own machines.
    #[must_use]
    pub fn direct() -> Self {
        Self { is_direct: true, ..Self::default() }
    }

    /// The client for this trust, for a caller that needs more than JSON. See [`Request::ca_pem`] and [`Request::pin`].
    ///
    /// # Errors
    /// `ca_pem` has no certificate.
    pub fn client(&self, ca_pem: &str, pin: Option<&str>) -> Result<reqwest::Client> {
        let mut clients = self.by_trust.lock().unwrap_or_else(PoisonError::into_inner);
        let trust = (ca_pem.to_owned(), pin.map(str::to_owned));
        if let Some(client) = clients.get(&trust) {
            return Ok(client.clone());
        }
        let roots = if pin.is_some() { rustls::RootCertStore::empty() } else { roots(ca_pem)? };
        let mut tls = palisade_https::tls(roots).map_err(|error| failed(&error))?;
        if let Some(pin) = pin {
            tls.dangerous().set_certificate_verifier(Pinned::to(pin));
        }
        let build = if self.is_direct { palisade_https::client } else { palisade_https::outgoing };
        let client = build(tls).timeout(REQUEST_LIMIT).build().map_err(|error| failed(&error))?;
        Ok(clients.entry(trust).or_insert(client).clone())
    }
}

#[async_trait]
impl Http for SystemHttp {
    async fn send(&self, request: Request) -> Result<Response> {
        let method = request.method.parse::<reqwest::Method>().map_err(|error| failed(&error))?;
        let client = self.client(&request.ca_pem, request.pin.as_deref())?;
        let mut builder = client.request(method, &request.url);
        for (name, value) in &request.headers {
            builder = builder.header(name, value);
        }
        if matches!(request.method.as_str(), "POST" | "PUT" | "PATCH") {
            builder = builder.header("content-length", request.body.len()).body(request.body);
        }
        let mut response = builder.send().await.map_err(|error| failed(&error))?;
        let lossy = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let reason = response.extensions().get::<hyper::ext::ReasonPhrase>();
        let reason = reason.map(|reason| lossy(reason.as_bytes())).unwrap_or_default();
        let headers = response.headers().iter();
        let headers = headers.map(|(name, value)| (name.to_string(), lossy(value.as_bytes())));
        let (status, headers) = (response.status().as_u16(), headers.collect());
        let mut body = vec![];
        while let Some(chunk) = response.chunk().await.map_err(|error| failed(&error))? {
            body.extend_from_slice(&chunk);
            if body.len() > BODY_BYTES_MAX {
                return Err(Class::ProviderError.error("the response is larger than 16 MiB"));
            }
        }
        Ok(Response {
            status,
            reason,
            headers,
            body: serde_json::from_slice(&body).unwrap_or_default(),
        })
    }
}
