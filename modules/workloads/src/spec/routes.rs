//! Routes: the host names, paths and TCP ports under which the ingress serves a workload.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Problems, id::is_name};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    Span, WorkloadSpec,
    check::{at_most, span},
    route_rules::{BasicAuthSpec, ForwardAuthSpec, RedirectSpec, not_null},
};

const ROUTES_MAX: usize = 100;
const HOST_BYTES_MAX: usize = 253;
const PATH_BYTES_MAX: usize = 200;
const DRAIN_MS: u64 = 30_000;

/// Requests or connections that the ingress sends to a port of the workload. Set either `host` or `tcp`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[schemars(rename = "RouteSpec")]
pub struct RouteEntry {
    /// A host name, such as `shop.example.com`. `*.example.com` matches one label.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub host: String,
    /// Only requests below this path, such as `/shop`. The longest matching path wins. Default: `/`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub path: String,
    /// Remove `path` from a request before the instance gets it. Default: false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub strip_path: bool,
    /// Redirect a request for exactly `path` to `path` with a slash, so that a page's relative links work. Default: false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub add_slash: bool,
    /// The name of an entry in `ports`. Optional if there is only one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub port: String,
    /// Serve HTTPS, and redirect HTTP to it. With `false` the route is served over plain HTTP only. Default: true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<bool>,
    /// Send all requests to the instance as HTTP/2. Default: only gRPC requests.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub http2: bool,
    /// Accept plain TCP connections on this port of the ingress nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65535))]
    pub tcp: Option<u16>,
    /// Connect to the instance with HTTPS. Its certificate is not verified. Default: false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub backend_tls: bool,
    /// Keep each client with one instance, by a cookie. Default: false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sticky: bool,
    /// Respond with a redirect. Such a route has no `port`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redirect: Option<RedirectSpec>,
    /// Serve only clients with these addresses or in these networks, such as `10.0.0.0/8`. Default: all.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    pub allow: Option<Vec<String>>,
    /// Require a user name and a password.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    pub basic_auth: Option<BasicAuthSpec>,
    /// Ask another workload whether to serve each request.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    pub forward_auth: Option<ForwardAuthSpec>,
    /// Headers to set on each response. An empty value removes the header.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub response_headers: BTreeMap<String, String>,
    /// Compress text responses with gzip. Default: false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub compress: bool,
    /// Respond with status 503 and the maintenance page. Default: false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub maintenance: bool,
    /// The HTML of the maintenance page, at most 32 KiB. Default: a short notice.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub maintenance_page: String,
    /// Another workload of the same tenant that may have this route. It takes over once the ingress reaches its instances.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub move_to: String,
}

/// Why a text is not a host name, with or without a leading `*.`. Nothing if it is one.
#[must_use]
pub fn host_problem(host: &str) -> Option<&'static str> {
    let lower = host.to_ascii_lowercase();
    let name = lower.strip_prefix("*.").unwrap_or(&lower);
    let is_number = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
    Some(if !name.is_ascii() {
        "must be ASCII; write an international name in its `xn--` form"
    } else if name.contains(['/', ':']) {
        "must be only a host name, such as shop.example.com, with no scheme, port or path"
    } else if host.len() > HOST_BYTES_MAX || !name.split('.').all(is_name) {
        "must be a host name of at most 253 bytes: labels of letters, digits and hyphens, with dots \
         between them and an optional `*.` in front"
    } else if name.rsplit('.').next().is_some_and(is_number) {
        "must be a host name, not an IP address"
    } else {
        return None;
    })
}

pub(super) fn is_path(path: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~!$&'()+,=:@".contains(&byte);
    let is_segment =
        |segment: &str| !matches!(segment, "" | "." | "..") && segment.bytes().all(is_plain);
    let below = path.strip_prefix('/').map(|rest| rest.split_terminator('/').all(is_segment));
    path.len() <= PATH_BYTES_MAX && below == Some(true)
}

impl RouteEntry {
    /// The host in lower case.
    #[must_use]
    pub fn host(&self) -> String {
        self.host.to_ascii_lowercase()
    }

    /// The path: `/`, or one without a slash at its end.
    #[must_use]
    pub fn path(&self) -> &str {
        Some(self.path.trim_end_matches('/')).filter(|path| !path.is_empty()).unwrap_or("/")
    }

    /// Whether it is served over HTTPS.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        self.tcp.is_none() && self.tls != Some(false)
    }

    /// What only one route of the cluster can have: `shop.example.com/cart`, or `tcp:5432`.
    #[must_use]
    pub fn address(&self) -> String {
        match self.tcp {
            Some(port) => format!("tcp:{port}"),
            None => format!("{}{}", self.host(), self.path()),
        }
    }

    fn check(&self, at: &str, problems: &mut Problems) {
        if self.tcp.is_some() {
            let allowed = Self {
                tcp: self.tcp,
                port: self.port.clone(),
                allow: self.allow.clone(),
                move_to: self.move_to.clone(),
                ..Self::default()
            };
            if *self != allowed {
                problems.add(
                    at,
                    "a route with `tcp` can only have `port`, `allow` and `moveTo` besides",
                );
            }
        } else if self.host.is_empty() {
            problems.add(at, "must have `host` or `tcp`");
        } else if let Some(problem) = host_problem(&self.host) {
            problems.add(format!("{at}/host"), problem);
        }

        if !self.path.is_empty() && !is_path(&self.path) {
            let rule = format!(
                "must be a prefix such as /shop, of at most {PATH_BYTES_MAX} bytes, with no `..`, `//`, `%`, \
                 `*` or query; it matches everything below it"
            );
            problems.add(format!("{at}/path"), rule);
        }
    }
}

impl WorkloadSpec {
    /// The name of the port to which a route leads. Empty for a redirect, and if that is not clear.
    #[must_use]
    pub fn port_of<'a>(&'a self, route: &'a RouteEntry) -> &'a str {
        match self.ports.as_slice() {
            [only] if route.port.is_empty() && route.redirect.is_none() => &only.name,
            _ => &route.port,
        }
    }

    /// The longest time between an instance's removal from service and its stop signal.
    #[must_use]
    pub fn stop_delay_ms(&self) -> u64 {
        let drain_ms = self.drain_timeout.as_ref().map_or(DRAIN_MS, Span::ms);
        self.shutdown_delay_ms().max(if self.routes.is_empty() { 0 } else { drain_ms })
    }

    /// Takes the protections of a route. If it lacks that address, but would serve it through another route, it gets
    /// the route.
    pub fn protect(&mut self, mut route: RouteEntry) {
        if let Some(own) = self.routes.iter_mut().find(|own| own.address() == route.address()) {
            own.protect_as(&route);
            return;
        }
        if route.tcp.is_some() {
            return;
        }

        let wildcard = route.host().split_once('.').map(|(_, domain)| format!("*.{domain}"));
        let covering = self.routes.iter().find(|own| {
            own.redirect.is_none() && (own.host() == route.host() || Some(own.host()) == wildcard)
        });
        let Some(covering) = covering else { return };
        if route.redirect.is_none() && self.ports.iter().all(|port| port.name != route.port) {
            self.port_of(covering).clone_into(&mut route.port);
        }
        self.routes.push(route);
    }

    /// Spells each route in one way, for comparison.
    pub(crate) fn canonical_routes(&self) -> Vec<RouteEntry> {
        let canonical = |route: &RouteEntry| RouteEntry {
            host: route.host(),
            path: route.path().to_owned(),
            port: self.port_of(route).to_owned(),
            tls: Some(route.has_tls()),
            redirect: route.rules().redirect.map(|redirect| RedirectSpec {
                to: redirect.to,
                status: Some(redirect.status),
                keep_path: Some(redirect.keep_path),
            }),
            ..route.clone()
        };
        self.routes.iter().map(canonical).collect()
    }

    pub(super) fn check_routes(&self, at: &str, problems: &mut Problems) {
        at_most(problems, format!("{at}/routes"), self.routes.len(), ROUTES_MAX);
        let ports: Vec<&str> = self.ports.iter().map(|port| port.name.as_str()).collect();
        let mut addresses = BTreeSet::new();
        for (position, route) in self.routes.iter().take(ROUTES_MAX).enumerate() {
            let here = format!("{at}/routes/{position}");
            route.check(&here, problems);
            if !route.move_to.is_empty() && (!is_name(&route.move_to) || route.move_to == self.name)
            {
                problems.add(format!("{here}/moveTo"), "must be the name of another workload");
            }

            let needs_port = route.redirect.is_none();
            if needs_port && ports.is_empty() {
                let message = "needs a port; add one such as `ports: [{name: http}]` to the spec";
                problems.add(format!("{here}/port"), message);
            } else if needs_port && !ports.contains(&self.port_of(route)) {
                let message = format!("must name one of the ports: {}", ports.join(", "));
                problems.add(format!("{here}/port"), message);
            }
            if !addresses.insert(route.address()) {
                problems.add(here, "another route has the same host and path, or TCP port");
            }
        }

        if self.routes.len() <= ROUTES_MAX {
            self.check_route_rules(at, problems);
        }
        if let Some(timeout) = &self.drain_timeout {
            span(problems, format!("{at}/drainTimeout"), timeout, 0);
        }
        if self.update.canary_traffic.is_some() && (self.canaries() == 0 || self.routes.is_empty())
        {
            problems
                .add(format!("{at}/update/canaryTraffic"), "needs `update.canary` and `routes`");
        }
    }
}
