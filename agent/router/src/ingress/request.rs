//! Decides what happens to a request: an error, a redirect, an ACME response, or an instance.

use std::{
    borrow::Cow,
    convert::Infallible,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use http::{
    HeaderValue, Method, Request, Response, StatusCode, Uri, Version, header,
    request::Parts,
    uri::{Authority, PathAndQuery, Scheme},
};
use hyper::body::{Body, Incoming};

use super::{
    client::Client,
    forward::Outbound,
    headers, path,
    record::{Entry, Record},
    reply::{self, Content, Refusal, Reply},
    rules::{Visit, lookalike, sticky},
    table::{Options, Route},
    upload::Upload,
};

const CHALLENGES: &str = "/.well-known/acme-challenge/";

const WRONG_NAME: Refusal = Refusal::new(
    StatusCode::MISDIRECTED_REQUEST,
    "the request's host differs from the name in the TLS handshake",
);
const PLAIN_ONLY: Refusal =
    Refusal::new(StatusCode::NOT_FOUND, "this route is served over plain HTTP only");
const UNSAFE_PATH: Refusal = Refusal::bad_request("the path has a . or .. segment, or a NUL");
const AMBIGUOUS_PATH: Refusal =
    Refusal::bad_request("the path matches its route only after decoding or removing characters");
const BAD_TARGET: Refusal = Refusal::bad_request("the request's target must be a path");

enum Decision {
    Forward(Arc<Route>, Authority),
    Respond(Response<Content>),
}

/// What is left to do once the request has been read.
enum Next {
    Send(Outbound),
    Respond(Response<Content>),
}

/// Not an `async fn`: the request counts as open from this call on.
pub(super) fn handle(
    client: Arc<Client>,
    request: Request<Incoming>,
) -> impl Future<Output = Result<Response<Reply>, Infallible>> {
    let mut record = Record::new(client.shared.unrouted.clone(), Some(client.clone()));
    let (http1, head_only) =
        (request.version() < Version::HTTP_2, request.method() == Method::HEAD);
    if !request.body().is_end_stream() {
        client.activity.unread.fetch_add(1, Relaxed);
    }
    let length = request.body().size_hint().exact();
    let request = request.map(|body| Upload::new(body, &client));
    // A gRPC client may wait for the response before it ends its stream.
    let lingers = !http1 && !request.body().is_empty() && !headers::is_grpc(request.headers());
    let mut unread = lingers.then(|| request.body().clone());
    let mut visit = None;
    let mut next = prepare(&client, (request, length), &mut record, &mut visit);
    async move {
        if let (Some(visit), Ok(Next::Send(outbound))) = (&mut visit, &mut next) {
            let verdict = Box::pin(visit.admit(&client.shared, outbound)).await;
            if let Some(response) = verdict.transpose() {
                next = response.map(Next::Respond);
            }
        }
        let result = match next {
            Ok(Next::Send(mut outbound)) => match outbound.send(&client.shared).await {
                Ok(exchange) => {
                    unread = None;
                    record.served_by(&exchange.lease);
                    visit.iter_mut().for_each(|visit| visit.served_by(&exchange.lease));
                    match (exchange.is_upgrade(), outbound.upgrade.take()) {
                        (false, _) => Ok(exchange.into_response()),
                        (true, None) => Err(Refusal::BAD_RESPONSE),
                        (true, Some(upgrade)) => {
                            record.respond(StatusCode::SWITCHING_PROTOCOLS);
                            let mut response = exchange.into_tunnel(upgrade, record);
                            visit.iter_mut().for_each(|visit| visit.finish(&mut response));
                            return Ok(response.map(|content| Reply { content, record: None }));
                        }
                    }
                }
                Err(refusal) => Err(refusal),
            },
            Ok(Next::Respond(response)) => Ok(response),
            Err(refusal) => Err(refusal),
        };
        let mut response = result.unwrap_or_else(|refusal| {
            record.error = Some(refusal.reason);
            refusal.response()
        });
        visit.iter_mut().for_each(|visit| visit.finish(&mut response));
        let own = matches!(response.body(), Content::Text(_));
        if own && head_only {
            *response.body_mut() = Content::default();
        }
        if http1 && (client.is_closing() || own && client.activity.unread.load(Relaxed) > 0) {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        record.respond(response.status());
        if let Some(body) = unread {
            Box::pin(body.discard()).await;
        }
        Ok(response.map(|content| Reply { content, record: Some(record) }))
    }
}

fn prepare(
    client: &Arc<Client>,
    (request, length): (Request<Upload>, Option<u64>),
    record: &mut Record,
    visit: &mut Option<Box<Visit>>,
) -> Result<Next, Refusal> {
    let (mut head, body) = request.into_parts();
    let options = client.shared.table.read().options.clone();
    record.entry = options.access_log.then(|| Entry::http(client, &head, &options));
    headers::check_framing(&head.headers, length)?;
    match decide(client, &mut head, &options, record)? {
        Decision::Respond(response) => Ok(Next::Respond(response)),
        Decision::Forward(route, authority) => {
            *visit = Visit::new(&route, (&head, &authority), client, &options);
            rewrite(client, (head, body), route, authority, &options).map(Next::Send)
        }
    }
}

fn decide(
    client: &Client,
    head: &mut Parts,
    options: &Options,
    record: &mut Record,
) -> Result<Decision, Refusal> {
    if head.method == Method::CONNECT {
        return Err(Refusal::new(StatusCode::NOT_IMPLEMENTED, "CONNECT is not supported"));
    }
    let authority = headers::authority(&head.uri, &head.headers)?;
    let mut host = Cow::Borrowed(authority.host().strip_suffix('.').unwrap_or(authority.host()));
    if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
        host.to_mut().make_ascii_lowercase();
    }
    if client.tls_name.as_ref().is_some_and(|name| !name.is_empty() && *name != host) {
        return Err(WRONG_NAME);
    }
    let path = head.uri.path();
    if !path.starts_with('/') {
        return Err(BAD_TARGET);
    }
    let normal = path::normalise(path);
    if !path::is_safe(&normal) {
        return Err(UNSAFE_PATH);
    }
    let suits = |it: &Route| {
        (it.spec.plain == client.tls_name.is_none(), sticky::preference(it, &head.headers))
    };
    let table = client.shared.table.read();
    let route = table.route(&host, &normal).map(|it| it.choose(suits));
    if let Some(route) = &route
        && let Some(guarded) = table.guarded.get(&route.spec.host)
    {
        record.stats = route.stats.clone();
        lookalike::check(guarded, route, path, &mut head.headers)?;
    }
    drop(table);
    let (tls, plain) = (client.tls_name.is_some(), route.as_ref().is_some_and(|it| it.spec.plain));
    let token = if tls { None } else { challenge_token(head) };
    if let Some(token) = token.filter(|_| !plain && !options.thumbprint.is_empty()) {
        let proof = format!("{token}.{}", options.thumbprint);
        return Ok(Decision::Respond(reply::text(StatusCode::OK, proof)));
    }
    let route = route.ok_or(Refusal::NO_ROUTE)?;
    record.stats = route.stats.clone();
    record.request = head.uri.path_and_query().map(|target| (head.method.clone(), target.clone()));
    path::after_prefix(path, &route.spec.path).ok_or(AMBIGUOUS_PATH)?;
    // No password is asked for over plain HTTP.
    let token = token.filter(|_| !route.spec.rules.is_guarded());
    match (tls, plain) {
        (true, true) => Err(PLAIN_ONLY),
        (false, false) if token.is_none() && !headers::is_https(&head.headers, client, options) => {
            redirect(&host, &head.uri, options).map(Decision::Respond)
        }
        _ => Ok(Decision::Forward(route, authority)),
    }
}

/// The token of an ACME HTTP-01 challenge.
fn challenge_token(head: &Parts) -> Option<&str> {
    let token = head.uri.path().strip_prefix(CHALLENGES)?;
    let base64url = token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    (head.method == Method::GET && base64url && (1..=256).contains(&token.len())).then_some(token)
}

fn redirect(host: &str, uri: &Uri, options: &Options) -> Result<Response<Content>, Refusal> {
    let target = uri.path_and_query().map_or("/", PathAndQuery::as_str);
    let url = match options.https_port {
        443 => format!("https://{host}{target}"),
        port => format!("https://{host}:{port}{target}"),
    };
    let mut response = reply::text(StatusCode::PERMANENT_REDIRECT, "use HTTPS\n".to_owned());
    response.headers_mut().insert(header::LOCATION, url.try_into().map_err(|_| BAD_TARGET)?);
    Ok(response)
}

fn rewrite(
    client: &Arc<Client>,
    (mut head, body): (Parts, Upload),
    route: Arc<Route>,
    authority: Authority,
    options: &Options,
) -> Result<Outbound, Refusal> {
    let mut headers = head.headers;
    let protocol = headers::upgrade(&headers).filter(|_| body.is_empty());
    let upgrade = protocol.as_ref().and_then(|_| head.extensions.remove());
    let http2 = upgrade.is_none() && (route.spec.http2 || headers::is_grpc(&headers));
    let host = match headers.get(header::HOST) {
        Some(host) => host.clone(),
        None => HeaderValue::from_str(authority.as_str()).map_err(|_| BAD_TARGET)?,
    };
    let length = body.length();
    headers::reframe(&mut headers, length, http2);
    headers::set_forwarding(&mut headers, client, &host, options);
    if let Some(protocol) = protocol.filter(|_| upgrade.is_some()) {
        headers::set_upgrade(&mut headers, protocol);
    }
    let mut target = head.uri.into_parts().path_and_query.ok_or(BAD_TARGET)?;
    let prefix = &route.spec.path;
    if route.spec.strip_path && prefix != "/" {
        let rest = path::after_prefix(target.as_str(), prefix).ok_or(AMBIGUOUS_PATH)?;
        let rest = format!("/{}", rest.strip_prefix('/').unwrap_or(rest));
        target = rest.try_into().map_err(|_| BAD_TARGET)?;
        let prefix = HeaderValue::from_str(prefix).map_err(|_| BAD_TARGET)?;
        headers.insert(&headers::FORWARDED_PREFIX, prefix);
    }
    let tls = route.spec.backend_tls.then(|| authority.host().to_ascii_lowercase().into());
    let uri = if http2 {
        let scheme = if tls.is_some() { Scheme::HTTPS } else { Scheme::HTTP };
        headers.remove(header::HOST);
        let uri = Uri::builder().scheme(scheme).authority(authority).path_and_query(target);
        uri.build().map_err(|_| BAD_TARGET)?
    } else {
        headers.insert(header::HOST, host);
        target.into()
    };
    // A gRPC stream can be silent for hours.
    if http2 && length.is_none() {
        body.allow_pauses();
    }
    Ok(Outbound { route, method: head.method, uri, headers, body, http2, tls, pin: None, upgrade })
}
