//! Tests whether addresses accept connections, so that no request has to, and reports the results.
//!
//! A target that works is left alone, because some servers count a connection without a handshake as an error.

use std::{
    io,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::future::try_join_all;
use palisade_backoff::doubled;
use palisade_node_config::ingress::{Candidate, Handshake, Unreachable};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    task::AbortHandle,
    time::{Instant, sleep, timeout},
};

use super::{backend_tls, balance::Workload, limits::Limits, pool::Endpoint, table::Route};

/// How long a connection must stay open. An engine's proxy accepts one, and closes it if the container does not.
const STAYS_OPEN: Duration = Duration::from_millis(100);
const RETRY_MIN: Duration = Duration::from_millis(50);
/// The ages in seconds at which a failure is reported again. Each report is a write to the cluster's state.
const AGES: [u64; 11] = [5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600];

pub(super) async fn connect(address: &str, port: u16, limits: &Limits) -> io::Result<TcpStream> {
    timeout(limits.connect, TcpStream::connect((address, port))).await?
}

/// The error has the address, the cause and what to do.
async fn test(address: &str, port: u16, limits: &Limits) -> Result<(), String> {
    const LISTEN: &str = "make the program listen on that port of 0.0.0.0, not only of 127.0.0.1";
    const NETWORK: &str = "check the network and the firewalls between the nodes";
    if port == 0 {
        return Err(format!(
            "{address}: the route's port is not published there; remove the port's `address`"
        ));
    }
    let why = match connect(address, port, limits).await {
        Ok(socket) => match timeout(STAYS_OPEN, socket.peek(&mut [0])).await {
            Ok(Ok(0) | Err(_)) => format!("the connection was closed at once; {LISTEN}"),
            _ => return Ok(()),
        },
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            format!("connection refused; {LISTEN}")
        }
        Err(error) => format!("{error}; {NETWORK}"),
    };
    Err(format!("{address} port {port}: {why}"))
}

/// Sends the client's preface with empty settings. A server's first frame is its settings (RFC 9113, section 3.4).
async fn start_http2(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await?;
    stream.flush().await?;
    let mut head = [0; 9];
    stream.read_exact(&mut head).await?;
    match head {
        [_, _, _, 4, _, 0, 0, 0, 0] => Ok(()),
        _ => Err(io::Error::other("the reply is not HTTP/2")),
    }
}

async fn shake_hands(address: &str, handshake: &Handshake, limits: &Limits) -> Result<(), String> {
    let Handshake { port, tls, http2, .. } = handshake;
    let is_alert = |error: &io::Error| {
        matches!(
            error.get_ref().and_then(|it| it.downcast_ref()),
            Some(rustls::Error::AlertReceived(_))
        )
    };
    let attempt = async {
        let socket = connect(address, *port, limits).await?;
        let Some(host) = tls else { return start_http2(socket).await };
        match backend_tls::connect(socket, host, *http2).await {
            Ok(stream) if *http2 => start_http2(stream).await,
            // It speaks TLS, and may need a server name, which a wildcard does not give.
            Err(error) if host.starts_with('*') && is_alert(&error) => Ok(()),
            other => other.map(drop),
        }
    };
    let (protocol, fields) = match (tls, http2) {
        (None, _) => ("HTTP/2", "`http2`"),
        (Some(_), false) => ("TLS", "`backendTls`"),
        (Some(_), true) => ("HTTP/2 over TLS", "`backendTls` or `http2`"),
    };
    let result = timeout(limits.connect * 2, attempt).await.unwrap_or_else(|late| Err(late.into()));
    result.map_err(|error| {
        format!(
            "{address} port {port}: the handshake failed: {error}; make the program speak \
         {protocol} there, or remove {fields} from the route"
        )
    })
}

async fn test_all(candidate: &Candidate, limits: &Limits) -> Result<(), String> {
    let Candidate { address, ports, handshakes, .. } = candidate;
    try_join_all(ports.iter().map(|port| test(address, *port, limits))).await?;
    try_join_all(handshakes.iter().map(|it| shake_hands(address, it, limits))).await.map(drop)
}

/// One entry of the report, which it leaves when this is dropped.
struct Finding {
    workload: Arc<Workload>,
    name: String,
    failing_since: Option<Instant>,
}

impl Finding {
    fn set(&self, result: Option<Result<(), Unreachable>>) {
        self.workload.status.set_reach(&self.workload.name, &self.name, result);
    }

    fn fail(&mut self, reason: String, limits: &Limits) {
        let age = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        if age >= limits.report_failure {
            let failure = Unreachable {
                reason,
                seconds: AGES.into_iter().rfind(|step| *step <= age.as_secs()).unwrap_or(0),
            };
            self.set(Some(Err(failure)));
        }
    }
}

impl Drop for Finding {
    fn drop(&mut self) {
        self.set(None);
    }
}

/// The test of a candidate. Dropping it ends the test.
pub(super) struct Probe(AbortHandle);

impl Probe {
    pub(super) fn has_ended(&self) -> bool {
        self.0.is_finished()
    }

    pub(super) fn start(
        workload: &Arc<Workload>,
        name: &str,
        candidate: &Candidate,
        limits: &Limits,
    ) -> Self {
        let mut finding =
            Finding { workload: workload.clone(), name: name.to_owned(), failing_since: None };
        let (candidate, limits, mut pause) = (candidate.clone(), limits.clone(), RETRY_MIN);
        let task = tokio::spawn(async move {
            let mut is_final = false;
            loop {
                // A final success is only stated again: the end of an earlier test of this name may have removed it.
                let result = if is_final { Ok(()) } else { test_all(&candidate, &limits).await };
                match result {
                    Err(reason) => finding.fail(reason, &limits),
                    Ok(()) => {
                        (finding.failing_since, is_final) = (None, !candidate.repeat);
                        finding.set(Some(Ok(())));
                    }
                }
                sleep(pause).await;
                pause = doubled(pause, limits.avoid);
            }
        });
        Self(task.abort_handle())
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Tests an endpoint that is avoided, until it accepts connections again or leaves the table.
pub(super) fn recover(endpoint: &Arc<Endpoint>, limits: &Limits) -> Probe {
    let mut finding = Finding {
        workload: endpoint.instance.workload.clone(),
        name: format!("{}/{}", endpoint.instance.id, endpoint.port),
        failing_since: Some(Instant::now()),
    };
    let (address, port, limits) = (endpoint.address.clone(), endpoint.port, limits.clone());
    let endpoint: Weak<Endpoint> = Arc::downgrade(endpoint);
    let task = tokio::spawn(async move {
        loop {
            sleep(limits.avoid).await;
            match test(&address, port, &limits).await {
                Err(reason) => finding.fail(reason, &limits),
                Ok(()) => return endpoint.upgrade().iter().for_each(|it| it.recovered()),
            }
        }
    });
    Probe(task.abort_handle())
}

/// Reports an endpoint for as long as it fails a route's handshake. Nothing if the route has none.
///
/// A failed request alone proves nothing, because its client may have chosen the server name or the protocol.
pub(super) fn recheck(endpoint: &Endpoint, route: &Arc<Route>, limits: &Limits) -> Option<Probe> {
    let handshake = Handshake::of(&route.spec, endpoint.port)?;
    let mut finding = Finding {
        workload: endpoint.instance.workload.clone(),
        name: format!("{}/{}/handshake", endpoint.instance.id, endpoint.port),
        failing_since: Some(Instant::now()),
    };
    let (address, route, limits) =
        (endpoint.address.clone(), Arc::downgrade(route), limits.clone());
    let task = tokio::spawn(async move {
        while route.upgrade().is_some_and(|it| !it.replaced.load(Relaxed)) {
            sleep(limits.avoid).await;
            let Err(reason) = shake_hands(&address, &handshake, &limits).await else { return };
            finding.fail(reason, &limits);
        }
    });
    Some(Probe(task.abort_handle()))
}
