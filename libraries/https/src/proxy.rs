//! The HTTP proxy of this process. It carries only TLS, in `CONNECT` tunnels.
//!
//! # Invariants
//! - `PROXY-1` A server's proxy applies only to connections that ask for it, which those inside the cluster never do.
//! - `PROXY-2` A client that cannot connect to its cluster through the proxy connects directly, and the reverse.

use std::{
    collections::BTreeMap,
    env,
    error::Error,
    fmt, io,
    net::IpAddr,
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
};

use http::Uri;
use hyper_util::client::{
    legacy::connect::{HttpConnector, proxy::Tunnel},
    proxy::matcher::{Intercept, Matcher},
};
use reqwest::{ClientBuilder, RequestBuilder, Response, Url};
use tokio::net::TcpStream;
use tower::ServiceExt;

static OUTGOING: OnceLock<Proxy> = OnceLock::new();
/// The proxy of a user's environment, or why it cannot be used.
static CLUSTER: OnceLock<Result<Proxy, String>> = OnceLock::new();
/// Whether a replica's host is reached through the proxy, once the first choice has failed.
static ROUTES: Mutex<BTreeMap<String, bool>> = Mutex::new(BTreeMap::new());
/// Why the proxy is no longer tried for clusters: it refused the password, and more attempts could lock the account.
static LOCKED_OUT: OnceLock<String> = OnceLock::new();
/// How the library, which does not export its error type, words a failed `CONNECT`.
const TUNNEL_ERROR: &str = "tunnel error: ";
/// What follows it if the proxy refuses the credentials.
const UNAUTHORIZED: &str = "proxy authorization required";
const WRONG_PASSWORD: &str = "requires a valid user name and password";

/// A proxy, and the hosts that are reached without it. It is displayed without its password.
pub struct Proxy {
    url: Url,
    no_proxy: String,
    matcher: Matcher,
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url.origin().ascii_serialization())
    }
}

fn address_of(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// A TLS server as a URI.
fn uri_of(host: &str, port: u16) -> Option<Uri> {
    match address_of(host) {
        Some(address) => format!("https://{}", std::net::SocketAddr::new(address, port)),
        None => format!("https://{host}:{port}"),
    }
    .parse()
    .ok()
}

/// An entry of `NO_PROXY` without `*.`, `.` or a port, so that restic reads it as the matcher does.
fn exception(entry: &str) -> &str {
    let entry = entry.strip_prefix("*.").unwrap_or(entry).trim_start_matches('.');
    match entry.rsplit_once(':') {
        Some((host, _)) if !host.contains(':') || host.ends_with(']') => host,
        _ => entry,
    }
    .trim_matches(['[', ']'])
}

fn exceptions(no_proxy: &str) -> impl Iterator<Item = &str> {
    no_proxy.split([',', ' ']).map(str::trim).filter(|entry| !entry.is_empty()).map(exception)
}

/// The first entry of a `NO_PROXY` that can match no host.
#[must_use]
pub fn invalid_exception(no_proxy: &str) -> Option<&str> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    exceptions(no_proxy).find(|entry| {
        let is_address = address_of(entry).is_some() || entry.parse::<ipnet::IpNet>().is_ok();
        *entry != "*" && !is_address && (entry.contains("..") || !entry.chars().all(is_name))
    })
}

impl Proxy {
    /// `no_proxy` has the form of `NO_PROXY`.
    ///
    /// # Errors
    /// The end of a sentence that says what is wrong with the URL. It does not quote it.
    pub fn new(url: &str, no_proxy: &str) -> Result<Self, String> {
        let url = url.trim();
        let url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
        let url = Url::parse(&url).ok().filter(|url| url.scheme() == "http" && url.path() == "/");
        let url = url.ok_or(
            "must be http://[USER:PASSWORD@]HOST:PORT, with special characters percent-encoded",
        )?;
        let no_proxy = Vec::from_iter(exceptions(no_proxy)).join(",");
        let matcher = Matcher::builder().https(url.as_str()).no(&no_proxy).build();
        Ok(Self { url, no_proxy, matcher })
    }

    /// Its URL, with the password.
    #[must_use]
    pub fn url(&self) -> &str {
        self.url.as_str()
    }

    /// The hosts that are reached without it.
    #[must_use]
    pub fn no_proxy(&self) -> &str {
        &self.no_proxy
    }

    fn intercept(&self, host: &str) -> Option<Intercept> {
        let is_local = host == "localhost"
            || host.ends_with(".localhost")
            || address_of(host).is_some_and(|address| address.is_loopback());
        // The matcher applies `*` only to names.
        if is_local || self.no_proxy.split(',').any(|entry| entry == "*") {
            return None;
        }
        self.matcher.intercept(&uri_of(host, 443)?)
    }

    /// Whether requests for this URL go through it.
    #[must_use]
    pub fn covers(&self, url: &Url) -> bool {
        url.scheme() == "https" && url.host_str().and_then(|host| self.intercept(host)).is_some()
    }

    /// Why a request through it has failed.
    fn explain(&self, error: &(dyn Error + 'static)) -> String {
        match innermost(error).strip_prefix(TUNNEL_ERROR) {
            Some("unsuccessful") => format!(
                "the proxy {self} refused or failed to connect; it must allow CONNECT to this host and port"
            ),
            Some(UNAUTHORIZED) => format!("the proxy {self} {WRONG_PASSWORD}"),
            _ => format!("through the proxy {self}: {}", innermost(error)),
        }
    }
}

/// Sets the proxy for services outside the cluster. Call it once, before any client is built.
pub fn use_for_outgoing(proxy: Proxy) {
    OUTGOING.get_or_init(|| proxy);
}

/// The proxy for services outside the cluster.
pub fn outgoing() -> Option<&'static Proxy> {
    OUTGOING.get()
}

/// Uses `HTTPS_PROXY` and `NO_PROXY`, for clusters too. Call it once, before any client is built.
pub fn use_environment() {
    let first = |names: [&str; 2]| {
        names.iter().find_map(|name| env::var(name).ok().filter(|text| !text.trim().is_empty()))
    };
    let Some(url) = first(["HTTPS_PROXY", "https_proxy"]) else { return };
    let proxy = || Proxy::new(&url, &first(["NO_PROXY", "no_proxy"]).unwrap_or_default());
    CLUSTER.get_or_init(proxy);
    proxy().into_iter().for_each(use_for_outgoing);
}

pub(crate) fn add_outgoing(builder: ClientBuilder) -> ClientBuilder {
    let Some(proxy) = outgoing() else { return builder };
    builder.proxy(reqwest::Proxy::custom(|url| proxy.covers(url).then(|| proxy.url.clone())))
}

/// Connects for TLS to `host`, which is at `target`: the same name, or an address that the caller has checked.
///
/// # Errors
/// The target or the proxy cannot be reached, or the proxy refuses.
pub async fn connect(host: &str, target: &str, port: u16) -> io::Result<TcpStream> {
    let through = outgoing().filter(|proxy| proxy.intercept(target).is_some());
    let Some((proxy, intercept)) = through.and_then(|proxy| Some((proxy, proxy.intercept(host)?)))
    else {
        return TcpStream::connect((target, port)).await;
    };
    let mut tunnel = Tunnel::new(intercept.uri().clone(), HttpConnector::new());
    if let Some(credentials) = intercept.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    let uri = uri_of(target, port).ok_or_else(|| io::Error::other("the host is invalid"))?;
    match tunnel.oneshot(uri).await {
        Ok(stream) => Ok(stream.into_inner()),
        Err(error) => Err(io::Error::other(proxy.explain(&error))),
    }
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

fn innermost(error: &(dyn Error + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}

/// The innermost cause of an outgoing request's error. It names the proxy if that gave no connection.
pub fn cause(error: &(dyn Error + 'static)) -> String {
    let is_tunnel = causes(error).any(|one| one.to_string().starts_with(TUNNEL_ERROR));
    outgoing().filter(|_| is_tunnel).map_or_else(|| innermost(error), |proxy| proxy.explain(error))
}

fn routes() -> MutexGuard<'static, BTreeMap<String, bool>> {
    ROUTES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A proxy can rarely reach a private address, and may take long to say so.
fn is_private(host: &str) -> bool {
    address_of(host).is_some_and(|address| match address {
        IpAddr::V4(address) => address.is_private() || address.is_link_local(),
        IpAddr::V6(address) => address.is_unique_local(),
    })
}

fn goes_through_proxy(host: &str) -> bool {
    LOCKED_OUT.get().is_none() && routes().get(host).copied().unwrap_or_else(|| !is_private(host))
}

pub(crate) fn add_cluster(builder: ClientBuilder) -> ClientBuilder {
    let Some(Ok(proxy)) = CLUSTER.get() else { return builder };
    builder.proxy(reqwest::Proxy::custom(|url| {
        let is_used = proxy.covers(url) && url.host_str().is_some_and(goes_through_proxy);
        is_used.then(|| proxy.url.clone())
    }))
}

/// Why a request to a cluster has failed.
#[derive(Debug)]
pub struct Unsent {
    /// The error. If both routes were tried, that of the direct one.
    pub error: reqwest::Error,
    /// What became of the proxy, if one is set.
    pub proxy: Option<String>,
}

/// Sends a request of a [`to_cluster`](crate::to_cluster) client, on the other route if the first gives no connection.
///
/// # Errors
/// See [`Unsent`].
pub async fn send_to_cluster(request: RequestBuilder) -> Result<Response, Unsent> {
    let alone = |error| Unsent { error, proxy: None };
    let proxy = match CLUSTER.get() {
        None => return request.send().await.map_err(alone),
        Some(Err(why)) => {
            let proxy = Some(format!("HTTPS_PROXY is not used, because it {why}"));
            return request.send().await.map_err(|error| Unsent { error, proxy });
        }
        Some(Ok(proxy)) => proxy,
    };
    if let Some(why) = LOCKED_OUT.get() {
        return request.send().await.map_err(|error| Unsent { error, proxy: Some(why.clone()) });
    }
    let (client, request) = request.build_split();
    let request = request.map_err(alone)?;
    let host = request.url().host_str().unwrap_or_default().to_owned();
    let again = request.try_clone().filter(|request| proxy.covers(request.url()));
    let was_proxied = goes_through_proxy(&host);
    // Nothing was sent without a connection, and a `GET` can always be repeated.
    let may_repeat = |error: &reqwest::Error, request: &reqwest::Request| {
        error.is_connect() || (error.is_timeout() && request.method() == http::Method::GET)
    };
    let (first, again) = match (client.execute(request).await, again) {
        (Err(first), Some(again)) if may_repeat(&first, &again) => (first, again),
        (result, _) => return result.map_err(alone),
    };
    routes().insert(host, !was_proxied);
    client.execute(again).await.map_err(|second| {
        let (proxied, error) = if was_proxied { (first, second) } else { (second, first) };
        let why = proxy.explain(&proxied);
        if innermost(&proxied).strip_prefix(TUNNEL_ERROR) == Some(UNAUTHORIZED) {
            LOCKED_OUT.get_or_init(|| why.clone());
        }
        Unsent { error, proxy: Some(why) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_checked_and_shown_without_its_password() {
        for url in ["http://me:s%40cret@proxy.test:3128/", " me:s%40cret@proxy.test:3128\n"] {
            assert_eq!(Proxy::new(url, "").unwrap().to_string(), "http://proxy.test:3128");
        }
        for url in ["socks5://a:1", "https://a", "http://", "http://me:cret/x@a:1", "a:port"] {
            assert!(Proxy::new(url, "").err().is_some_and(|why| !why.contains("cret")), "{url}");
        }
    }

    #[test]
    fn exceptions_are_read_as_other_tools_write_them_and_checked() {
        let list = "*.a.test b.test:443, .c.test,,[fd00::1]:2,fd00::2,10.0.0.1:7401,10.0.0.0/8,*";
        let plain = "a.test,b.test,c.test,fd00::1,fd00::2,10.0.0.1,10.0.0.0/8,*";
        assert_eq!(Proxy::new("proxy.test", list).unwrap().no_proxy(), plain);
        assert_eq!(invalid_exception(list), None);
        for entry in ["10.0.0.0/88", "10.*", "a.test;b.test"] {
            assert_eq!(invalid_exception(&format!("a.test,{entry}")), Some(entry));
        }
    }

    #[test]
    fn only_https_to_other_hosts_is_covered() {
        let covers = |no_proxy: &str, url: &str| {
            Proxy::new("proxy.test:3128", no_proxy).unwrap().covers(&url.parse().unwrap())
        };
        let list = "corp.test, .lab.test,10.0.0.0/8,fd00::1";
        for url in ["https://a.test", "https://notcorp.test:7401", "https://11.0.0.1"] {
            assert!(covers(list, url) && !covers("a, *", url), "{url}");
        }
        for host in ["corp.test", "a.corp.test:1", "a.lab.test", "10.1.2.3", "[fd00::1]:2"] {
            assert!(!covers(list, &format!("https://{host}")), "{host}");
        }
        for url in ["http://a.test", "https://localhost", "https://127.0.0.2", "https://[::1]"] {
            assert!(!covers("", url), "{url}");
        }
    }
}
