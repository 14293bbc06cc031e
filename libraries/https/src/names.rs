//! Resolves the host names of replicas, whose connections have shorter time limits than a dead nameserver takes.
//!
//! A lookup continues when its caller gives up, and the next attempt uses the result. The last good addresses also
//! serve while lookups are slow or fail. TLS verifies the replica, so an outdated address costs only a failed attempt.
#![allow(clippy::disallowed_methods, reason = "the simulator resolves no names")]

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, ToSocketAddrs},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    net::TcpStream,
    sync::Semaphore,
    time::{Instant, timeout, timeout_at},
};

/// How long after the start of a lookup the last good addresses are used. It is less than a Raft heartbeat.
const GRACE: Duration = Duration::from_millis(50);
/// Enough for two dead nameservers.
const PREPARE_LIMIT: Duration = Duration::from_secs(15);
/// The reason for a timeout if [`is_unresolved`].
pub const UNRESOLVED: &str =
    "the DNS lookup has not succeeded; check the nameservers in /etc/resolv.conf";

static HOSTS: Mutex<BTreeMap<String, Host>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Host {
    addresses: Vec<SocketAddr>,
    error: String,
    /// When the running lookup started, and a semaphore that it closes at its end.
    lookup: Option<(Instant, Arc<Semaphore>)>,
}

fn hosts() -> MutexGuard<'static, BTreeMap<String, Host>> {
    HOSTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The parts of `host:port`, unless the host is an IP address.
fn named(server: &str) -> Option<(&str, u16)> {
    let (host, port) = server.rsplit_once(':')?;
    let is_name = !host.contains(':') && server.parse::<SocketAddr>().is_err();
    is_name.then_some((host, port.parse().ok()?))
}

fn system(name: &str) -> io::Result<Vec<SocketAddr>> {
    Ok((name, 0).to_socket_addrs()?.collect())
}

async fn resolve(
    name: &str,
    look_up: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let (is_known, (started, ended)) = {
        let mut all = hosts();
        let host = all.entry(name.to_owned()).or_default();
        if host.lookup.is_none() {
            let name = name.to_owned();
            // A runtime would wait for its own blocking threads at exit.
            std::thread::Builder::new().spawn(move || record(&name, look_up(&name)))?;
        }
        let lookup =
            host.lookup.get_or_insert_with(|| (Instant::now(), Arc::new(Semaphore::new(0))));
        (!host.addresses.is_empty(), lookup.clone())
    };
    if is_known {
        drop(timeout_at(started + GRACE, ended.acquire()).await);
    } else {
        drop(ended.acquire().await);
    }
    let mut all = hosts();
    let host = all.entry(name.to_owned()).or_default();
    if host.addresses.is_empty() {
        return Err(io::Error::other(host.error.clone()));
    }
    Ok(host.addresses.clone())
}

fn record(name: &str, found: io::Result<Vec<SocketAddr>>) {
    let mut all = hosts();
    let host = all.entry(name.to_owned()).or_default();
    match found {
        Ok(addresses) => host.addresses = addresses,
        Err(error) => host.error = error.to_string(),
    }
    if let Some((_, ended)) = host.lookup.take() {
        ended.close();
    }
}

/// Connects to a replica at `host:port`.
///
/// # Errors
/// The name has never resolved, or the connection fails.
pub async fn connect(server: &str) -> io::Result<TcpStream> {
    let Some((name, port)) = named(server) else { return TcpStream::connect(server).await };
    let mut addresses = resolve(name, system).await?;
    for address in &mut addresses {
        address.set_port(port);
    }
    TcpStream::connect(addresses.as_slice()).await
}

/// Waits for the first lookup of `host:port`, for a caller that makes only one attempt. That attempt reports any error.
pub async fn prepare(server: &str) {
    if let Some((name, _)) = named(server).filter(|(name, _)| !hosts().contains_key(*name)) {
        drop(timeout(PREPARE_LIMIT, resolve(name, system)).await);
    }
}

/// The addresses of the name in `host:port`. Empty if the host is an IP address, or does not resolve in time.
pub async fn addresses(server: &str) -> Vec<SocketAddr> {
    let Some((name, port)) = named(server) else { return Vec::new() };
    let Ok(Ok(found)) = timeout(PREPARE_LIMIT, resolve(name, system)).await else {
        return Vec::new();
    };
    found.iter().map(|address| SocketAddr::new(address.ip(), port)).collect()
}

/// Whether `host:port` has been looked up, and has no address yet.
#[must_use]
pub fn is_unresolved(server: &str) -> bool {
    named(server)
        .is_some_and(|(name, _)| hosts().get(name).is_some_and(|host| host.addresses.is_empty()))
}

pub(crate) struct Resolver;

impl reqwest::dns::Resolve for Resolver {
    fn resolve(&self, name: reqwest::dns::Name) -> reqwest::dns::Resolving {
        Box::pin(async move {
            let found: reqwest::dns::Addrs =
                Box::new(resolve(name.as_str(), system).await?.into_iter());
            Ok(found)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lookup_outlives_its_caller_and_serves_until_another_succeeds() {
        let at = |last: u8| vec![SocketAddr::from(([192, 0, 2, last], 0))];
        let failing = |_: &str| Err(io::Error::other("no nameserver"));
        assert_eq!(resolve("r.test", failing).await.unwrap_err().to_string(), "no nameserver");

        let (reply, slow) = std::sync::mpsc::channel();
        let first = resolve("r.test", move |_| Ok(slow.recv().unwrap()));
        assert!(timeout(Duration::ZERO, first).await.is_err() && is_unresolved("r.test:1"));
        reply.send(at(1)).unwrap();
        for _ in 0..2 {
            assert_eq!(resolve("r.test", failing).await.unwrap(), at(1));
        }

        let (reply, slow) = std::sync::mpsc::channel();
        let hanging = move |_: &str| slow.recv().map_err(io::Error::other);
        assert_eq!(resolve("r.test", hanging).await.unwrap(), at(1));
        drop(reply);
        while resolve("r.test", move |_| Ok(at(2))).await.unwrap() != at(2) {}
        assert_eq!([named("192.0.2.1:1"), named("[fd00::1]:1")], [None, None]);
    }
}
