//! The REST client. Any replica can serve a request; the client fails over when one does not respond.
//!
//! # Invariants
//! - `CLIENT-1` Every attempt of a write carries the same `Idempotency-Key`, so that a retry through a failover never
//!   applies it twice.
//! - `CLIENT-2` A token is sent only over TLS to a server whose certificate comes from the context's CA, and no
//!   redirect is followed.
//! - `CLIENT-3` The client does not fail over from a replica that is working on a request and still reports that it is
//!   ready.

mod address;
mod chunks;
pub mod context_file;
pub mod edge;
mod error;
mod released;
pub mod secret;
pub mod ssh;
mod tls;
mod tries;
pub mod typed;
mod waiting;
mod websocket;

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use reqwest::{Method, StatusCode, header};
use serde_json::Value;

pub use address::{Address, AddressError};
pub use error::{ClientError, Refusal, chain};
pub use tls::{SYSTEM_CAS, trusted_pem};
pub use tries::Seen;
pub(crate) use tries::{Rounds, Tries};
pub use typed::{Changed, Record, Request};

use crate::context_file::Secret;

/// The base path of the API.
pub const BASE: &str = "/api/compute";

const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// How long a replica may be silent. It exceeds the 5 s after which a replica reports that it has no quorum.
const TRY_LIMIT: Duration = Duration::from_secs(8);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(5);
/// The pause before retrying after a truncated response.
const BROKEN_PAUSE: Duration = Duration::from_millis(100);
const LIST_PAGES_MAX: usize = 10_000;

/// The client's settings.
#[derive(Clone, Debug)]
pub struct Options {
    /// The replicas, at least one.
    pub addresses: Vec<Address>,
    /// The cluster's CA, PEM.
    pub ca_pem: String,
    /// The API token.
    pub token: Option<String>,
    /// A client certificate and its key, PEM.
    pub identity_pem: Option<Secret>,
    /// How long one request is tried, over all replicas.
    pub budget: Duration,
}

/// One request.
#[derive(Clone, Debug)]
pub struct Call {
    method: Method,
    path: String,
    query: Vec<(String, String)>,
    body: Option<Value>,
    key: Option<String>,
    if_match: Option<String>,
    /// The subprotocol, if the request opens a WebSocket.
    websocket: Option<&'static str>,
}

/// A response.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The body; null when there is none.
    pub body: Value,
    /// The revision that it reflects.
    pub revision: Option<u64>,
    /// Whether the call is pending approval. The body is then the approval's record.
    pub held: bool,
}

impl Call {
    fn new(method: Method, path: impl Into<String>) -> Self {
        let path = path.into();
        let key = (method != Method::GET).then(edge::idempotency_key);
        Self { method, path, query: vec![], body: None, key, if_match: None, websocket: None }
    }

    /// A `GET` request.
    #[must_use]
    pub fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path)
    }

    /// A `POST` request that changes nothing, for a query whose input is too large for a URL.
    #[must_use]
    pub fn post_query(path: impl Into<String>) -> Self {
        Self { key: None, ..Self::new(Method::POST, path) }
    }

    /// Whether its success means that something has changed.
    #[must_use]
    pub fn is_write(&self) -> bool {
        self.key.is_some() && !self.is_dry_run()
    }

    /// A `POST` request.
    #[must_use]
    pub fn post(path: impl Into<String>) -> Self {
        Self::new(Method::POST, path)
    }

    /// A `PUT` request.
    #[must_use]
    pub fn put(path: impl Into<String>) -> Self {
        Self::new(Method::PUT, path)
    }

    /// A `PATCH` request.
    #[must_use]
    pub fn patch(path: impl Into<String>) -> Self {
        Self::new(Method::PATCH, path)
    }

    /// A `DELETE` request.
    #[must_use]
    pub fn delete(path: impl Into<String>) -> Self {
        Self::new(Method::DELETE, path)
    }

    /// Adds a query parameter.
    #[must_use]
    pub fn query(mut self, name: &str, value: impl ToString) -> Self {
        self.query.push((name.to_owned(), value.to_string()));
        self
    }

    /// Adds a query parameter if there is a value.
    #[must_use]
    pub fn query_some(self, name: &str, value: Option<impl ToString>) -> Self {
        match value {
            Some(value) => self.query(name, value),
            None => self,
        }
    }

    /// Sets the body.
    #[must_use]
    pub fn json(mut self, body: Value) -> Self {
        self.body = Some(body);
        self
    }

    /// Requests a dry run, if `dry` is set.
    #[must_use]
    pub fn dry_run(self, dry: bool) -> Self {
        if dry { self.query("dryRun", "true") } else { self }
    }

    /// Whether it requests a dry run.
    #[must_use]
    pub fn is_dry_run(&self) -> bool {
        self.query.iter().any(|(name, value)| name == "dryRun" && value == "true")
    }

    /// Reads the replica's local state, without consulting the others.
    #[must_use]
    pub fn local(self) -> Self {
        self.query("consistency", "local")
    }

    /// Sets the key under which the write is applied once.
    #[must_use]
    pub fn idempotency_key(mut self, key: impl Into<String>) -> Self {
        self.key = Some(key.into());
        self
    }

    fn url(&self, address: &Address) -> String {
        let mut url = format!("{address}{}", self.path);
        for (position, (name, value)) in self.query.iter().enumerate() {
            url.push(if position == 0 { '?' } else { '&' });
            // Every release reads an empty tenant as the cluster. An empty value, as from an unset variable, matches nothing.
            let value =
                if name == "tenant" && value == "_" { String::new() } else { segment(value) };
            url.push_str(&format!("{}={value}", segment(name)));
        }
        url
    }

    /// Makes the call conditional on the record having this revision.
    #[must_use]
    pub fn if_match(mut self, revision: u64) -> Self {
        self.if_match = Some(format!("\"{revision}\""));
        self
    }
}

/// Encodes a user-supplied name as a path segment.
#[must_use]
pub fn segment(name: &str) -> String {
    let mut out = String::with_capacity(name.len());
    for byte in name.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
            out.push(byte as char);
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    match out.as_str() {
        // URL normalization removes a dot segment, even an encoded one, and an empty segment changes the path. Send a
        // name that matches nothing instead.
        "" => "%20".to_owned(),
        "." | ".." => out.replace('.', "%252E"),
        _ => out,
    }
}

/// A REST client that fails over between replicas.
#[derive(Debug)]
pub struct Client {
    http: reqwest::Client,
    tunnel: Option<ssh::Tunnel>,
    addresses: Vec<Address>,
    token: Option<String>,
    budget: Duration,
    /// How long a replica that is ready may work on a request.
    patience: Duration,
    /// [`TRY_LIMIT`], except in tests.
    silence: Duration,
    /// The replica that responded last.
    preferred: AtomicUsize,
    default_tenant: Option<String>,
    allowed_harms: Vec<String>,
    observer: Option<fn(&Call, &Answer)>,
}

enum Tried {
    /// The replica sent a final response.
    Done(reqwest::Response),
    /// Another replica, or a later attempt, may succeed.
    Again { error: ClientError, after: Option<Duration> },
}

impl Client {
    /// A client. Nothing is sent yet.
    ///
    /// # Errors
    /// There is no address, or the CA or the client certificate cannot be used.
    pub fn new(options: Options) -> Result<Self, ClientError> {
        Self::through(options, None)
    }

    /// As [`Client::new`], through SSH if there is a route.
    ///
    /// # Errors
    /// See [`Client::new`] and [`ssh::Tunnel::along`].
    pub fn through(options: Options, route: Option<&ssh::Route>) -> Result<Self, ClientError> {
        if options.addresses.is_empty() {
            return Err(ClientError::NoAddress);
        }
        let tls = tls::config(&options.ca_pem, options.identity_pem.as_ref().map(Secret::reveal))?;
        let tunnel = route.map(ssh::Tunnel::along).transpose()?;
        let builder = match &tunnel {
            Some(tunnel) => tunnel.http(tls),
            None => palisade_https::to_cluster(tls),
        };
        let http = builder
            .connect_timeout(CONNECT_LIMIT)
            .tcp_nodelay(true)
            .build()
            .map_err(ClientError::Build)?;
        let first = edge::random_below(options.addresses.len() as u64);
        Ok(Self {
            http,
            tunnel,
            preferred: AtomicUsize::new(usize::try_from(first).unwrap_or(0)),
            addresses: options.addresses,
            token: options.token,
            budget: options.budget,
            patience: options.budget,
            silence: TRY_LIMIT,
            default_tenant: None,
            allowed_harms: Vec::new(),
            observer: None,
        })
    }

    /// Waits up to `limit` for a replica that has taken a request and is still ready. The default is the budget.
    #[must_use]
    pub fn waiting_up_to(self, limit: Duration) -> Self {
        Self { patience: limit, ..self }
    }

    /// Sets the tenant of the calls that name none.
    #[must_use]
    pub fn with_default_tenant(self, default_tenant: Option<String>) -> Self {
        Self { default_tenant, ..self }
    }

    /// Lets its calls do a kind of harm, such as `strand-data`.
    #[must_use]
    pub fn allowing(mut self, harm: &str) -> Self {
        self.allowed_harms.push(harm.to_owned());
        self
    }

    /// Shows a function each successful write that is made with [`Client::call`].
    #[must_use]
    pub fn observing_writes(self, observer: fn(&Call, &Answer)) -> Self {
        Self { observer: Some(observer), ..self }
    }

    /// The replicas that this client uses.
    #[must_use]
    pub fn addresses(&self) -> &[Address] {
        &self.addresses
    }

    /// Tries the replica at `host:port` first from now on. Returns whether it is one of this client's addresses.
    pub fn prefer(&self, host_port: &str) -> bool {
        let at = self.addresses.iter().position(|address| address.host_port() == host_port);
        if let Some(at) = at {
            self.preferred.store(at, Ordering::Relaxed);
        }
        at.is_some()
    }

    /// As [`Client::prefer`], also for a replica that is not yet one of this client's addresses.
    pub fn start_at(&mut self, address: &Address) {
        if !self.addresses.contains(address) {
            self.addresses.push(address.clone());
        }
        self.prefer(address.host_port());
    }

    /// How long one request is tried.
    #[must_use]
    pub fn budget(&self) -> Duration {
        self.budget
    }

    /// Logs in to an SSH server, if this client needs one. Each request does that before its time starts to run.
    ///
    /// # Errors
    /// No server accepts the login.
    pub async fn open_tunnel(&self) -> Result<(), ClientError> {
        match &self.tunnel {
            Some(tunnel) => tunnel.log_in().await,
            None => Ok(()),
        }
    }

    /// Sends a request, trying replicas until one responds or the time budget runs out.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn call(&self, call: Call) -> Result<Answer, ClientError> {
        self.open_tunnel().await?;
        let deadline = edge::now() + self.budget;
        loop {
            let response = self.respond(&call, deadline).await?;
            let left = deadline.saturating_duration_since(edge::now()).max(TRY_LIMIT);
            match edge::within(left, answer(response)).await {
                // `CLIENT-1`: a write has been applied, so the retry gets its stored response.
                Some(Err(ClientError::Broken(_))) if edge::now() + BROKEN_PAUSE < deadline => {
                    let next = (self.preferred.load(Ordering::Relaxed) + 1) % self.addresses.len();
                    self.preferred.store(next, Ordering::Relaxed);
                    edge::sleep(BROKEN_PAUSE).await;
                }
                Some(Ok(answer)) => {
                    if let Some(observe) = self.observer.filter(|_| call.method != Method::GET) {
                        observe(&call, &answer);
                    }
                    return Ok(answer);
                }
                read => return read.unwrap_or(Err(ClientError::Slow { budget: self.budget })),
            }
        }
    }

    /// Sends a request once to one replica, which need not be among this client's addresses.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn call_at(
        &self,
        address: &Address,
        call: &Call,
        limit: Duration,
    ) -> Result<Answer, ClientError> {
        self.open_tunnel().await?;
        // A proxy or an SSH server resolves the name itself.
        if self.tunnel.is_none() && palisade_https::proxy::outgoing().is_none() {
            edge::within(self.budget, palisade_https::names::prepare(address.host_port())).await;
        }
        let silent = || error::silent(address, limit);
        let asked = async {
            match self.try_once(call, address).await? {
                Tried::Done(response) => answer(response).await,
                Tried::Again { error, .. } => Err(error),
            }
        };
        edge::within(limit, asked).await.unwrap_or_else(|| Err(silent()))
    }

    /// Fetches a path from one replica with the caller's credentials. Returns the status and the body as text.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn text_at(
        &self,
        address: &Address,
        path: &str,
        limit: Duration,
    ) -> Result<(u16, String), ClientError> {
        self.open_tunnel().await?;
        let silent = || error::silent(address, limit);
        let asked = async {
            let mut request = self.http.get(format!("{address}{path}"));
            if let Some(token) = &self.token {
                request = request.bearer_auth(token);
            }
            let response = self.send(address, request).await?;
            let status = response.status().as_u16();
            Ok((status, response.text().await.map_err(ClientError::Broken)?))
        };
        edge::within(limit, asked).await.unwrap_or_else(|| Err(silent()))
    }

    /// All records of a list, page by page.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list(&self, call: Call) -> Result<Vec<Value>, ClientError> {
        let mut items = Vec::new();
        let mut cursor: Option<String> = None;
        for _ in 0..LIST_PAGES_MAX {
            let page = self.call(call.clone().query_some("cursor", cursor.as_deref())).await?;
            let Value::Object(mut page) = page.body else { return Err(ClientError::NotAList) };
            let Some(Value::Array(more)) = page.remove("items") else {
                return Err(ClientError::NotAList);
            };
            items.extend(more);
            match page.remove("nextCursor") {
                Some(Value::String(next)) if !next.is_empty() => cursor = Some(next),
                _ => return Ok(items),
            }
        }
        Err(ClientError::Endless { parts: LIST_PAGES_MAX })
    }

    /// Sends a request and returns the response for streaming. The time budget covers only the response's head.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn stream(&self, call: Call) -> Result<reqwest::Response, ClientError> {
        self.open_tunnel().await?;
        self.respond(&call, edge::now() + self.budget).await
    }

    /// Fetches a path from one replica, once. Returns the status and the body as text.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn ask(&self, address: &Address, path: &str) -> Result<(u16, String), ClientError> {
        self.open_tunnel().await?;
        let request = self.http.get(format!("{address}{path}")).timeout(CONNECT_LIMIT);
        let response = self.send(address, request).await?;
        let status = response.status().as_u16();
        let body = response.text().await.map_err(ClientError::Broken)?;
        Ok((status, body))
    }

    async fn send(
        &self,
        address: &Address,
        request: reqwest::RequestBuilder,
    ) -> Result<reqwest::Response, ClientError> {
        match &self.tunnel {
            Some(tunnel) => tunnel.send(address, request).await,
            None => error::send(address, request).await,
        }
    }

    async fn respond(
        &self,
        call: &Call,
        deadline: edge::Moment,
    ) -> Result<reqwest::Response, ClientError> {
        let mut tries = Tries::new(self.addresses.len(), self.preferred.load(Ordering::Relaxed));
        let mut rounds = Rounds::default();
        // Prefer reporting a replica's error response over another replica's silence.
        let mut said = None;
        loop {
            let left = deadline.saturating_duration_since(edge::now());
            let at = tries.address();
            let (error, after) = match self.try_while_ready(call, &self.addresses[at], left).await?
            {
                Tried::Done(response) => {
                    self.preferred.store(at, Ordering::Relaxed);
                    return Ok(response);
                }
                Tried::Again { error, after } => (error, after),
            };
            tracing::debug!(address = %self.addresses[at], %error, "trying another replica");
            rounds.saw(error.seen());
            let round = tries.rounds();
            let pause = tries.failed(after, edge::random_below(1000));
            let in_vain = tries.rounds() > round && rounds.over();
            let hopeless = tries.rounds() > 0 && error.is_hopeless();
            let is_over = in_vain || hopeless || edge::now() + pause >= deadline;
            let error = match error {
                refused @ ClientError::Refused(_) => {
                    said = Some(refused);
                    None
                }
                other => Some(other),
            };
            if is_over && let Some(error) = said.take().or(error) {
                return Err(error.after(self.budget, self.addresses.len()));
            }
            edge::sleep(pause).await;
        }
    }

    async fn try_once(&self, call: &Call, address: &Address) -> Result<Tried, ClientError> {
        let mut url = call.url(address);
        if let Some(tenant) = &self.default_tenant {
            let joint = if url.contains('?') { '&' } else { '?' };
            url.push_str(&format!("{joint}defaultTenant={}", segment(tenant)));
        }
        let mut request = self.http.request(call.method.clone(), url);
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        if let Some(key) = &call.key {
            request = request.header("Idempotency-Key", key).header("Prefer", "respond-async");
        }
        if !self.allowed_harms.is_empty() {
            request = request.header("Palisade-Allow", self.allowed_harms.join(","));
        }
        if let Some(revision) = &call.if_match {
            request = request.header(header::IF_MATCH, revision);
        }
        if let Some(protocol) = call.websocket {
            request = websocket::ask_for(request, protocol);
        }
        if let Some(body) = &call.body {
            request = request.json(body);
        }
        let response = match self.send(address, request).await {
            Err(error) => return Ok(Tried::Again { error, after: None }),
            Ok(response) => response,
        };
        let status = response.status();
        if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(Tried::Done(response));
        }
        let after = retry_after(&response);
        let mut refusal = refusal(response).await;
        Box::pin(self.name_older_replica(address, &mut refusal)).await;
        let again =
            matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS)
                || matches!(refusal.code.as_str(), "NO_QUORUM" | "UNAVAILABLE");
        let error = ClientError::Refused(Box::new(refusal));
        if again { Ok(Tried::Again { error, after }) } else { Err(error) }
    }
}

async fn answer(response: reqwest::Response) -> Result<Answer, ClientError> {
    let revision = revision(&response);
    let held = response.status() == StatusCode::ACCEPTED;
    let bytes = response.bytes().await.map_err(ClientError::Broken)?;
    let body = if bytes.is_empty() {
        Value::Null
    } else {
        serde_json::from_slice(&bytes).map_err(ClientError::NotJson)?
    };
    Ok(Answer { body, revision, held })
}

fn revision(response: &reqwest::Response) -> Option<u64> {
    response.headers().get("Palisade-Revision")?.to_str().ok()?.parse().ok()
}

fn retry_after(response: &reqwest::Response) -> Option<Duration> {
    let seconds = response.headers().get(header::RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds).min(RETRY_AFTER_MAX))
}

async fn refusal(response: reqwest::Response) -> Refusal {
    let status = response.status().as_u16();
    let request_id = response
        .headers()
        .get("X-Request-Id")
        .and_then(|value| value.to_str().ok())
        .map(str::to_owned);
    let body = edge::within(TRY_LIMIT, response.bytes()).await.and_then(Result::ok);
    Refusal::parse(status, request_id, body.as_deref().unwrap_or_default())
}

/// A plain HTTP stub server, for tests of CLI commands.
pub mod stub;

#[cfg(test)]
mod tests;
