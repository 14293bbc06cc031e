//! Serves one HTTP connection, from the handshake to its end.
//!
//! hyper keeps 16 KB of buffers for an HTTP/1 connection. So a connection that goes quiet is *parked*: its socket is taken
//! back from hyper until the next request starts.

use std::{
    convert::Infallible,
    io::ErrorKind::{ConnectionReset, TimedOut, UnexpectedEof},
    net::IpAddr,
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering::Relaxed},
    task::Poll,
    time::Duration,
};

use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::{
    body::Incoming,
    server::conn::{http1, http2},
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::AsyncWriteExt,
    net::TcpStream,
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    Shared,
    client::{Activity, Client, ClientIo, Stream},
    limits::{BUFFER_BYTES, HEAD_BYTES, Permit, STREAMS},
    record::refused,
    reply::{self, Reply},
    request,
};

/// How long data from the client is discarded before an early close.
pub(super) const LINGER: Duration = Duration::from_secs(2);
/// How often an HTTP/2 connection is checked within the idle limit.
const IDLE_CHECKS: u32 = 5;
const HEAD_TIMEOUT: &[u8] =
    b"HTTP/1.1 408 Request Timeout\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n\
    the request's headers arrived too slowly\n";

/// A connection that has been accepted and counted.
pub(super) struct Accepted {
    pub(super) shared: Arc<Shared>,
    pub(super) socket: TcpStream,
    pub(super) peer: IpAddr,
    pub(super) permit: Permit,
}

/// The large futures are boxed, so that a parked connection does not keep their memory.
pub(super) async fn serve(accepted: Accepted, tls: bool, closing: watch::Receiver<()>) {
    let Some((client, mut io)) = Box::pin(open(accepted, tls, closing)).await else { return };
    let limits = &client.shared.limits;
    if timeout(limits.head, io.read_ahead(3)).await != Ok(true) {
        return;
    }
    // The start of the HTTP/2 preface, with or without TLS.
    if io.ahead.starts_with(b"PRI") {
        io.start_http2();
        return Box::pin(serve_http2(&client, io)).await;
    }
    let mut head_started = Instant::now();
    loop {
        let before = client.activity.started.load(Relaxed);
        io = match Box::pin(serve_http1(&client, io)).await {
            Some(parked) => parked,
            None => return,
        };
        if io.ahead.is_empty() {
            if !next_request(&client, &mut io).await {
                return Box::pin(close(io, b"", false)).await;
            }
            head_started = Instant::now();
        } else if client.activity.started.load(Relaxed) != before {
            head_started = Instant::now();
        } else if head_started.elapsed() >= limits.head {
            let reason = "the request's headers arrived too slowly";
            refused(&client.shared, client.peer, StatusCode::REQUEST_TIMEOUT, reason);
            return Box::pin(close(io, HEAD_TIMEOUT, true)).await;
        }
    }
}

async fn open(
    accepted: Accepted,
    tls: bool,
    closing: watch::Receiver<()>,
) -> Option<(Arc<Client>, ClientIo)> {
    let Accepted { shared, socket, peer, permit } = accepted;
    let (tls_name, stream): (_, Box<dyn Stream>) = if tls {
        let stream = timeout(shared.limits.head, shared.tls.accept(socket)).await;
        let log = |error: &std::io::Error| {
            // The client left, as a load balancer's health check does.
            if !matches!(error.kind(), UnexpectedEof | ConnectionReset) {
                refused(&shared, peer, StatusCode::BAD_REQUEST, &format!("TLS failed: {error}"));
            }
        };
        let stream = stream.unwrap_or_else(|_| Err(TimedOut.into())).inspect_err(log).ok()?;
        (Some(stream.get_ref().1.server_name().unwrap_or_default().to_owned()), Box::new(stream))
    } else {
        (None, Box::new(socket))
    };
    let peer_header = HeaderValue::try_from(peer.to_string()).ok()?;
    let activity = Activity::default();
    let client = Arc::new(Client { shared, peer, peer_header, tls_name, closing, activity });
    Some((client.clone(), ClientIo::new(stream, client, permit)))
}

/// Waits for the next request of a parked connection.
///
/// Closing at once when the listener closes would fail a request that is on its way. So the client gets time to send one
/// more, and that response tells it to close.
async fn next_request(client: &Client, io: &mut ClientIo) -> bool {
    let limits = &client.shared.limits;
    let mut closing = client.closing.clone();
    let limit = tokio::select! {
        biased;
        started = timeout(limits.idle, io.read_ahead(1)) => return started == Ok(true),
        _ = closing.changed() => limits.closing_idle,
    };
    timeout(limit, io.read_ahead(1)).await == Ok(true)
}

/// Sends `last` and closes. With `linger` it first discards what the client still sends: closing with unread data resets
/// the connection, and the client could lose the response.
async fn close(mut io: ClientIo, last: &[u8], linger: bool) {
    let closing = async {
        io.write_all(last).await?;
        io.shutdown().await?;
        if linger {
            tokio::io::copy(&mut io, &mut tokio::io::sink()).await?;
        }
        std::io::Result::Ok(())
    };
    if let Ok(Err(error)) = timeout(LINGER, closing).await {
        tracing::trace!(%error, "a client's connection did not close cleanly");
    }
}

/// Serves requests until the connection ends, or until it is quiet: then it returns the socket.
async fn serve_http1(client: &Arc<Client>, io: ClientIo) -> Option<ClientIo> {
    let (limits, activity) = (&client.shared.limits, &client.activity);
    let mut connection = http1::Builder::new()
        .header_read_timeout(None)
        .max_header_size(HEAD_BYTES)
        .max_buf_size(BUFFER_BYTES)
        .serve_connection(TokioIo::new(io), Service(client.clone()))
        .with_upgrades();
    let mut timer = pin!(sleep(limits.park));
    let (mut seen, mut quiet) = (activity.started.load(Relaxed), Duration::ZERO);
    let ended = std::future::poll_fn(|cx| {
        if let Poll::Ready(result) = Pin::new(&mut connection).poll(cx) {
            return Poll::Ready(Some(result));
        }
        // A response ends in this task, so the timer needs no watching while one is open.
        while activity.open.load(Relaxed) == 0 && timer.as_mut().poll(cx).is_ready() {
            let started = activity.started.load(Relaxed);
            if std::mem::replace(&mut seen, started) != started || activity.blocked.load(Relaxed) {
                quiet = Duration::ZERO;
            } else if activity.unread.load(Relaxed) == 0 {
                return Poll::Ready(None);
            } else if quiet >= limits.idle {
                // hyper may be in the middle of that body, so the connection cannot be parked.
                return Poll::Ready(Some(Ok(())));
            } else {
                quiet += limits.park;
            }
            timer.as_mut().reset(Instant::now() + limits.park);
        }
        Poll::Pending
    })
    .await;
    // An upgraded connection has no parts.
    let parts = connection.into_parts()?;
    let mut io = parts.io.into_inner();
    let Some(result) = ended else {
        io.unread(&parts.read_buf);
        return Some(io);
    };
    if let Err(error) = &result {
        tracing::debug!(peer = %client.peer, %error, "an HTTP/1 connection failed");
        if error.is_parse() {
            let status = match error.is_parse_too_large() {
                true => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
                false => StatusCode::BAD_REQUEST,
            };
            refused(&client.shared, client.peer, status, &error.to_string());
        }
    }
    if result.map_or_else(|error| error.is_parse(), |()| activity.unread.load(Relaxed) > 0) {
        close(io, b"", true).await;
    }
    None
}

async fn serve_http2(client: &Arc<Client>, io: ClientIo) {
    let (limits, activity) = (&client.shared.limits, &client.activity);
    let mut connection = pin!(
        http2::Builder::new(Executor(limits.slow))
            .max_concurrent_streams(STREAMS)
            .max_header_list_size(HEAD_BYTES as u32)
            .max_send_buf_size(BUFFER_BYTES)
            .serve_connection(TokioIo::new(io), Service(client.clone()))
    );
    let mut closing = client.closing.clone();
    let mut closed = pin!(closing.changed());
    let mut timer = pin!(sleep(limits.idle / IDLE_CHECKS));
    let (mut seen, mut quiet, mut ending) = (0, 0, false);
    let mut logged = 0;
    let mut log_refusals = || {
        let all = activity.arrived.load(Relaxed).saturating_sub(activity.started.load(Relaxed));
        for _ in (std::mem::replace(&mut logged, all)..all).take(STREAMS as usize) {
            let reason = "the HTTP/2 request is malformed, or exceeds a limit";
            refused(&client.shared, client.peer, StatusCode::BAD_REQUEST, reason);
        }
    };
    // A client that ignores the request to close is dropped after a second idle period.
    while quiet < 2 * IDLE_CHECKS {
        let end = tokio::select! {
            biased;
            result = &mut connection => {
                if let Err(error) = result {
                    tracing::debug!(peer = %client.peer, %error, "an HTTP/2 connection failed");
                }
                return log_refusals();
            }
            _ = &mut closed, if !ending => true,
            () = &mut timer => {
                timer.as_mut().reset(Instant::now() + limits.idle / IDLE_CHECKS);
                // While hyper cannot write, it starts no requests.
                if !activity.blocked.load(Relaxed) {
                    log_refusals();
                }
                let started = activity.started.load(Relaxed);
                let unused = std::mem::replace(&mut seen, started) == started;
                quiet = if unused && activity.open.load(Relaxed) == 0 { quiet + 1 } else { 0 };
                quiet >= IDLE_CHECKS
            }
        };
        if end && !std::mem::replace(&mut ending, true) {
            connection.as_mut().graceful_shutdown();
        }
    }
}

struct Service(Arc<Client>);

impl hyper::service::Service<Request<Incoming>> for Service {
    type Response = Response<Reply>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Reply>, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        Box::pin(request::handle(self.0.clone(), request))
    }
}

/// Runs each HTTP/2 request in a task, with this limit for a slow reader.
#[derive(Clone)]
struct Executor(Duration);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, stream: F) {
        tokio::spawn(reply::paced(Box::pin(stream), self.0));
    }
}
