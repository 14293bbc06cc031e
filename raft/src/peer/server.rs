//! The peer port's server. It accepts connections, authenticates them, and passes each call to the local replica.
//!
//! # Invariants
//! - `PEER-4` The vote in a Raft message must be the caller's own.
#![allow(
    clippy::disallowed_methods,
    reason = "the real network is on this side of the Transport port"
)]

use std::{
    collections::BTreeMap,
    convert::Infallible,
    io,
    net::IpAddr,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::{FutureExt, Stream, StreamExt, TryFutureExt, future::BoxFuture, stream::BoxStream};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use palisade_state::{Rt, port::timeout};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Semaphore, oneshot},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tonic::{
    Request, Response, Status, Streaming, body::Body, service::interceptor::InterceptedService,
};
use tower::Service as _;

use super::{
    Door, PeerApi, PeerError, TlsState,
    boots::{Boots, Seat},
    caller::Caller,
    client::{LOST, MESSAGE_BYTES_MAX, REMOVED},
    gate::{Arrival, Gate},
    io::{Tag, Whole},
    refused::Watched,
    store_server::StoreService,
    wire::{
        self,
        admin_server::{Admin, AdminServer},
        links_server::{Links, LinksServer},
        peer_server::{Peer, PeerServer},
    },
};
use crate::{
    Identity,
    metrics::{Metrics, Refused, RefusedLabel},
    store::Service,
};

const PING_EVERY: Duration = Duration::from_secs(3);
const PING_LIMIT: Duration = Duration::from_secs(8);
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(5);
/// The maximum number of concurrent handshakes. Further connections wait to be accepted.
pub(crate) const HANDSHAKES_MAX: usize = 256;

impl Tag for Arrival {
    fn received(&self) {
        self.seat.heard();
    }

    fn is_refused(&self) -> bool {
        self.watched.is_refused()
    }
}

/// Why a connection was not established.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Turned {
    /// The caller sent nothing, as in a port probe.
    Silent,
    /// The caller closed the connection after it saw this replica's certificate.
    ByCaller,
    /// The caller's key was revoked, or its CA is no longer trusted.
    Revoked,
    /// The caller does not belong to this cluster.
    Stranger,
}

impl Turned {
    pub(super) fn by(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe => return Self::Silent,
            _ => {}
        }
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
        match cause {
            Some(rustls::Error::AlertReceived(_)) => Self::ByCaller,
            _ => Self::Stranger,
        }
    }

    fn message(self) -> &'static str {
        match self {
            Self::Silent => "a connection closed during the handshake",
            Self::ByCaller => {
                "a caller disconnected after seeing this replica's certificate: it expects another replica at \
                 this address, or does not trust this cluster's CA"
            }
            Self::Revoked => {
                "a connection was rejected: the caller's certificate is no longer accepted"
            }
            Self::Stranger => {
                "a connection was rejected: the caller is not a replica or gateway of this cluster"
            }
        }
    }
}

/// The minimum time between identical log lines about one caller.
const LOG_EVERY: Duration = Duration::from_secs(60);
/// How many callers are remembered.
const CALLERS_MAX: usize = 256;

/// For each caller and failure, the time of the last log line and the number of failures since.
#[derive(Default)]
struct LogThrottle(Mutex<BTreeMap<(IpAddr, Turned), LastLine>>);

struct LastLine {
    logged_at: Duration,
    failures_since: u64,
}

impl LogThrottle {
    /// Counts a failure at `now`. If it should be logged, returns the count since the last line. The first failure is
    /// logged immediately, and later ones once a minute.
    fn record(&self, now: Duration, from: IpAddr, what: Turned) -> Option<u64> {
        let mut lines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if lines.len() >= CALLERS_MAX {
            lines.retain(|_, line| now.saturating_sub(line.logged_at) < LOG_EVERY);
        }
        if lines.len() >= CALLERS_MAX {
            lines.clear();
        }

        let Some(line) = lines.get_mut(&(from, what)) else {
            lines.insert((from, what), LastLine { logged_at: now, failures_since: 0 });
            return Some(1);
        };
        line.failures_since = line.failures_since.saturating_add(1);
        if now.saturating_sub(line.logged_at) < LOG_EVERY {
            return None;
        }

        line.logged_at = now;
        Some(std::mem::take(&mut line.failures_since))
    }
}

/// A connection whose certificate was checked.
type PeerIo = Whole<TlsStream<TcpStream>, Arrival>;

/// Options for the peer server.
pub(crate) struct ServeOptions {
    pub(crate) rt: Rt,
    pub(crate) tls: Arc<TlsState>,
    pub(crate) identity: Arc<Identity>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) api: Arc<dyn PeerApi>,
    pub(crate) store: Service,
    pub(crate) door: Arc<dyn Door>,
    /// The time within which a dead process is detected.
    pub(crate) hold: Duration,
    /// The maximum number of concurrent handshakes.
    pub(crate) handshakes: usize,
}

/// Serves peers on `listener` until `stop` fires or is dropped.
pub(crate) fn serve(listener: TcpListener, options: ServeOptions, stop: oneshot::Receiver<()>) {
    let ServeOptions { rt, tls, identity, metrics, api, store, door, hold, handshakes } = options;
    let boots = Boots::new(rt.clone(), hold);
    let handshakes = Arc::new(Semaphore::new(handshakes));

    let gate = Gate::of_peers(identity, metrics.clone(), door);
    let peer = PeerServer::new(Served(api.clone()))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let services = Services {
        peer: InterceptedService::new(peer, gate.clone()),
        links: InterceptedService::new(LinksServer::new(Served(api.clone())), gate.clone()),
        admin: InterceptedService::new(AdminServer::new(Served(api)), gate.clone()),
        store: StoreService::new(store, gate.of_store()),
    };

    let accept = accept(listener, rt.clone(), tls, metrics, (boots, handshakes.clone()), services);
    rt.spawn(
        "peer-accept",
        futures::future::select(Box::pin(accept), stop).map(move |_| handshakes.close()).boxed(),
    );
}

/// The services of the port, each behind its gate. They are called straight from the connection: tonic's own server puts
/// a router and several boxed layers before each call, none of which is needed here.
#[derive(Clone)]
struct Services {
    peer: InterceptedService<PeerServer<Served>, Gate>,
    links: InterceptedService<LinksServer<Served>, Gate>,
    admin: InterceptedService<AdminServer<Served>, Gate>,
    store: StoreService,
}

impl Services {
    /// All of them are always ready.
    fn call(
        &mut self,
        request: http::Request<Body>,
    ) -> BoxFuture<'static, Result<http::Response<Body>, Infallible>> {
        let boxed = |response: http::Response<_>| response.map(Body::new);
        match request.uri().path().split('/').nth(1) {
            Some(wire::store_server::SERVICE_NAME) => self.store.call(request),
            Some(wire::admin_server::SERVICE_NAME) => {
                self.admin.call(request).map_ok(boxed).boxed()
            }
            Some(wire::links_server::SERVICE_NAME) => {
                self.links.call(request).map_ok(boxed).boxed()
            }
            // The Peer service responds to unknown paths with "unimplemented".
            _ => self.peer.call(request).map_ok(boxed).boxed(),
        }
    }

    /// Serves one connection until it closes.
    async fn serve(self, io: PeerIo) {
        let arrival = io.tag.clone();
        let this = Mutex::new(self);
        let service = hyper::service::service_fn(move |mut request: http::Request<_>| {
            request.extensions_mut().insert(arrival.clone());
            let mut services = this.lock().unwrap_or_else(PoisonError::into_inner);
            services.call(request.map(Body::new))
        });

        let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .auto_date_header(false)
            .max_concurrent_streams(None)
            .initial_stream_window_size(4 * 1024 * 1024)
            .initial_connection_window_size(16 * 1024 * 1024)
            // Pings detect a peer whose whole machine went down.
            .keep_alive_interval(PING_EVERY)
            .keep_alive_timeout(PING_LIMIT)
            .serve_connection(TokioIo::new(io), service);
        if let Err(error) = connection.await {
            tracing::debug!(%error, "a connection to the peer port failed");
        }
    }
}

async fn accept(
    listener: TcpListener,
    rt: Rt,
    tls: Arc<TlsState>,
    metrics: Arc<Metrics>,
    (boots, handshakes): (Arc<Boots>, Arc<Semaphore>),
    services: Services,
) {
    let throttle = Arc::<LogThrottle>::default();
    while let Ok(permit) = handshakes.clone().acquire_owned().await {
        let (tcp, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(error = %error, "accepting a peer failed");
                rt.sleep(Duration::from_millis(50)).await;
                continue;
            }
        };

        let (limit_rt, tls, metrics, services) =
            (rt.clone(), tls.clone(), metrics.clone(), services.clone());
        let (seat, throttle) = (boots.seat(), throttle.clone());
        rt.spawn(
            "peer-connection",
            Box::pin(async move {
                let outcome =
                    timeout(limit_rt.as_ref(), HANDSHAKE_LIMIT, handshake(tcp, &tls, seat)).await;
                if permit.semaphore().is_closed() {
                    // The replica has stopped meanwhile.
                    return;
                }
                drop(permit);

                let late = || Err((Turned::Stranger, "it did not finish its handshake".into()));
                let (what, why) = match outcome.unwrap_or_else(late) {
                    Ok(io) => return services.serve(io).await,
                    Err(turned) => turned,
                };

                if matches!(what, Turned::Revoked | Turned::Stranger) {
                    let label = RefusedLabel { why: Refused::Certificate };
                    metrics.peers_refused.get_or_create(&label).inc();
                }
                if what != Turned::Silent
                    && let Some(times) = throttle.record(limit_rt.now(), from.ip(), what)
                {
                    tracing::warn!(from = %from, why, times, "{}", what.message());
                }
            }),
        );
    }
}

async fn handshake(
    tcp: TcpStream,
    tls: &TlsState,
    seat: Arc<Seat>,
) -> Result<PeerIo, (Turned, String)> {
    let _ = tcp.set_nodelay(true);
    let stream = TlsAcceptor::from(tls.server())
        .accept(tcp)
        .await
        .map_err(|error| (Turned::by(&error), error.to_string()))?;

    let stranger = |why: String| (Turned::Stranger, why);
    let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let leaf = certificates.first().ok_or_else(|| stranger("it has no certificate".to_owned()))?;
    let caller = tls.caller_of(leaf).map_err(stranger)?;

    let watched = Watched { holder: tls.refusals().holder(leaf), refusals: tls.refusals().clone() };
    if watched.is_refused() {
        let why = format!("the key of {caller} was revoked, or its CA is no longer trusted");
        return Err((Turned::Revoked, why));
    }
    let arrival = Arrival { caller, seat, watched: Arc::new(watched) };
    Ok(Whole::new(stream, arrival))
}

/// Hands calls to the local replica.
struct Served(Arc<dyn PeerApi>);

impl From<PeerError> for Status {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Refused(why) => Self::permission_denied(why),
            PeerError::Removed(why) => {
                let mut status = Self::permission_denied(why);
                let mark = tonic::metadata::MetadataValue::from_static("1");
                status.metadata_mut().insert(REMOVED, mark);
                status
            }
            PeerError::Lost { floor, why } => {
                let mut status = Self::permission_denied(why);
                status.metadata_mut().insert(LOST, floor.into());
                status
            }
            PeerError::Unreachable(why) | PeerError::Waits(why) => Self::unavailable(why),
            PeerError::Failed(why) => Self::internal(why),
        }
    }
}

/// The items of a request stream until it ends or breaks.
pub(super) fn whole<T: Send + 'static>(stream: Streaming<T>) -> BoxStream<'static, T> {
    stream
        .map(Result::ok)
        .take_while(|item| std::future::ready(item.is_some()))
        .filter_map(std::future::ready)
        .boxed()
}

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
type UnaryReply<'a, T> = BoxFuture<'a, Result<Response<T>, Status>>;

fn replies<T: 'static>(answers: BoxStream<'static, Result<T, PeerError>>) -> Replies<T> {
    Box::pin(answers.map(|answer| answer.map_err(Status::from)))
}

/// Responds to a unary call.
fn unary<'a, T: Send + 'a>(answer: BoxFuture<'static, Result<T, PeerError>>) -> UnaryReply<'a, T> {
    Box::pin(async move { Ok(Response::new(answer.await?)) })
}

/// `PEER-4`
fn check_own_vote(vote: Option<&wire::Vote>, caller: u64) -> Result<(), PeerError> {
    match vote {
        Some(vote) if vote.node != caller => {
            tracing::warn!(
                caller,
                speaks_for = vote.node,
                "rejected a message that carried another replica's vote"
            );
            let why = format!("replica {caller} sent a message as replica {}", vote.node);
            Err(PeerError::Refused(why))
        }
        _ => Ok(()),
    }
}

/// A request that carries a vote; refused when the vote is not the caller's.
fn with_own_vote<T>(request: Request<T>, vote: fn(&T) -> Option<&wire::Vote>) -> Result<T, Status> {
    let caller = caller(&request)?;
    let request = request.into_inner();
    check_own_vote(vote(&request), caller)?;
    Ok(request)
}

#[tonic::async_trait]
impl Peer for Served {
    type AppendStream = Replies<wire::AppendReply>;

    async fn append(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let from = caller(&request)?;
        let requests = whole(request.into_inner()).take_while(move |request| {
            std::future::ready(check_own_vote(request.vote.as_ref(), from).is_ok())
        });
        let answers = self.0.append(requests.boxed()).await?;
        Ok(Response::new(replies(answers)))
    }

    async fn heartbeat(
        &self,
        request: Request<wire::AppendRequest>,
    ) -> Result<Response<wire::AppendReply>, Status> {
        unary(self.0.heartbeat(with_own_vote(request, |request| request.vote.as_ref())?)).await
    }

    async fn vote(
        &self,
        request: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteReply>, Status> {
        unary(self.0.vote(with_own_vote(request, |request| request.vote.as_ref())?)).await
    }

    async fn pre_vote(
        &self,
        request: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteReply>, Status> {
        unary(self.0.pre_vote(with_own_vote(request, |request| request.vote.as_ref())?)).await
    }

    async fn transfer(
        &self,
        request: Request<wire::TransferRequest>,
    ) -> Result<Response<wire::TransferReply>, Status> {
        unary(self.0.transfer(with_own_vote(request, |request| request.from.as_ref())?)).await
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotChunk>>,
    ) -> Result<Response<wire::SnapshotReply>, Status> {
        let from = caller(&request)?;
        let chunks = request.into_inner().map(move |chunk| {
            let chunk = chunk.map_err(|status| PeerError::Failed(status.message().to_owned()))?;
            let vote = chunk.head.as_ref().and_then(|head| head.vote.as_ref());
            check_own_vote(vote, from).map(|()| chunk)
        });
        unary(self.0.snapshot(chunks.boxed())).await
    }

    async fn history(
        &self,
        request: Request<wire::HistoryRequest>,
    ) -> Result<Response<wire::HistoryReply>, Status> {
        caller(&request)?;
        unary(self.0.history(request.into_inner())).await
    }

    async fn snapshot_have(
        &self,
        request: Request<wire::SnapshotHead>,
    ) -> Result<Response<wire::SnapshotOffset>, Status> {
        unary(self.0.snapshot_have(with_own_vote(request, |head| head.vote.as_ref())?)).await
    }
}

/// The replica that the connection's certificate names.
fn caller<T>(request: &Request<T>) -> Result<u64, Status> {
    match request.extensions().get::<Arrival>() {
        Some(Arrival { caller: Caller::Replica(id), .. }) => Ok(*id),
        _ => Err(Status::permission_denied("the caller is not a replica")),
    }
}

#[tonic::async_trait]
impl Admin for Served {
    async fn manage(
        &self,
        request: Request<wire::ManageRequest>,
    ) -> Result<Response<wire::ManageReply>, Status> {
        let from = caller(&request)?;
        unary(self.0.manage(wire::ManageRequest { from, ..request.into_inner() })).await
    }

    async fn trust(
        &self,
        request: Request<wire::TrustRequest>,
    ) -> Result<Response<wire::TrustReply>, Status> {
        unary(self.0.trust(caller(&request)?)).await
    }
}

#[tonic::async_trait]
impl Links for Served {
    async fn reach(
        &self,
        request: Request<wire::ReachRequest>,
    ) -> Result<Response<wire::ReachReply>, Status> {
        let from = caller(&request)?;
        unary(self.0.reach(wire::ReachRequest { from, ..request.into_inner() })).await
    }
}

#[cfg(test)]
mod line_tests {
    use super::*;

    #[test]
    fn the_same_of_the_same_caller_is_one_line_a_minute_that_counts() {
        let throttle = LogThrottle::default();
        let [one, other] = [1, 2].map(|n| IpAddr::from([10, 0, 0, n]));
        let at = Duration::from_secs;
        assert_eq!(throttle.record(at(5), one, Turned::Revoked), Some(1));
        let more: Vec<u64> =
            (0..500).filter_map(|_| throttle.record(at(64), one, Turned::Revoked)).collect();
        assert!(more.is_empty(), "{more:?}");
        assert_eq!(throttle.record(at(64), other, Turned::Revoked), Some(1), "another caller");
        assert_eq!(throttle.record(at(64), one, Turned::ByCaller), Some(1), "something else");
        assert_eq!(throttle.record(at(65), one, Turned::Revoked), Some(501));
        assert_eq!(throttle.record(at(66), one, Turned::Revoked), None);
        assert_eq!(throttle.record(at(200), one, Turned::Revoked), Some(2));
    }

    #[test]
    fn it_is_said_who_hung_up() {
        let of = |error| Turned::by(&io::Error::new(io::ErrorKind::InvalidData, error));
        let alert = rustls::AlertDescription::BadCertificate;
        assert_eq!(of(rustls::Error::AlertReceived(alert)), Turned::ByCaller);
        assert_eq!(of(rustls::Error::NoCertificatesPresented), Turned::Stranger);
        let gone = io::Error::new(io::ErrorKind::UnexpectedEof, "eof");
        assert_eq!(Turned::by(&gone), Turned::Silent);
    }
}
