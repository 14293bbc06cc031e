//! Checks and rewrites headers.

use std::net::{IpAddr, SocketAddr};

use http::{
    HeaderMap, HeaderName, HeaderValue, StatusCode, Uri,
    header::{self, CONNECTION, CONTENT_LENGTH, COOKIE, HOST, TE, TRANSFER_ENCODING, UPGRADE},
    uri::Authority,
};

use super::{client::Client, reply::Refusal, table::Options};

pub(super) static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(super) static FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
static REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The items of a comma-separated header.
pub(super) fn items<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl DoubleEndedIterator<Item = &'a [u8]> + use<'a> {
    let values = headers.get_all(name).into_iter();
    values.flat_map(|value| value.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

fn lists(headers: &HeaderMap, name: &HeaderName, item: &str) -> bool {
    items(headers, name).any(|listed| listed.eq_ignore_ascii_case(item.as_bytes()))
}

/// All values of a header as one.
fn joined<'a>(values: impl Iterator<Item = &'a HeaderValue>, by: &[u8]) -> Option<HeaderValue> {
    let values: Vec<&[u8]> = values.map(HeaderValue::as_bytes).collect();
    HeaderValue::from_bytes(&values.join(by)).ok()
}

/// The host and port that the request names.
pub(super) fn authority(uri: &Uri, headers: &HeaderMap) -> Result<Authority, Refusal> {
    const INVALID: Refusal = Refusal::bad_request("the request must name exactly one valid host");
    let mut hosts = headers.get_all(HOST).into_iter();
    let authority = match (uri.authority(), hosts.next(), hosts.next()) {
        (Some(own), None, _) => own.clone(),
        (Some(own), Some(host), None)
            if host.as_bytes().eq_ignore_ascii_case(own.as_str().as_bytes()) =>
        {
            own.clone()
        }
        (None, Some(host), None) => Authority::try_from(host.as_bytes()).map_err(|_| INVALID)?,
        _ => return Err(INVALID),
    };
    // `Authority` also accepts a user name, and any text as the port.
    let name = authority.host();
    let port = authority.as_str().strip_prefix(name).ok_or(INVALID)?;
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._[:]".contains(&byte);
    let valid = name.bytes().all(allowed)
        && (port.is_empty() || port.starts_with(':') && authority.port().is_some());
    if valid && !port.contains('@') { Ok(authority) } else { Err(INVALID) }
}

/// Refuses a body whose length an instance could read differently. `length` is what hyper has read from the headers.
pub(super) fn check_framing(headers: &HeaderMap, length: Option<u64>) -> Result<(), Refusal> {
    let mut codings = items(headers, &TRANSFER_ENCODING);
    if codings.next().is_some_and(|first| !first.eq_ignore_ascii_case(b"chunked"))
        || codings.next().is_some()
    {
        let reason = "the only supported Transfer-Encoding is chunked";
        return Err(Refusal::new(StatusCode::NOT_IMPLEMENTED, reason));
    }
    let mut lengths = headers.get_all(CONTENT_LENGTH).into_iter();
    if lengths.all(|value| {
        length.is_some() && value.to_str().ok().and_then(|it| it.parse().ok()) == length
    }) {
        Ok(())
    } else {
        Err(Refusal::bad_request("the request's Content-Length is invalid or conflicting"))
    }
}

/// Whether it is gRPC, which needs HTTP/2. gRPC-Web does not.
pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
    let rest = kind.and_then(|kind| kind.strip_prefix(b"application/grpc"));
    matches!(rest, Some([] | [b'+' | b';', ..]))
}

/// The protocol to which the client asks to switch. HTTP itself is ignored: it would reach every path of the instance.
pub(super) fn upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocol = headers.get(UPGRADE)?;
    let carries_http = items(headers, &UPGRADE).any(|offer| {
        let name = offer.to_ascii_lowercase();
        name.starts_with(b"h2") || name.starts_with(b"http") || name.starts_with(b"tls")
    });
    (lists(headers, &CONNECTION, "upgrade") && !carries_http).then(|| protocol.clone())
}

pub(super) fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, protocol);
}

/// Removes the headers that concern only one connection.
pub(super) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let is_hop = |name: &&HeaderName| {
        matches!(
            name.as_str(),
            "connection"
                | "keep-alive"
                | "proxy-connection"
                | "proxy-authenticate"
                | "proxy-authorization"
                | "te"
                | "transfer-encoding"
                | "upgrade"
        )
    };
    if !headers.keys().any(|name| is_hop(&name)) {
        return;
    }
    let listed = items(headers, &CONNECTION).filter(|it| !it.eq_ignore_ascii_case(b"keep-alive"));
    let mut names: Vec<_> = listed.filter_map(|it| HeaderName::from_bytes(it).ok()).collect();
    names.extend(headers.keys().filter(is_hop).cloned());
    if names.contains(&TRANSFER_ENCODING) {
        names.push(CONTENT_LENGTH);
    }
    for name in names {
        headers.remove(name);
    }
}

/// Turns a client's headers into those for an HTTP/1 or HTTP/2 connection to an instance.
pub(super) fn reframe(headers: &mut HeaderMap, length: Option<u64>, http2: bool) {
    let trailers = http2 && lists(headers, &TE, "trailers");
    remove_hop_by_hop(headers);
    // hyper sends `100 Continue` once the body is read.
    headers.remove(header::EXPECT);
    match length {
        Some(length) if length > 0 || headers.contains_key(CONTENT_LENGTH) => {
            headers.insert(CONTENT_LENGTH, length.into());
        }
        // Without this, hyper would drop the body of a GET.
        None if !http2 => {
            headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        _ => {}
    }
    if trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    // HTTP/2 clients split their cookies, but HTTP/1 allows only one such header.
    if headers.get_all(COOKIE).iter().nth(1).is_some()
        && let Some(cookies) = joined(headers.get_all(COOKIE).iter(), b"; ")
    {
        headers.insert(COOKIE, cookies);
    }
}

/// Whether an instance could take it for a forwarding header. CGI-style servers read `_` as `-`.
fn is_forwarding(name: &HeaderName) -> bool {
    let starts = |prefix: &str| {
        let own = name.as_str().bytes().map(|byte| if byte == b'_' { b'-' } else { byte });
        own.take(prefix.len()).eq(prefix.bytes())
    };
    name == header::FORWARDED || starts("x-forwarded") || starts("x-real-ip")
}

/// Whether the visitor used HTTPS: to this node, or to a trusted proxy in front of it.
pub(super) fn is_https(headers: &HeaderMap, client: &Client, options: &Options) -> bool {
    let scheme = || items(headers, &FORWARDED_PROTO).next().unwrap_or_default();
    client.scheme() == "https"
        || options.trusts(client.peer) && scheme().eq_ignore_ascii_case(b"https")
}

/// An item of `X-Forwarded-For`. Some load balancers add the port.
pub(super) fn address(item: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(item).ok()?;
    let with_port = |_| text.parse().map(|both: SocketAddr| both.ip());
    text.trim_matches(['[', ']']).parse().or_else(with_port).ok()
}

/// The client's address: the last one before the trusted proxies.
pub(super) fn origin(headers: &HeaderMap, peer: IpAddr, options: &Options) -> IpAddr {
    let mut origin = peer;
    if options.trusts(peer) {
        let hops = items(headers, &FORWARDED_FOR).rev();
        for hop in hops.map_while(address) {
            origin = hop.to_canonical();
            if !options.trusts(origin) {
                break;
            }
        }
    }
    origin
}

/// The `X-Forwarded-For` of a trusted proxy from the client's address on, followed by the proxy's. The client has written
/// what comes before its own address.
fn trusted_chain(headers: &HeaderMap, client: &Client, options: &Options) -> Option<HeaderValue> {
    let is_whole = options.trusted_headers.iter().any(|name| name == FORWARDED_FOR.as_str());
    let mut hops = vec![client.peer_header.as_bytes()];
    for hop in items(headers, &FORWARDED_FOR).rev() {
        hops.push(hop);
        if !is_whole && !address(hop).is_some_and(|hop| options.trusts(hop.to_canonical())) {
            break;
        }
    }
    hops.reverse();
    HeaderValue::from_bytes(&hops.join(b", ".as_slice())).ok()
}

/// Sets the forwarding headers. A proxy passes on those that it does not know, so even from a trusted one only the
/// client's address, the scheme and the headers that the operator has named are kept.
pub(super) fn set_forwarding(
    headers: &mut HeaderMap,
    client: &Client,
    host: &HeaderValue,
    options: &Options,
) {
    let (mut chain, mut real) = (None, None);
    let trusted = options.trusts(client.peer);
    if trusted {
        chain = trusted_chain(headers, client, options);
        real = HeaderValue::try_from(origin(headers, client.peer, options).to_string()).ok();
    }
    let is_taken = |name: &HeaderName| {
        *name == FORWARDED_PROTO || options.trusted_headers.iter().any(|own| own == name.as_str())
    };
    let forged = |name: &&HeaderName| is_forwarding(name) && !(trusted && is_taken(name));
    for name in headers.keys().filter(forged).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
    headers.insert(&FORWARDED_FOR, chain.unwrap_or_else(|| client.peer_header.clone()));
    headers.insert(&REAL_IP, real.unwrap_or_else(|| client.peer_header.clone()));
    headers.entry(&FORWARDED_HOST).or_insert_with(|| host.clone());
    headers.entry(&FORWARDED_PROTO).or_insert_with(|| HeaderValue::from_static(client.scheme()));
}
