//! Follows one request or TCP connection for the metrics and the access log.

use std::{
    net::IpAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use http::{Method, StatusCode, Version, header, request::Parts, uri::PathAndQuery};
use palisade_node_config::ingress::KeptRequest;
use serde::Serialize;

use super::{
    Shared,
    balance::{Instance, Lease},
    client::Client,
    headers,
    metrics::Stats,
    table::Options,
};

/// The status of a request whose client left before the response, as in nginx.
const ABANDONED: u16 = 499;
/// How much of its method and of its path a kept request has.
const METHOD_CHARS_MAX: usize = 20;
const PATH_CHARS_MAX: usize = 200;

/// An open request. Dropping it writes the log line.
pub(super) struct Record {
    pub(super) stats: Arc<Stats>,
    /// `None` if the access log is off.
    pub(super) entry: Option<Box<Entry>>,
    /// Of the body that the client got.
    pub(super) bytes: u64,
    pub(super) error: Option<&'static str>,
    /// Set once it has a route. It goes with the response's headers, because it shares the connection's read buffer.
    pub(super) request: Option<(Method, PathAndQuery)>,
    /// The instance that has responded, until the request is counted.
    instance: Option<Arc<Instance>>,
    status: Option<u16>,
    started: Instant,
    client: Option<Arc<Client>>,
}

/// The fields that only the access log needs.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Entry {
    #[serde(skip)]
    shared: Arc<Shared>,
    time: String,
    client: IpAddr,
    protocol: &'static str,
    #[serde(flatten)]
    request: Option<Requested>,
    #[serde(skip_serializing_if = "Option::is_none")]
    instance: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Requested {
    scheme: &'static str,
    method: String,
    host: String,
    /// Without the query, which often has secrets.
    path: String,
    user_agent: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Line<'a> {
    #[serde(flatten)]
    entry: &'a Entry,
    tenant: &'a str,
    workload: &'a str,
    route: &'a str,
    status: u16,
    bytes: u64,
    duration_ms: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
}

impl Entry {
    pub(super) fn tcp(shared: &Arc<Shared>, client: IpAddr) -> Box<Self> {
        let (shared, time) = (shared.clone(), format!("{:.3}", jiff::Timestamp::now()));
        Box::new(Self { shared, time, client, protocol: "TCP", request: None, instance: None })
    }

    pub(super) fn http(client: &Client, head: &Parts, options: &Options) -> Box<Self> {
        let text = |name| {
            let value = head.headers.get(name).map(|it| String::from_utf8_lossy(it.as_bytes()));
            value.unwrap_or_default().into_owned()
        };
        let mut entry =
            Self::tcp(&client.shared, headers::origin(&head.headers, client.peer, options));
        entry.protocol = match head.version {
            Version::HTTP_2 => "HTTP/2",
            Version::HTTP_10 => "HTTP/1.0",
            _ => "HTTP/1.1",
        };
        entry.request = Some(Requested {
            scheme: client.scheme(),
            method: head.method.to_string(),
            host: head.uri.authority().map_or_else(|| text(header::HOST), ToString::to_string),
            path: head.uri.path().to_owned(),
            user_agent: text(header::USER_AGENT),
        });
        entry
    }
}

impl Record {
    pub(super) fn new(stats: Arc<Stats>, client: Option<Arc<Client>>) -> Self {
        if let Some(client) = &client {
            client.activity.started.fetch_add(1, Relaxed);
            client.activity.open.fetch_add(1, Relaxed);
        }
        let started = Instant::now();
        Self {
            stats,
            entry: None,
            bytes: 0,
            error: None,
            request: None,
            instance: None,
            status: None,
            started,
            client,
        }
    }

    pub(super) fn served_by(&mut self, lease: &Lease) {
        self.instance = Some(lease.0.instance.clone());
        if let Some(entry) = &mut self.entry {
            entry.instance = Some(lease.0.instance.id.clone());
        }
    }

    /// Counts the request, once the response's headers are known.
    pub(super) fn respond(&mut self, status: StatusCode) {
        self.status = Some(status.as_u16());
        self.count(status.as_u16());
    }

    fn count(&mut self, status: u16) {
        let duration = self.started.elapsed();
        let instance = self.instance.take();
        let has_failed = status >= 500;
        self.stats.count(status, duration);
        // With 502 and 504, the proxy says that the instances gave no response.
        if instance.is_some() || matches!(status, 502 | 504) {
            self.stats.count_outcome(has_failed);
        }

        if let Some((method, target)) = self.request.take()
            && let Some(client) = &self.client
            && (has_failed || duration >= client.shared.limits.slow_response)
        {
            let request = KeptRequest {
                at_ms: wall_ms(),
                method: method.as_str().chars().take(METHOD_CHARS_MAX).collect(),
                path: target.path().chars().take(PATH_CHARS_MAX).collect(),
                status,
                duration_ms: duration.as_millis() as u64,
                instance: instance.map(|instance| instance.id.clone()),
                error: self.error.map(str::to_owned),
            };
            self.stats.keep(request, client.shared.kept_requests.clone().try_acquire_owned().ok());
        }
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        if let Some(client) = &self.client {
            client.activity.open.fetch_sub(1, Relaxed);
        }
        if self.status.is_none() {
            self.count(ABANDONED);
        }
        let Some(entry) = &self.entry else { return };
        let line = Line {
            entry,
            tenant: &self.stats.tenant,
            workload: &self.stats.workload,
            route: &self.stats.route,
            status: self.status.unwrap_or(ABANDONED),
            bytes: self.bytes,
            duration_ms: self.started.elapsed().as_micros() as f64 / 1000.0,
            error: self.error,
        };
        line.write();
    }
}

impl Line<'_> {
    fn write(&self) {
        match serde_json::to_string(self) {
            Ok(line) => (self.entry.shared.access_log)(&line),
            Err(error) => tracing::warn!(%error, "cannot encode a line of the access log"),
        }
    }
}

pub(super) fn wall_ms() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0)
}

/// Counts and logs a refusal that comes before a request could be read.
pub(super) fn refused(shared: &Arc<Shared>, peer: IpAddr, status: StatusCode, reason: &str) {
    let status = status.as_u16();
    shared.unrouted.count(status, Duration::ZERO);
    if shared.table.read().options.access_log {
        let (entry, error) = (&*Entry::tcp(shared, peer), Some(reason));
        let (tenant, workload, route, bytes, duration_ms) = Default::default();
        Line { entry, tenant, workload, route, status, bytes, duration_ms, error }.write();
    }
}
