//! The proxy's limits, and the two mechanisms that enforce them: counting connections and pacing transfers.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use rustix::{
    net::sockopt,
    process::{Resource, getrlimit},
};
use tokio::{
    net::TcpStream,
    sync::watch,
    time::{Instant, Sleep},
};

/// The size of a request's line and headers.
pub(super) const HEAD_BYTES: usize = 32 * 1024;
/// The most that is buffered for one direction of a request. It also limits the headers of a response.
pub(super) const BUFFER_BYTES: usize = 64 * 1024;
/// Concurrent requests on one HTTP/2 connection.
pub(super) const STREAMS: u32 = 128;
/// What a client must send or read for each [`Limits::slow`] that the proxy waits for it.
const PACE_BYTES: usize = 16 * 1024;

/// The limits that tests change.
#[derive(Clone, Debug)]
pub(super) struct Limits {
    pub(super) connections: usize,
    pub(super) connections_per_client: usize,
    pub(super) requests_per_workload: usize,
    /// For the TLS handshake, for the first byte after it, and for a request's headers.
    pub(super) head: Duration,
    /// Between requests.
    pub(super) idle: Duration,
    /// Between requests, after the listener has closed.
    pub(super) closing_idle: Duration,
    /// After this long without a request, an HTTP/1 connection frees its buffers.
    pub(super) park: Duration,
    /// See [`Pace`].
    pub(super) slow: Duration,
    pub(super) connect: Duration,
    /// How often a target that is avoided is tested.
    pub(super) avoid: Duration,
    /// How often a target is tested while a request waits for its response.
    pub(super) suspect: Duration,
    /// How long connections to a target must fail before that is reported.
    pub(super) report_failure: Duration,
    /// How long an unused connection to an instance is kept.
    pub(super) pooled: Duration,
    /// A request that cannot be repeated uses no connection that was idle for longer: the instance may be closing it.
    pub(super) pooled_unrepeatable: Duration,
    pub(super) bind_retry: Duration,
    /// For the response of an authentication service.
    pub(super) forward_auth: Duration,
    /// How long one request waits for an instance that is being replaced.
    pub(super) held_request: Duration,
    /// How long a replacement may take before requests no longer wait for it.
    pub(super) hold: Duration,
    /// The memory of all waiting requests. Each has a least size, so this also limits their number.
    pub(super) held_bytes: usize,
    pub(super) held_bytes_per_workload: usize,
    /// A request is kept as slow if its response begins this late.
    pub(super) slow_response: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        // The other descriptors are for connections to instances, and for the rest of the router.
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let connections = (files / 5 * 3).min(100_000) as usize;
        Self {
            connections,
            connections_per_client: (connections / 4).min(2048),
            requests_per_workload: connections / 2,
            head: Duration::from_secs(10),
            idle: Duration::from_secs(75),
            closing_idle: Duration::from_secs(5),
            park: Duration::from_millis(100),
            slow: Duration::from_secs(60),
            connect: Duration::from_secs(2),
            avoid: Duration::from_secs(1),
            suspect: Duration::from_secs(1),
            report_failure: Duration::from_secs(2),
            pooled: Duration::from_secs(30),
            pooled_unrepeatable: Duration::from_secs(1),
            bind_retry: Duration::from_secs(1),
            forward_auth: Duration::from_secs(30),
            held_request: Duration::from_secs(60),
            hold: Duration::from_secs(300),
            held_bytes: 256 << 20,
            held_bytes_per_workload: 64 << 20,
            slow_response: Duration::from_secs(1),
        }
    }
}

/// Sends small writes at once, and detects a peer that has vanished from a silent connection within 90 seconds.
pub(super) fn tune(socket: &TcpStream) -> std::io::Result<()> {
    socket.set_nodelay(true)?;
    sockopt::set_tcp_keepidle(socket, Duration::from_secs(45))?;
    sockopt::set_tcp_keepintvl(socket, Duration::from_secs(15))?;
    sockopt::set_tcp_keepcnt(socket, 3)?;
    Ok(sockopt::set_socket_keepalive(socket, true)?)
}

/// Counts the clients' connections.
pub(super) struct Admission {
    total: usize,
    per_client: usize,
    /// Notifies only when the last connection ends.
    counts: watch::Sender<Counts>,
}

#[derive(Default)]
struct Counts {
    open: usize,
    refused: u64,
    by_client: BTreeMap<IpAddr, usize>,
}

/// One counted connection.
pub(super) struct Permit {
    admission: Arc<Admission>,
    client: IpAddr,
}

impl Admission {
    pub(super) fn new(limits: &Limits) -> Self {
        Self {
            total: limits.connections,
            per_client: limits.connections_per_client,
            counts: watch::Sender::default(),
        }
    }

    /// Counts a connection, unless that exceeds a limit. A trusted proxy has no limit of its own.
    pub(super) fn admit(self: &Arc<Self>, peer: IpAddr, trusted: bool) -> Option<Permit> {
        let client = match peer {
            IpAddr::V4(_) => peer,
            // One subscriber has a whole /64.
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        };
        let mut admitted = false;
        self.counts.send_if_modified(|counts| {
            let own = counts.by_client.get(&client).copied().unwrap_or(0);
            admitted = counts.open < self.total && (trusted || own < self.per_client);
            if admitted {
                counts.open += 1;
                counts.by_client.insert(client, own + 1);
            } else {
                counts.refused += 1;
            }
            false
        });
        admitted.then(|| Permit { admission: self.clone(), client })
    }

    /// The connections that are open, and all that were refused.
    pub(super) fn counts(&self) -> (usize, u64) {
        let counts = self.counts.borrow();
        (counts.open, counts.refused)
    }

    /// Returns when no connection is open.
    pub(super) async fn emptied(&self) {
        // This fails only without a sender, and `self` is one.
        drop(self.counts.subscribe().wait_for(|counts| counts.open == 0).await);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.admission.counts.send_if_modified(|counts| {
            match counts.by_client.get_mut(&self.client) {
                Some(own) if *own > 1 => *own -= 1,
                _ => drop(counts.by_client.remove(&self.client)),
            }
            counts.open -= 1;
            counts.open == 0
        });
    }
}

/// A minimum transfer rate. Only time spent waiting for the client counts, so a stream with nothing to send never expires.
pub(super) struct Pace {
    limit: Duration,
    left: Duration,
    bytes: usize,
    waiting: Option<Pin<Box<Sleep>>>,
}

impl Pace {
    pub(super) fn new(limit: Duration) -> Self {
        Self { limit, left: limit, bytes: 0, waiting: None }
    }

    /// Ends the wait: the client has sent or taken this much.
    pub(super) fn moved(&mut self, bytes: usize) {
        if let Some(timer) = self.waiting.take() {
            self.left = timer.deadline().saturating_duration_since(Instant::now());
        }
        self.bytes += bytes;
        if self.bytes >= PACE_BYTES {
            (self.bytes, self.left) = (0, self.limit);
        }
    }

    /// Waits for the client. Ready when it is too slow.
    pub(super) fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.left.is_zero() {
            return Poll::Ready(());
        }
        let timer = self.waiting.get_or_insert_with(|| Box::pin(tokio::time::sleep(self.left)));
        timer.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_enough_bytes_give_a_client_more_time() {
        let mut pace = Pace::new(Duration::from_millis(1));
        std::future::poll_fn(|cx| pace.poll_expired(cx)).await;
        pace.moved(PACE_BYTES - 1);
        assert_eq!(pace.left, Duration::ZERO);
        pace.moved(1);
        assert_eq!(pace.left, pace.limit);
    }

    #[test]
    fn an_ipv6_client_is_its_whole_network() {
        let limits = Limits { connections_per_client: 1, ..Limits::default() };
        let admission = Arc::new(Admission::new(&limits));
        let permits = ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"]
            .map(|peer| admission.admit(peer.parse().unwrap(), false));
        assert_eq!(permits.each_ref().map(Option::is_some), [true, false, true]);
    }
}
