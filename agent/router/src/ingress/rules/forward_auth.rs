//! Forward authentication: another workload decides about each request.
//!
//! The proxy finds that workload in its own table, among the tenant's routes. It resolves no name and follows no
//! redirect, so a tenant reaches only its own instances this way.

use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use palisade_node_config::ingress::ForwardAuth;
use tokio::time::timeout;

use super::{Content, INVALID, Outbound, Refusal, Shared, Visit, alias, remove_aliases};
use crate::ingress::upload::Upload;

const NO_ROUTE: Refusal =
    Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "the authentication service has no route");
const NO_RESPONSE: Refusal =
    Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "the authentication service did not respond");

/// Returns the service's response if it denies the request. Otherwise gives the request the service's headers.
pub(super) async fn check(
    visit: &mut Visit,
    auth: &ForwardAuth,
    shared: &Shared,
    request: &mut Outbound,
) -> Result<Option<Response<Content>>, Refusal> {
    let question = question(visit, auth, shared, request)?;
    let exchange = timeout(shared.limits.forward_auth, question.send(shared)).await;
    let exchange = exchange.ok().and_then(Result::ok).filter(|it| !it.is_upgrade());
    let response = exchange.ok_or(NO_RESPONSE)?.into_response();
    if !response.status().is_success() {
        visit.added.push((header::CACHE_CONTROL, HeaderValue::from_static("no-store")));
        return Ok(Some(response));
    }
    let (head, body) = response.into_parts();
    body.discard();
    let copied = Vec::from_iter(auth.copy_headers.iter().map(|name| alias(name)));
    remove_aliases(&mut request.headers, |name| copied.iter().any(|one| one == name));
    for (name, value) in &head.headers {
        if auth.copy_headers.iter().any(|one| one.eq_ignore_ascii_case(name.as_str())) {
            request.headers.append(name, value.clone());
        }
        // The service may have renewed its session.
        if name == header::SET_COOKIE {
            visit.added.push((name.clone(), value.clone()));
        }
    }
    Ok(None)
}

fn question(
    visit: &Visit,
    auth: &ForwardAuth,
    shared: &Shared,
    request: &Outbound,
) -> Result<Outbound, Refusal> {
    let (host, path) = auth.route.split_at(auth.route.find('/').ok_or(INVALID)?);
    let route = shared.table.read().route(host, path.as_bytes()).map(|it| it.choose(|_| ()));
    // A less specific route leads to another program, which may respond to anything with 200.
    let route = route.filter(|it| it.spec.host == host && it.spec.path == path);
    let route = route.filter(|it| it.stats.tenant == visit.route.stats.tenant).ok_or(NO_ROUTE)?;
    let (mut headers, http2) = (describe(visit, request)?, route.spec.http2);
    let uri = match (http2, route.spec.backend_tls) {
        (true, true) => format!("https://{host}{}", auth.path),
        (true, false) => format!("http://{host}{}", auth.path),
        (false, _) => {
            headers.insert(header::HOST, host.parse().map_err(|_| INVALID)?);
            auth.path.clone()
        }
    };
    Ok(Outbound {
        tls: route.spec.backend_tls.then(|| host.into()),
        route,
        method: Method::GET,
        uri: uri.parse().map_err(|_| INVALID)?,
        headers,
        body: Upload::default(),
        http2,
        upgrade: None,
        pin: None,
    })
}

/// The request's headers, and what it asks for. Not even a trusted proxy can set that, as it may pass on a client's.
fn describe(visit: &Visit, request: &Outbound) -> Result<HeaderMap, Refusal> {
    let mut headers = request.headers.clone();
    remove_aliases(&mut headers, |name| {
        matches!(name, "host" | "connection" | "upgrade" | "te" | "trailer" | "forwarded")
            || matches!(name, "content-length" | "transfer-encoding" | "range" | "x-real-ip")
            || ["if-", "x-original-", "x-forwarded-"].iter().any(|start| name.starts_with(start))
    });
    let mut host = visit.authority.host().trim_end_matches('.').to_ascii_lowercase();
    host.extend(visit.authority.port_u16().map(|port| format!(":{port}")));
    let address = visit.address.ok_or(super::NOT_ALLOWED)?.to_string();
    for (name, value) in [
        ("x-forwarded-method", request.method.as_str()),
        ("x-forwarded-proto", if visit.is_https { "https" } else { "http" }),
        ("x-forwarded-host", &host),
        ("x-forwarded-uri", visit.target.as_str()),
        ("x-forwarded-for", &address),
        ("x-real-ip", &address),
    ] {
        headers.insert(name, value.parse().map_err(|_| INVALID)?);
    }
    Ok(headers)
}
