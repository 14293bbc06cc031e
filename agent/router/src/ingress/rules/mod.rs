//! What a route does besides passing requests on. A route without such settings never comes here.
//!
//! # Invariants
//! - `ROUTER-3` A request reaches an instance only after it has passed each protection of its route. A protection that
//!   cannot be checked refuses it.

mod basic_auth;
mod compress;
mod forward_auth;
mod hashes;
pub(super) mod lookalike;
pub(super) mod sticky;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header,
    request::Parts,
    uri::{Authority, PathAndQuery},
};
use ipnet::IpNet;
use palisade_node_config::ingress::{self as plan, Backend, Passwords, Redirect};

pub(super) use self::{basic_auth::Verifier, compress::Gzip};
use super::{
    Shared,
    balance::Lease,
    client::Client,
    forward::Outbound,
    headers, path,
    reply::{self, Content, Refusal},
    table::{Options, Route},
};

pub(super) const NOT_ALLOWED: Refusal =
    Refusal::new(StatusCode::FORBIDDEN, "this route does not allow the client's address");
const INVALID: Refusal =
    Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "a setting of this route is invalid");

const MAINTENANCE_PAGE: &str = "<!doctype html>\n<html lang=\"en\">\n\
    <meta name=\"viewport\" content=\"width=device-width\">\n<title>Down for maintenance</title>\n\
    <h1>Down for maintenance</h1>\n<p>Please try again in a few minutes.</p>\n</html>\n";

/// The rules of a route, as far as they need preparing.
pub(super) struct Rules {
    allow: Option<Vec<IpNet>>,
    passwords: Option<Arc<Passwords>>,
    page: Option<Bytes>,
    /// `None` if one is invalid.
    response_headers: Option<Vec<(HeaderName, HeaderValue)>>,
    /// The [`alias`] of each header that forward auth sets on any route of the workload.
    reserved: Arc<BTreeSet<String>>,
}

/// Prepares the rules of one backend's routes.
pub(super) struct Compiler<'a> {
    passwords: BTreeMap<&'a String, Arc<Passwords>>,
    reserved: Arc<BTreeSet<String>>,
}

impl<'a> Compiler<'a> {
    pub(super) fn new(backend: &'a Backend) -> Self {
        let copied = backend.routes.iter().flat_map(|route| route.rules.copied_headers());
        let passwords = backend.passwords.iter().map(|(name, it)| (name, Arc::new(it.clone())));
        let reserved = Arc::new(copied.map(|name| alias(name)).collect());
        Self { passwords: passwords.collect(), reserved }
    }

    /// Nothing if the route needs no rules.
    pub(super) fn compile(&self, rules: &plan::Rules) -> Option<Arc<Rules>> {
        if rules.is_empty() && self.reserved.is_empty() {
            return None;
        }
        let network = |text: &String| text.parse().or(text.parse::<IpAddr>().map(IpNet::from)).ok();
        let header = |(name, value): (&String, &String)| {
            Some((name.parse().ok()?, value.trim().parse().ok()?))
        };
        let page = |html: &String| match html.as_str() {
            "" => Bytes::from(MAINTENANCE_PAGE),
            _ => Bytes::from(html.clone()),
        };
        let passwords = rules.basic_auth.as_ref().and_then(|it| self.passwords.get(&it.secret));
        Some(Arc::new(Rules {
            allow: rules.allow.as_ref().map(|all| all.iter().filter_map(network).collect()),
            passwords: passwords.cloned(),
            page: rules.maintenance.as_ref().map(page),
            response_headers: rules.response_headers.iter().map(header).collect(),
            reserved: self.reserved.clone(),
        }))
    }
}

impl Rules {
    /// Whether the allow list admits a client, whose address may be unknown.
    pub(super) fn allows(&self, address: Option<IpAddr>) -> bool {
        let has = |network: &IpNet| address.is_some_and(|it| network.contains(&it.to_canonical()));
        self.allow.as_ref().is_none_or(|networks| networks.iter().any(has))
    }
}

/// What header names have in common that a CGI-style server cannot tell apart, such as `Remote-User` and `remote_user`.
fn alias(name: &str) -> String {
    name.to_ascii_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "-")
}

/// Removes the headers whose [`alias`] matches.
fn remove_aliases(headers: &mut HeaderMap, matches: impl Fn(&str) -> bool) {
    let names = headers.keys().filter(|name| matches(&alias(name.as_str())));
    for name in Vec::from_iter(names.cloned()) {
        headers.remove(name);
    }
}

/// The client's address. Nothing if a trusted proxy names a client that cannot be read: the proxy's must not stand in.
fn address(headers: &HeaderMap, client: &Client, options: &Options) -> Option<IpAddr> {
    let origin = headers::origin(headers, client.peer, options);
    let mut hops = headers::items(headers, &headers::FORWARDED_FOR);
    // A workload that calls through the load balancer appears as a hop, and must not name a client.
    let nearest =
        headers::items(headers, &headers::FORWARDED_FOR).rev().map_while(headers::address);
    let mut between = nearest.map(|hop| hop.to_canonical()).take_while(|hop| options.trusts(*hop));
    if options.trusts(client.peer)
        && between.any(|hop| hop != origin && options.may_be_workload(hop))
    {
        return None;
    }
    (!options.trusts(origin) || hops.all(|hop| headers::address(hop).is_some())).then_some(origin)
}

/// One request to a route with rules, as the client sent it.
pub(super) struct Visit {
    route: Arc<Route>,
    rules: Arc<Rules>,
    address: Option<IpAddr>,
    is_https: bool,
    authority: Authority,
    target: PathAndQuery,
    accepts_gzip: bool,
    /// It asks whether its compressed copy is current.
    has_gzip: bool,
    /// The value of its sticky cookie.
    pin: Option<u64>,
    /// Headers to add to the response.
    added: Vec<(HeaderName, HeaderValue)>,
}

impl Visit {
    /// Nothing if the route has no rules.
    pub(super) fn new(
        route: &Arc<Route>,
        (head, authority): (&Parts, &Authority),
        client: &Client,
        options: &Options,
    ) -> Option<Box<Self>> {
        Some(Box::new(Self {
            rules: route.rules.clone()?,
            route: route.clone(),
            address: address(&head.headers, client, options),
            is_https: headers::is_https(&head.headers, client, options),
            authority: authority.clone(),
            target: head.uri.path_and_query().cloned().unwrap_or(PathAndQuery::from_static("/")),
            accepts_gzip: head.method != Method::HEAD && compress::is_accepted(&head.headers),
            has_gzip: false,
            pin: sticky::pin(route, &head.headers),
            added: vec![],
        }))
    }

    /// `ROUTER-3` Returns the response, unless the request may go to an instance.
    pub(super) async fn admit(
        &mut self,
        shared: &Shared,
        request: &mut Outbound,
    ) -> Result<Option<Response<Content>>, Refusal> {
        let route = self.route.clone();
        let spec = &route.spec.rules;
        self.rules.response_headers.as_ref().ok_or(INVALID)?;
        if !self.rules.allows(self.address) {
            return Err(NOT_ALLOWED);
        }
        if let Some(page) = &self.rules.page {
            return Ok(Some(maintenance(page.clone())));
        }
        if let Some(auth) = &spec.basic_auth {
            basic_auth::check(self, &shared.verifier, &request.headers).await?;
            if auth.strip_header {
                request.headers.remove(header::AUTHORIZATION);
            }
        }
        let reserved = &self.rules.reserved;
        if !reserved.is_empty() {
            remove_aliases(&mut request.headers, |name| {
                !is_credential(name) && reserved.contains(name)
            });
        }
        if let Some(auth) = &spec.forward_auth
            && let Some(denial) = forward_auth::check(self, auth, shared, request).await?
        {
            return Ok(Some(denial));
        }
        self.has_gzip = spec.compress && compress::unmark_tags(&mut request.headers);
        request.pin = self.pin;
        if let Some(redirect) = &spec.redirect {
            return self.redirect(redirect).map(Some);
        }
        let lacks_slash =
            spec.add_slash && self.target.path() == route.spec.path.trim_end_matches('/');
        lacks_slash.then(|| self.add_slash()).transpose()
    }

    /// The redirect is temporary, so that no browser remembers it after the setting is gone.
    fn add_slash(&self) -> Result<Response<Content>, Refusal> {
        let query = self.target.query().map(|query| format!("?{query}")).unwrap_or_default();
        moved(StatusCode::TEMPORARY_REDIRECT, format!("{}/{query}", self.target.path()))
    }

    fn redirect(&self, redirect: &Redirect) -> Result<Response<Content>, Refusal> {
        let rest = path::after_prefix(self.target.as_str(), &self.route.spec.path);
        let (to, rest) = (&redirect.to, rest.filter(|_| redirect.keep_path).unwrap_or_default());
        // To a browser, a path that starts with two slashes names another host.
        let url = match rest.starts_with('/') {
            true => {
                format!("{}/{}", to.trim_end_matches('/'), rest.trim_start_matches(['/', '\\']))
            }
            false => format!("{to}{rest}"),
        };
        moved(StatusCode::from_u16(redirect.status).map_err(|_| INVALID)?, url)
    }

    pub(super) fn served_by(&mut self, lease: &Lease) {
        let pin = lease.0.pin;
        if self.route.spec.rules.sticky && self.pin != Some(pin) {
            let cookie = sticky::cookie(&self.route, pin, self.is_https);
            self.added.extend(cookie.map(|value| (header::SET_COOKIE, value)));
        }
    }

    /// Changes a response, whether an instance or the proxy made it.
    pub(super) fn finish(&mut self, response: &mut Response<Content>) {
        let is_own_error =
            matches!(response.body(), Content::Text(_)) && response.status().as_u16() >= 400;
        let headers = response.headers_mut();
        for (name, value) in self.rules.response_headers.iter().flatten() {
            match value.is_empty() {
                true => headers.remove(name),
                false => headers.insert(name, value.clone()),
            };
        }
        for (name, value) in self.added.drain(..) {
            headers.append(name, value);
        }
        // The route's own `Cache-Control` must not make a refusal or the maintenance page last.
        if is_own_error {
            headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        }
        if self.has_gzip && self.accepts_gzip && response.status() == StatusCode::NOT_MODIFIED {
            compress::mark_tag(response.headers_mut());
        }
        if self.route.spec.rules.compress {
            compress::apply(response, self.accepts_gzip);
        }
    }
}

/// Whether a header holds a proof that its reader verifies, and not a claim that it trusts.
fn is_credential(name: &str) -> bool {
    matches!(name, "authorization" | "cookie")
}

fn moved(status: StatusCode, url: String) -> Result<Response<Content>, Refusal> {
    let mut response = reply::text(status, "moved\n".to_owned());
    response.headers_mut().insert(header::LOCATION, url.try_into().map_err(|_| INVALID)?);
    Ok(response)
}

fn maintenance(page: Bytes) -> Response<Content> {
    let mut response = Response::new(Content::Text(page));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    headers.insert(header::RETRY_AFTER, HeaderValue::from_static("60"));
    response
}
