//! Finds the endpoints that this node cannot reach, so that DNS and local addresses leave them out.
//!
//! An endpoint that refuses connections stays. Its clients fail over at once, and it may be a member of a cluster that
//! looks itself up before it listens.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{StreamExt, stream};
use palisade_node_config::{Endpoint, Service};
use rustix::net::sockopt::{set_socket_linger, set_tcp_quickack};
use tokio::{
    net::{TcpSocket, lookup_host},
    time::{Instant, sleep, timeout},
};

use super::{Inner, Plan};
use crate::lock;

const PAUSE: Duration = Duration::from_secs(3);
/// A node with many endpoints probes each less often.
const PAUSE_FOR_EACH: Duration = Duration::from_millis(10);
/// It covers one lost packet.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
const PROBES_AT_ONCE: usize = 64;
/// The plan does not say which ports are TCP, so this many are tried.
const PORTS_MAX: usize = 3;
/// How long after its last use a service is still probed.
const WATCHED_FOR: Duration = Duration::from_secs(3600);

/// An endpoint's address and ports.
type Key = (String, Vec<u16>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Silent,
    /// It refuses, or has not been probed.
    Unknown,
    Accepts,
}

/// The endpoints in use, each with the time of its last use.
#[derive(Default)]
pub(super) struct Reach(Mutex<BTreeMap<Key, (State, Instant)>>);

fn key(endpoint: &Endpoint) -> Key {
    (endpoint.address.clone(), endpoint.ports.values().copied().take(PORTS_MAX).collect())
}

impl Reach {
    /// The service without its silent endpoints, if another one accepts. It is probed from now on.
    pub(super) fn usable<'a>(&self, service: &'a Service) -> Cow<'a, Service> {
        let (all, mut usable) = (&service.endpoints, Cow::Borrowed(service));
        if all.windows(2).all(|pair| pair[0].address == pair[1].address) {
            return usable;
        }
        let (mut known, now) = (lock(&self.0), Instant::now());
        let state = |endpoint| {
            known
                .entry(key(endpoint))
                .and_modify(|one| one.1 = now)
                .or_insert((State::Unknown, now))
                .0
        };
        let states: Vec<_> = all.iter().map(state).collect();
        if states.contains(&State::Accepts) && states.contains(&State::Silent) {
            let mut states = states.into_iter();
            usable.to_mut().endpoints.retain(|_| states.next() != Some(State::Silent));
        }
        usable
    }

    /// Probes each endpoint in use once, and returns their number.
    pub(super) async fn probe_all(&self, plan: &Plan, limit: Duration) -> usize {
        if lock(&self.0).is_empty() {
            return 0;
        }
        let planned: BTreeSet<_> =
            plan.services.values().flat_map(|one| &one.endpoints).map(key).collect();
        lock(&self.0)
            .retain(|key, (_, used)| planned.contains(key) && used.elapsed() < WATCHED_FOR);
        let keys: Vec<Key> = lock(&self.0).keys().cloned().collect();
        let count = keys.len();
        stream::iter(keys).for_each_concurrent(PROBES_AT_ONCE, |key| self.probe(key, limit)).await;
        count
    }

    async fn probe(&self, key: Key, limit: Duration) {
        let ((address, ports), mut state) = (&key, State::Silent);
        for port in ports {
            if state != State::Accepts {
                state = state.max(probe_port(address, *port, limit).await);
            }
        }
        if let Some((old, _)) = lock(&self.0).get_mut(&key).filter(|_| !ports.is_empty()) {
            let responds = state != State::Silent;
            if responds == (std::mem::replace(old, state) == State::Silent) {
                tracing::info!(address, ?ports, responds, "the state of an endpoint has changed");
            }
        }
    }
}

async fn probe_port(host: &str, port: u16, limit: Duration) -> State {
    use io::ErrorKind::{HostUnreachable, NetworkUnreachable};
    let Ok(addresses) = lookup_host((host, port)).await else { return State::Unknown };
    let mut best = State::Silent;
    for address in addresses {
        best = best.max(match timeout(limit, half_open(address)).await {
            Ok(Ok(())) => State::Accepts,
            Ok(Err(error)) if !matches!(error.kind(), HostUnreachable | NetworkUnreachable) => {
                State::Unknown
            }
            _ => State::Silent,
        });
    }
    best
}

/// Sends a reset in place of the handshake's last packet, so that the server's program sees no connection. Some
/// databases block a host that connects and sends nothing.
async fn half_open(address: SocketAddr) -> io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    set_tcp_quickack(&socket, false)?;
    set_socket_linger(&socket, Some(Duration::ZERO))?;
    socket.connect(address).await.map(drop)
}

impl Inner {
    pub(super) async fn probe_endpoints(self: Arc<Self>) {
        loop {
            let count = self.reach.probe_all(&self.plan(), CONNECT_LIMIT).await;
            sleep(PAUSE.max(PAUSE_FOR_EACH * u32::try_from(count).unwrap_or(u32::MAX))).await;
        }
    }
}
