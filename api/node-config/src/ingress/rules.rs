//! What a route does besides passing requests on.

use std::{collections::BTreeMap, ops::Not};

use serde::{Deserialize, Serialize};

/// Headers that describe the connection or the body's form.
const RESERVED_HEADERS: &str = "connection content-encoding content-length content-range expect host keep-alive \
    proxy-connection te trailer transfer-encoding upgrade";

/// The settings of a route that concern its clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Rules {
    /// Only clients with these addresses, or in these networks, are served.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow: Option<Vec<String>>,
    /// Requests need a password.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub basic_auth: Option<BasicAuth>,
    /// Requests need the consent of another route's workload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forward_auth: Option<ForwardAuth>,
    /// Requests get this HTML page, or if it is empty a built-in one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<String>,
    /// Requests get a redirect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redirect: Option<Redirect>,
    /// A request for the route's own path is redirected to that path with a slash.
    #[serde(skip_serializing_if = "Not::not")]
    pub add_slash: bool,
    /// A cookie keeps each client with one instance.
    #[serde(skip_serializing_if = "Not::not")]
    pub sticky: bool,
    /// Set on each response. An empty value removes the header.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub response_headers: BTreeMap<String, String>,
    /// Text responses are compressed.
    #[serde(skip_serializing_if = "Not::not")]
    pub compress: bool,
}

/// Where a route's passwords are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BasicAuth {
    /// The key in [`Backend::passwords`](super::Backend::passwords). Without that entry, nobody is served.
    pub secret: String,
    /// The instance does not get the `Authorization` header.
    pub strip_header: bool,
}

/// Who decides about a route's requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ForwardAuth {
    /// The host and path of a route of the same tenant, such as `auth.example.com/`.
    pub route: String,
    /// The path and query that its instance gets.
    pub path: String,
    /// The headers of its response that replace those of the request.
    pub copy_headers: Vec<String>,
}

/// Where a route sends its clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Redirect {
    /// A URL or a path.
    pub to: String,
    /// The response's status.
    pub status: u16,
    /// The path below the route's, and the query, are appended.
    pub keep_path: bool,
}

impl Rules {
    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether only some clients are served.
    #[must_use]
    pub fn is_guarded(&self) -> bool {
        self.allow.is_some() || self.basic_auth.is_some() || self.forward_auth.is_some()
    }

    /// The request headers that only forward auth may set.
    #[must_use]
    pub fn copied_headers(&self) -> &[String] {
        self.forward_auth.as_ref().map_or(&[], |auth| &auth.copy_headers)
    }
}

/// Why a route cannot set a header of this name. Nothing if it can.
#[must_use]
pub fn header_problem(name: &str) -> Option<&'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if !(1..=100).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return Some("must be a header name, such as X-Frame-Options");
    }
    let is_reserved = RESERVED_HEADERS.split(' ').any(|one| one.eq_ignore_ascii_case(name));
    is_reserved.then_some("is a header that the ingress manages itself; remove it")
}

/// Encodes routes so that a reader that ignores their rules cannot serve them.
///
/// Such a route names a port that no target has. It still holds its host and path, so its requests get 503 and do not
/// reach a less specific route. Only a reader that sees the rules restores the port. A router can outlive any upgrade,
/// and gets routes from its agent, from the stored table, and from its successor.
pub(super) mod closed {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{super::Route, Rules};

    /// No port's name has it.
    const MARK: char = '!';

    fn needs_rules(route: &Route, all: &[Route]) -> bool {
        let Rules { maintenance, redirect, response_headers, .. } = &route.rules;
        // Other spellings of a guarded path, and forged headers, would pass through the routes beside it.
        let guards = |other: &Route| {
            other.rules.is_guarded() && (&other.host, other.tcp) == (&route.host, route.tcp)
                || route.tcp == 0 && !other.rules.copied_headers().is_empty()
        };
        route.backend_tls
            || maintenance.is_some()
            || redirect.is_some()
            || !response_headers.is_empty()
            || all.iter().any(guards)
    }

    pub(crate) fn serialize<S: Serializer>(
        routes: &[Route],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut closed = routes.to_vec();
        for route in closed.iter_mut().filter(|route| needs_rules(route, routes)) {
            route.port.insert(0, MARK);
        }
        closed.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<Route>, D::Error> {
        let mut routes = Vec::<Route>::deserialize(deserializer)?;
        for at in 0..routes.len() {
            if routes[at].port.starts_with(MARK) && needs_rules(&routes[at], &routes) {
                routes[at].port.remove(0);
            }
        }
        Ok(routes)
    }
}
