//! Connections to one port of one instance.

use std::{
    error::Error as _,
    io,
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use http::{Request, Response};
use hyper::{
    body::Incoming,
    client::conn::{http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    task::AbortHandle,
    time::{Instant, timeout},
};

use super::{
    backend_tls,
    balance::Instance,
    limits::{self, BUFFER_BYTES, Limits},
    lock,
    probe::{self, Probe},
    rules::sticky,
    table::Route,
    upload::Outgoing,
};

/// Unused HTTP/1 connections that are kept for one endpoint.
const IDLE_CONNECTIONS: usize = 1024;
/// Requests on one HTTP/2 connection, unless the instance allows fewer.
const STREAMS: usize = 100;
/// The connection's window holds all streams' windows, so one slow client cannot stall the others.
const STREAM_WINDOW: u32 = 512 * 1024;
/// The kernel ends a connection on which the instance has accepted no data for this long.
const UNRESPONSIVE_MILLISECONDS: u32 = 60_000;

/// One port of one instance. Another instance at the same address and port is another endpoint.
pub(super) struct Endpoint {
    pub(super) instance: Arc<Instance>,
    pub(super) address: String,
    pub(super) port: u16,
    /// What a sticky cookie calls its instance.
    pub(super) pin: u64,
    /// Whether `Pool::avoided` is set. It spares the usual request the lock.
    failing: AtomicBool,
    pool: Mutex<Pool>,
}

#[derive(Default)]
struct Pool {
    /// With the time of their last use, oldest first.
    http1: Vec<(Instant, Http1)>,
    http2: Vec<(Instant, Arc<Http2>)>,
    /// It gets no requests until this test succeeds.
    avoided: Option<Probe>,
    /// The test that follows a failed request.
    handshake: Option<Probe>,
    /// The last connection got no reply at all. A server that shuts down refuses it, and still finishes its requests.
    is_silent: bool,
    /// When a slow request last had it tested.
    suspected: Option<Instant>,
    sweeping: bool,
}

/// The server name of a connection with TLS. It carries only requests for that name.
pub(super) type TlsName = Option<Arc<str>>;

/// A connection that one request uses.
pub(super) enum Connection {
    Http1(Http1),
    /// Each request holds a reference.
    Http2(Arc<Http2>),
}

pub(super) struct Http1 {
    sender: http1::SendRequest<Outgoing>,
    task: AbortHandle,
    tls: TlsName,
    keep: Duration,
}

impl Drop for Http1 {
    /// hyper alone would keep an abandoned response's connection until the instance next writes.
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(super) struct Http2 {
    sender: http2::SendRequest<Outgoing>,
    tls: TlsName,
    /// The instance's limit of concurrent requests.
    streams: Arc<AtomicUsize>,
}

/// Why a request got no response.
pub(super) struct Failure {
    pub(super) error: hyper::Error,
    /// The instance has certainly not acted on it.
    pub(super) unsent: bool,
}

impl Connection {
    pub(super) async fn send(
        &mut self,
        request: Request<Outgoing>,
    ) -> Result<Response<Incoming>, Failure> {
        let result = match self {
            Self::Http1(own) => own.sender.try_send_request(request).await,
            Self::Http2(shared) => shared.sender.clone().try_send_request(request).await,
        };
        result.map_err(|mut error| {
            let returned = error.take_message().is_some();
            let error = error.into_error();
            // A GOAWAY fails only the streams that the instance has not processed.
            let refused = error.source().and_then(|it| it.downcast_ref::<h2::Error>());
            let refused = refused.is_some_and(|it| {
                it.is_remote()
                    && (it.is_go_away() || it.reason() == Some(h2::Reason::REFUSED_STREAM))
            });
            Failure { error, unsent: returned || refused }
        })
    }
}

impl Endpoint {
    pub(super) fn new(instance: Arc<Instance>, address: &str, port: u16) -> Self {
        let (failing, pool) = Default::default();
        Self {
            pin: sticky::digest(&instance.id),
            instance,
            address: address.to_owned(),
            port,
            failing,
            pool,
        }
    }

    /// Whether it accepts connections, as far as is known.
    pub(super) fn is_usable(&self) -> bool {
        !self.failing.load(Relaxed)
    }

    pub(super) fn recovered(&self) {
        let mut pool = lock(&self.pool);
        (pool.avoided, pool.is_silent) = (None, false);
        self.failing.store(false, Relaxed);
    }

    /// Finds out whether a request failed because the endpoint does not speak its route's protocol.
    pub(super) fn recheck(&self, route: &Arc<Route>, limits: &Limits) {
        let mut pool = lock(&self.pool);
        if pool.handshake.as_ref().is_none_or(Probe::has_ended) {
            pool.handshake = probe::recheck(self, route, limits);
        }
    }

    /// Tests the endpoint while a request waits for it. Returns once its node seems gone and the request may leave.
    pub(super) async fn vanished(self: &Arc<Self>, limits: &Limits, may_leave: impl Fn() -> bool) {
        loop {
            tokio::time::sleep(limits.suspect).await;
            let mut pool = lock(&self.pool);
            if pool.is_silent && may_leave() {
                return;
            }
            if self.is_usable() && pool.suspected.is_none_or(|at| at.elapsed() >= limits.suspect) {
                pool.suspected = Some(Instant::now());
                let (endpoint, limits) = (self.clone(), limits.clone());
                // It logs a failure, and goes on if the client gives up.
                tokio::spawn(async move { endpoint.dial(&limits).await.is_ok() });
            }
        }
    }

    /// Opens a TCP connection. The result decides whether the endpoint is avoided.
    pub(super) async fn dial(self: &Arc<Self>, limits: &Limits) -> io::Result<TcpStream> {
        use io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
        let result = probe::connect(&self.address, self.port, limits).await;
        let mut pool = lock(&self.pool);
        let (test, failure) = (pool.avoided.take(), result.as_ref().err().map(io::Error::kind));
        pool.avoided = failure.map(|_| test.unwrap_or_else(|| probe::recover(self, limits)));
        pool.is_silent = matches!(failure, Some(TimedOut | HostUnreachable | NetworkUnreachable));
        let was_failing = self.failing.swap(result.is_err(), Relaxed);
        if let Err(error) = &result {
            // If its node is gone, a request on one of these would hang.
            pool.http1.clear();
            pool.http2.clear();
            drop(pool);
            if !was_failing {
                let Self { instance, address, port, .. } = &**self;
                let (workload, instance) = (&instance.workload.name, &instance.id);
                tracing::warn!(workload, instance, address, port, %error, "the ingress cannot connect to an instance");
            }
        }
        let socket = result?;
        limits::tune(&socket)?;
        Ok(socket)
    }

    /// The pool, unless the endpoint is avoided: only a new connection shows that it has recovered.
    fn reusable(&self) -> Option<MutexGuard<'_, Pool>> {
        Some(lock(&self.pool)).filter(|pool| pool.avoided.is_none())
    }

    /// A pooled HTTP/1 connection that has been unused for less than `age`.
    pub(super) fn reuse_http1(&self, age: Duration, tls: &TlsName) -> Option<Connection> {
        let mut pool = self.reusable()?;
        loop {
            let newest = pool.http1.iter().rposition(|(_, it)| it.tls == *tls)?;
            let (since, connection) = pool.http1.remove(newest);
            if connection.sender.is_ready() {
                return (since.elapsed() < age).then_some(Connection::Http1(connection));
            }
        }
    }

    /// A pooled HTTP/2 connection that can take another request.
    pub(super) fn reuse_http2(&self, tls: &TlsName) -> Option<Connection> {
        let mut pool = self.reusable()?;
        let (used, connection) = pool.http2.iter_mut().find(|(_, it)| {
            it.tls == *tls
                && !it.sender.is_closed()
                && Arc::strong_count(it) <= it.streams.load(Relaxed)
        })?;
        *used = Instant::now();
        Some(Connection::Http2(connection.clone()))
    }

    /// Opens an HTTP connection. A failed TLS handshake is `InvalidData`.
    pub(super) async fn connect(
        self: &Arc<Self>,
        http2: bool,
        tls: &TlsName,
        limits: &Limits,
    ) -> io::Result<Connection> {
        let socket = self.dial(limits).await?;
        rustix::net::sockopt::set_tcp_user_timeout(&socket, UNRESPONSIVE_MILLISECONDS)?;
        let Some(name) = tls else { return self.start(socket, http2, None, limits.pooled).await };
        let secured =
            timeout(limits.head, Box::pin(backend_tls::connect(socket, name, http2))).await;
        let stream = secured.unwrap_or_else(|late| Err(late.into())).map_err(|error| {
            tracing::debug!(instance = self.instance.id, %error, "a TLS handshake failed");
            io::Error::new(io::ErrorKind::InvalidData, error)
        })?;
        self.start(stream, http2, tls.clone(), limits.pooled).await
    }

    async fn start(
        self: &Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        http2: bool,
        tls: TlsName,
        keep: Duration,
    ) -> io::Result<Connection> {
        let io = TokioIo::new(stream);
        // A connection's error also reaches its requests, which report it.
        if !http2 {
            let handshake = http1::Builder::new().max_buf_size(BUFFER_BYTES).handshake(io);
            let (sender, connection) = handshake.await.map_err(io::Error::other)?;
            let task = tokio::spawn(connection.with_upgrades()).abort_handle();
            return Ok(Connection::Http1(Http1 { sender, task, tls, keep }));
        }
        let handshake = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(STREAM_WINDOW * (STREAMS as u32 + 1))
            .max_header_list_size(BUFFER_BYTES as u32)
            .max_send_buf_size(BUFFER_BYTES)
            .handshake(io);
        let (sender, mut connection) = handshake.await.map_err(io::Error::other)?;
        let streams = Arc::new(AtomicUsize::new(STREAMS));
        let shared = Arc::new(Http2 { sender, tls, streams: streams.clone() });
        tokio::spawn(std::future::poll_fn(move |cx| {
            streams.store(connection.current_max_send_streams().min(STREAMS), Relaxed);
            std::pin::Pin::new(&mut connection).poll(cx)
        }));
        self.store(keep, |pool| pool.http2.push((Instant::now(), shared.clone())));
        Ok(Connection::Http2(shared))
    }

    /// Keeps a connection whose response has ended.
    pub(super) fn put_back(self: &Arc<Self>, connection: Connection) {
        let Connection::Http1(mut connection) = connection else { return };
        let keep = connection.keep;
        let store = move |endpoint: &Arc<Self>, connection| {
            endpoint.store(keep, |pool| {
                if pool.http1.len() < IDLE_CONNECTIONS {
                    pool.http1.push((Instant::now(), connection));
                }
            });
        };
        if connection.sender.is_ready() {
            store(self, connection);
        } else if !connection.sender.is_closed() {
            // Its task is a moment behind, or is still sending the request's body.
            let endpoint = Arc::downgrade(self);
            tokio::spawn(async move {
                if let Ok(Ok(())) = timeout(keep, connection.sender.ready()).await
                    && let Some(endpoint) = endpoint.upgrade()
                {
                    store(&endpoint, connection);
                }
            });
        }
    }

    fn store(self: &Arc<Self>, keep: Duration, add: impl FnOnce(&mut Pool)) {
        let mut pool = lock(&self.pool);
        add(&mut pool);
        if !std::mem::replace(&mut pool.sweeping, true) {
            tokio::spawn(sweep(Arc::downgrade(self), keep));
        }
    }
}

/// Closes unused connections. It runs only while the pool has any.
async fn sweep(endpoint: Weak<Endpoint>, keep: Duration) {
    loop {
        tokio::time::sleep(keep / 4).await;
        let Some(endpoint) = endpoint.upgrade() else { return };
        let mut pool = lock(&endpoint.pool);
        pool.http1.retain(|(used, it)| used.elapsed() < keep && !it.sender.is_closed());
        pool.http2.retain(|(used, it)| {
            (used.elapsed() < keep || Arc::strong_count(it) > 1) && !it.sender.is_closed()
        });
        if pool.http1.is_empty() && pool.http2.is_empty() {
            (pool.http1, pool.http2, pool.sweeping) = Default::default();
            return;
        }
    }
}
