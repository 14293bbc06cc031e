//! What a route does besides passing requests on: the types of those settings, and their checks.

use std::{collections::BTreeSet, net::IpAddr};

use palisade_contract::{Problems, id::is_name, input::pointer_segment};
use palisade_node_config::ingress::{Rules, header_problem};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use super::{RouteEntry, WorkloadSpec, check::at_most, host_problem};

const NETWORKS_MAX: usize = 500;
const HEADERS_MAX: usize = 32;
const HEADER_BYTES_MAX: usize = 16 * 1024;
const URL_BYTES_MAX: usize = 2000;
const PAGE_BYTES_MAX: usize = 32 * 1024;
/// Of all routes of a workload. These keep its row, and its message to ingress nodes, within their sizes.
const RULES_BYTES_MAX: usize = 64 * 1024;
const SECRETS_MAX: usize = 8;

/// A redirect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RedirectSpec {
    /// A URL such as `https://example.com`, or a path on the same host such as `/new`.
    pub to: String,
    /// 301, 302, 303, 307 or 308. Default: 308, which is permanent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// Append the path below the route's `path`, and the query. Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_path: Option<bool>,
}

/// HTTP basic authentication.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BasicAuthSpec {
    /// The name of a secret that holds an htpasswd file.
    pub secret: String,
    /// Remove the `Authorization` header before the instance gets the request. Default: false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub strip_header: bool,
}

/// Authentication by another workload, such as Authelia or OAuth2 Proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ForwardAuthSpec {
    /// The host and path of a route of that workload, such as `auth.example.com`. It must belong to the same tenant.
    pub route: String,
    /// The path and query at which its instances check a request, such as `/api/authz/forward-auth`.
    pub path: String,
    /// Headers to copy from its response to the request, such as `Remote-User`. Clients cannot set them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copy_headers: Vec<String>,
}

/// Reads null as an empty setting, which is refused. So `allow:` with its lines commented out does not open a route.
pub(super) fn not_null<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    Ok(Some(Option::deserialize(deserializer)?.unwrap_or_default()))
}

fn is_network(text: &str) -> bool {
    let (address, bits) = text.split_once('/').unwrap_or((text, "0"));
    let bits = bits.parse::<u8>().ok().filter(|number| number.to_string() == bits);
    address.parse::<IpAddr>().ok().zip(bits).is_some_and(|(address, bits)| {
        address == address.to_canonical() && bits <= if address.is_ipv4() { 32 } else { 128 }
    })
}

fn is_url_text(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"\"<>\\^`{|}".contains(&byte);
    text.len() <= URL_BYTES_MAX && text.bytes().all(is_allowed)
}

fn is_below(path: &str, prefix: &str) -> bool {
    let rest = path.strip_prefix(prefix.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', '?', '#']))
}

impl RedirectSpec {
    /// The host and port of `to`, which are empty for a path, and what follows them. Nothing if it is neither.
    fn target(&self) -> Option<(&str, &str)> {
        let to = Some(self.to.as_str()).filter(|to| is_url_text(to))?;
        let Some(rest) = to.strip_prefix("https://").or(to.strip_prefix("http://")) else {
            return (to.starts_with('/') && !to.starts_with("//")).then_some(("", to));
        };
        let (host, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._[:]".contains(&byte);
        (!host.is_empty() && host.bytes().all(is_allowed)).then_some((host, path))
    }

    fn check(&self, at: &str, problems: &mut Problems) {
        if self.target().is_none() {
            let rule = "must be a URL such as https://example.com or a path such as /new, of at most \
                        2000 bytes, with no placeholders; percent-encode spaces and special characters";
            problems.add(format!("{at}/to"), rule);
        } else if self.keep_path != Some(false) && self.to.contains(['?', '#']) {
            problems.add(format!("{at}/to"), "can have `?` or `#` only with `keepPath: false`");
        }
        if !matches!(self.status, None | Some(301..=303 | 307 | 308)) {
            problems.add(format!("{at}/status"), "must be 301, 302, 303, 307 or 308");
        }
    }
}

impl ForwardAuthSpec {
    /// The [`RouteEntry::address`] of its `route`.
    #[must_use]
    pub fn address(&self) -> String {
        let (host, path) = self.route.split_once('/').unwrap_or((&self.route, ""));
        format!("{}/{}", host.to_ascii_lowercase(), path.trim_end_matches('/'))
    }

    fn check(&self, at: &str, problems: &mut Problems) {
        let (host, path) = self.route.split_once('/').unwrap_or((&self.route, ""));
        if host_problem(host).is_some()
            || host.starts_with('*')
            || !super::routes::is_path(&format!("/{path}"))
        {
            let rule = "must be the host and path of a route, such as auth.example.com or \
                        example.com/oauth2, with no scheme, port or wildcard";
            problems.add(format!("{at}/route"), rule);
        }
        if !self.path.starts_with('/') || self.path.contains('#') || !is_url_text(&self.path) {
            problems.add(
                format!("{at}/path"),
                "must be a path such as /verify, with or without a query",
            );
        }

        at_most(problems, format!("{at}/copyHeaders"), self.copy_headers.len(), HEADERS_MAX);
        for (position, name) in self.copy_headers.iter().take(HEADERS_MAX).enumerate() {
            if let Some(problem) = header_problem(name) {
                problems.add(format!("{at}/copyHeaders/{position}"), problem);
            }
        }
    }
}

impl RouteEntry {
    /// Takes the protections that a newer version of it has, and keeps its others.
    pub fn protect_as(&mut self, newer: &Self) {
        // Credentials that come with TLS are never asked for without it.
        let is_new = (newer.basic_auth.is_some() && newer.basic_auth != self.basic_auth)
            || (newer.forward_auth.is_some() && newer.forward_auth != self.forward_auth);
        if is_new && newer.has_tls() {
            self.tls = newer.tls;
        }
        self.allow = newer.allow.clone().or(self.allow.take());
        self.basic_auth = newer.basic_auth.clone().or(self.basic_auth.take());
        self.forward_auth = newer.forward_auth.clone().or(self.forward_auth.take());
    }

    /// The name of a protection that it would lose if `other` took its place (`ING-9`).
    #[must_use]
    pub fn protection_missing_from(&self, other: &Self) -> Option<&'static str> {
        if !self.is_guarded() || palisade_state::planted::named("protection-not-compared") {
            return None;
        }

        let fields = |route: &Self| {
            [
                route.allow.as_ref().map(|_| "allow"),
                route.basic_auth.as_ref().map(|_| "basicAuth"),
                route.forward_auth.as_ref().map(|_| "forwardAuth"),
            ]
        };
        let kept = fields(other);
        fields(self).into_iter().flatten().find(|field| !kept.contains(&Some(*field)))
    }

    /// Whether it serves only some clients.
    #[must_use]
    pub fn is_guarded(&self) -> bool {
        self.allow.is_some() || self.basic_auth.is_some() || self.forward_auth.is_some()
    }

    /// Whether it has rules, a maintenance page or TLS to its instances.
    #[must_use]
    pub fn has_rules(&self) -> bool {
        self.backend_tls || !self.maintenance_page.is_empty() || !self.rules().is_empty()
    }

    /// Its settings as routers get them.
    #[must_use]
    pub fn rules(&self) -> Rules {
        let mut rules = Rules {
            add_slash: self.add_slash,
            sticky: self.sticky,
            compress: self.compress,
            allow: self.allow.clone(),
            response_headers: self.response_headers.clone(),
            maintenance: self.maintenance.then(|| self.maintenance_page.clone()),
            ..Default::default()
        };

        if let Some(spec) = &self.basic_auth {
            let auth = rules.basic_auth.insert(Default::default());
            auth.secret = spec.secret.clone();
            auth.strip_header = spec.strip_header;
        }
        if let Some(spec) = &self.forward_auth {
            let auth = rules.forward_auth.insert(Default::default());
            auth.route = spec.address();
            auth.path = spec.path.clone();
            auth.copy_headers.clone_from(&spec.copy_headers);
        }
        if let Some(spec) = &self.redirect {
            let redirect = rules.redirect.insert(Default::default());
            redirect.to = spec.to.clone();
            redirect.status = spec.status.unwrap_or(308);
            redirect.keep_path = spec.keep_path != Some(false);
        }
        rules
    }

    fn check_rules(&self, at: &str, problems: &mut Problems) {
        if let Some(allow) = &self.allow {
            at_most(problems, format!("{at}/allow"), allow.len(), NETWORKS_MAX);
            if allow.is_empty() {
                problems.add(format!("{at}/allow"), "must list an address; remove it to allow all");
            }
            if let Some(position) = allow.iter().position(|text| !is_network(text)) {
                let rule =
                    "must be an IP address, or a network such as 10.0.0.0/8 or 2001:db8::/32";
                problems.add(format!("{at}/allow/{position}"), rule);
            }
        }

        if self.basic_auth.as_ref().is_some_and(|auth| !is_name(&auth.secret)) {
            let rule = "must be the name of a secret; store the file with `palisade secret set`";
            problems.add(format!("{at}/basicAuth/secret"), rule);
        }
        if let Some(auth) = &self.forward_auth {
            auth.check(&format!("{at}/forwardAuth"), problems);
        }

        if let Some(redirect) = &self.redirect {
            redirect.check(&format!("{at}/redirect"), problems);
            let flags = [self.strip_path, self.http2, self.backend_tls, self.sticky];
            if !self.port.is_empty() || flags.contains(&true) {
                let rule = "a route with `redirect` reaches no instance; remove `port`, `stripPath`, \
                            `http2`, `backendTls` and `sticky`";
                problems.add(at, rule);
            }
        }

        if self.maintenance_page.len() > PAGE_BYTES_MAX {
            let rule = format!("must have at most {PAGE_BYTES_MAX} bytes");
            problems.add(format!("{at}/maintenancePage"), rule);
        }
        self.check_headers(&format!("{at}/responseHeaders"), problems);
    }

    fn check_headers(&self, at: &str, problems: &mut Problems) {
        at_most(problems, at.to_owned(), self.response_headers.len(), HEADERS_MAX);
        if self.response_headers.values().map(String::len).sum::<usize>() > HEADER_BYTES_MAX {
            problems.add(at, format!("must have at most {HEADER_BYTES_MAX} bytes together"));
        }

        let mut names = BTreeSet::new();
        for (name, value) in self.response_headers.iter().take(HEADERS_MAX) {
            let problem = match header_problem(name) {
                Some(problem) => problem,
                None if value.trim().contains(char::is_control) => "must be one line of text",
                None if !names.insert(name.to_ascii_lowercase()) => "is listed twice",
                None => continue,
            };
            problems.add(format!("{at}/{}", pointer_segment(name)), problem);
        }
    }
}

impl WorkloadSpec {
    /// The secrets that its routes name, each with its route's position. Only ingress nodes get them.
    pub fn route_secrets(&self) -> impl Iterator<Item = (usize, &str)> {
        let routes = self.routes.iter().enumerate();
        routes.filter_map(|(at, route)| Some((at, route.basic_auth.as_ref()?.secret.as_str())))
    }

    /// The route of this spec that a redirect leads to. Those of other workloads do not count: they can go at any time.
    fn redirected_to(&self, route: &RouteEntry) -> Option<&RouteEntry> {
        let redirect = route.redirect.as_ref()?;
        let (host, path) = redirect.target()?;
        let host = if host.is_empty() { &route.host } else { host };
        let all = self.routes.iter().filter(|other| other.host.eq_ignore_ascii_case(host));
        all.filter(|other| is_below(path, other.path())).max_by_key(|other| other.path().len())
    }

    /// Call it only for a spec that has no more routes than the limit.
    pub(super) fn check_route_rules(&self, at: &str, problems: &mut Problems) {
        for (position, route) in self.routes.iter().enumerate() {
            let here = format!("{at}/routes/{position}");
            route.check_rules(&here, problems);
            let mut hops = std::iter::successors(Some(route), |route| self.redirected_to(route));
            if hops.nth(self.routes.len()).is_some() {
                let rule = "redirects in a circle, as a route matches all paths below its own; add a route \
                            for the target, or move the redirect to the workload that has one. HTTP is \
                            redirected to HTTPS without a setting";
                problems.add(format!("{here}/redirect/to"), rule);
            }
        }

        let ruled = self.routes.iter().filter(|route| route.has_rules());
        let bytes: usize = ruled.map(|route| serde_json::json!(route).to_string().len()).sum();
        if bytes > RULES_BYTES_MAX {
            let rule = format!("their settings have {bytes} bytes; the limit is {RULES_BYTES_MAX}");
            problems.add(format!("{at}/routes"), rule);
        }
        if BTreeSet::from_iter(self.route_secrets().map(|(_, name)| name)).len() > SECRETS_MAX {
            problems.add(format!("{at}/routes"), format!("can name at most {SECRETS_MAX} secrets"));
        }
    }
}
