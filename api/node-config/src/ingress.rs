//! What an ingress node serves, and what it reports back.
//!
//! A node is an ingress node while the `hostConfig` of its spec has [`KEY`], whose value is [`Settings`]. Its agent then
//! follows a stream of [`Update`]s, and sends a [`Report`] at the start of the stream and whenever the report changes.
//! Readers ignore fields that they do not know.

mod addresses;
mod passwords;
mod rules;
mod traffic;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};

pub use self::{
    addresses::{AddressReport, Claim, PublicAddress},
    passwords::Passwords,
    rules::{BasicAuth, ForwardAuth, Redirect, Rules, header_problem},
    traffic::{KeptRequest, LATENCY_BUCKETS, RouteSample, TrafficQuery},
};

/// The key of [`Settings`] in a node spec's `hostConfig`.
pub const KEY: &str = "ingress";

/// How one ingress node listens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct Settings {
    /// The IP address to listen on. Empty: all addresses, IPv4 and IPv6.
    pub address: String,
    /// The port for plain HTTP.
    pub http_port: u16,
    /// The port for HTTPS.
    pub https_port: u16,
    /// Addresses or networks, such as `10.0.0.0/8`, that may name the client's address and the scheme.
    pub trusted_proxies: Vec<String>,
    /// The other forwarding headers that are taken from them, in lower case.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub trusted_headers: Vec<String>,
    /// Whether to log each request.
    pub access_log: bool,
    /// The thumbprint of the cluster's ACME account; empty: there is none. The response to an HTTP-01 challenge is
    /// `<token>.<thumbprint>`, so every ingress node can answer every challenge.
    pub acme_thumbprint: String,
    /// The host whose certificate a client gets if it sends no name. Empty: a self-signed one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub default_certificate: String,
    /// Addresses or networks whose connections start with a header of the PROXY protocol.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub proxy_protocol: Vec<String>,
    /// The IP addresses that move between the ingress nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<PublicAddress>,
}

/// All routes and certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct Table {
    /// The workloads that have routes, by `<tenant>/<workload>`.
    pub backends: BTreeMap<String, Backend>,
    /// Certificates by the name that they are served for: a host, or `*.` and a domain.
    pub certificates: BTreeMap<String, Certificate>,
}

/// A change of the [`Table`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Update {
    /// It starts from an empty table.
    pub reset: bool,
    /// The next message continues this one. Apply them together, or not at all.
    pub more: bool,
    /// Entries to set, or with null to remove.
    pub backends: BTreeMap<String, Option<Backend>>,
    /// Entries to set, or with null to remove.
    pub certificates: BTreeMap<String, Option<Certificate>>,
}

/// A workload's routes, and the instances that serve them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Backend {
    /// Its routes. Several have the same host and path, or TCP port, while versions with different settings serve it. Each
    /// then has its own [`Route::port`].
    #[serde(with = "rules::closed")]
    pub routes: Vec<Route>,
    /// The users of its routes' basic auth, by the name of their secret. They are never in the cluster's state.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub passwords: BTreeMap<String, Passwords>,
    /// The instances that get new requests.
    pub targets: Vec<Target>,
    /// The ids of instances that are about to stop. See [`Report::drained`].
    pub draining: BTreeSet<String>,
    /// Its last instance is being replaced, so requests wait. Any [`Backend::targets`] are not known to accept them yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_held: bool,
    /// What routers must try to connect to, by the name under which they report the result.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub candidates: BTreeMap<String, Candidate>,
}

/// Ports whose reachability the control plane wants to know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Candidate {
    /// An IP address or a host name.
    pub address: String,
    /// All must accept a connection. 0 stands for one that is not published on that address.
    pub ports: BTreeSet<u16>,
    /// Keep trying after a success.
    pub repeat: bool,
    /// What its ports must complete once they have accepted a connection.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub handshakes: Vec<Handshake>,
}

/// What precedes the first request on a connection to an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Handshake {
    /// The instance's port.
    pub port: u16,
    /// TLS, for this [`Route::host`].
    pub tls: Option<String>,
    /// The start of HTTP/2.
    pub http2: bool,
}

impl Handshake {
    /// The one that a route needs on this port. Plain HTTP/1 and TCP have none.
    #[must_use]
    pub fn of(route: &Route, port: u16) -> Option<Self> {
        let tls = route.backend_tls.then(|| route.host.clone());
        (route.tcp == 0 && (route.http2 || tls.is_some())).then_some(Self {
            port,
            tls,
            http2: route.http2,
        })
    }
}

/// Why a router cannot connect to a target or a candidate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Unreachable {
    /// The address and the error.
    pub reason: String,
    /// It has failed for at least so long. This grows in a few steps, up to an hour.
    pub seconds: u64,
}

/// Which requests or connections go to a port of a workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Route {
    /// A host in lower case, or `*.` and a domain, which matches one label. Empty for a TCP route.
    pub host: String,
    /// A prefix of whole path segments: `/`, or a path that does not end with a slash. Empty for a TCP route.
    pub path: String,
    /// Remove the prefix before the request is sent on.
    pub strip_path: bool,
    /// Serve it over plain HTTP only. Otherwise it is served over HTTPS, and plain HTTP redirects there.
    pub plain: bool,
    /// Send every request to the instance as HTTP/2 without TLS. Otherwise only gRPC requests are.
    pub http2: bool,
    /// The port on which ingress nodes accept plain TCP connections; 0 for an HTTP route.
    pub tcp: u16,
    /// The key in [`Target::ports`]. A target without it does not serve this route.
    pub port: String,
    /// Connect to the instance with TLS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub backend_tls: bool,
    /// What it does besides passing requests on.
    #[serde(skip_serializing_if = "Rules::is_empty")]
    pub rules: Rules,
}

impl Route {
    /// Only its address and its protections.
    #[must_use]
    pub fn protection(&self) -> Self {
        let Self { host, path, tcp, plain, rules, .. } = self.clone();
        let Rules { allow, basic_auth, forward_auth, .. } = rules;
        let rules = Rules { allow, basic_auth, forward_auth, ..Rules::default() };
        Self { host, path, plain, tcp, rules, ..Self::default() }
    }
}

/// An instance that gets requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Target {
    /// The instance's id.
    pub instance: String,
    /// Its address on the cluster network, or else its node's: an IP address or a host name.
    pub address: String,
    /// Its ports on that address, by name.
    pub ports: BTreeMap<String, u16>,
    /// Its share of the requests, relative to the other targets. At least 1.
    pub weight: u32,
}

/// A certificate and its key.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct Certificate {
    /// The certificate and its issuers, as PEM.
    pub chain: String,
    /// The private key, as PEM.
    pub key: String,
}

/// Omits the key.
impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificate").finish_non_exhaustive()
    }
}

/// The state of an ingress node. Each change is a write to the cluster's state, so it has no counters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// Whether it listens on both its HTTP and its HTTPS port.
    pub listening: bool,
    /// The settings that are in force. The default if the router does not run.
    pub settings: Settings,
    /// For each backend, those of [`Backend::draining`] that have no request or connection left and will get none.
    /// Backends with no such instance are left out.
    pub drained: BTreeMap<String, BTreeSet<String>>,
    /// What is wrong, such as a port that is taken. Each says what to do.
    pub problems: Vec<String>,
    /// Whether it fills in the next two fields.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub probes: bool,
    /// For each backend, those of [`Backend::candidates`] that it has connected to.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub reached: BTreeMap<String, BTreeSet<String>>,
    /// For each backend, what it cannot connect to: candidates by name, and targets as `<instance>/<port>`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unreachable: BTreeMap<String, BTreeMap<String, Unreachable>>,
    /// For each backend, the routes whose instances have failed most of their requests for five minutes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub failing: BTreeMap<String, BTreeSet<String>>,
    /// In the first report of a stream: the protected routes in the node's table, each with its backend.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub protected: Vec<(String, Route)>,
    /// In a stored report: the node has sent none since the cluster was restored.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_restored: bool,
    /// What became of [`Settings::addresses`]. One is missing while the node listens for claims before taking it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<AddressReport>,
}

impl Table {
    /// Applies one message.
    pub fn apply(&mut self, update: Update) {
        if update.reset {
            *self = Self::default();
        }
        merge(&mut self.backends, update.backends);
        merge(&mut self.certificates, update.certificates);
    }
}

fn merge<T>(entries: &mut BTreeMap<String, T>, changes: BTreeMap<String, Option<T>>) {
    for (key, change) in changes {
        match change {
            Some(entry) => entries.insert(key, entry),
            None => entries.remove(&key),
        };
    }
}
