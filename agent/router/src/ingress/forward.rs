//! Sends a request or a TCP connection to an instance, and tries another where that is safe.

use std::{error::Error as _, io, sync::Arc};

use http::{HeaderMap, Method, Request, Response, StatusCode, Uri, Version, header};
use hyper::{body::Incoming, upgrade::OnUpgrade};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    Shared,
    balance::Lease,
    connection::Accepted,
    headers, hold,
    pool::{Connection, Endpoint, Failure, TlsName},
    record::{Entry, Record},
    reply::{Content, Download, Refusal},
    rules::NOT_ALLOWED,
    table::Route,
    upload::{Outgoing, Upload},
};

/// How often one request or connection is tried.
const ATTEMPTS: usize = 5;

const TIMED_OUT: Refusal =
    Refusal::new(StatusCode::GATEWAY_TIMEOUT, "the instance's node stopped responding");
const NOT_TLS: Refusal =
    Refusal::new(StatusCode::BAD_GATEWAY, "the TLS handshake with the instance failed");
const NOT_HTTP2: Refusal =
    Refusal::new(StatusCode::BAD_GATEWAY, "the instance did not send a valid HTTP/2 response");

/// A request as an instance gets it.
pub(super) struct Outbound {
    pub(super) route: Arc<Route>,
    pub(super) method: Method,
    pub(super) uri: Uri,
    pub(super) headers: HeaderMap,
    pub(super) body: Upload,
    pub(super) http2: bool,
    pub(super) tls: TlsName,
    /// From its sticky cookie.
    pub(super) pin: Option<u64>,
    /// The client's side, if it asks for another protocol.
    pub(super) upgrade: Option<OnUpgrade>,
}

/// An instance's response, and what must last as long as it does.
pub(super) struct Exchange {
    response: Response<Incoming>,
    connection: Connection,
    pub(super) lease: Lease,
}

impl Outbound {
    pub(super) async fn send(&self, shared: &Shared) -> Result<Exchange, Refusal> {
        let limits = &shared.limits;
        let repeatable = self.method.is_idempotent() && self.body.is_small();
        let age = if repeatable { limits.pooled } else { limits.pooled_unrepeatable };
        let (mut failed, mut refusal) = (vec![], Refusal::UNREACHABLE);
        let mut may_be_seen = false;
        for attempt in 0..ATTEMPTS {
            let Some(body) = self.body.rewind() else { break };
            let picked = match self.pick(shared, &failed) {
                Err(hold::REPLACING) if !may_be_seen => Ok(Box::pin(self.wait(shared)).await?),
                picked => picked,
            };
            let lease = picked.map_err(|none| if attempt == 0 { none } else { refusal })?;
            let pooled = match self.http2 {
                // Where one pooled connection was closed, the others may be too.
                _ if refusal != Refusal::UNREACHABLE => None,
                true => lease.0.reuse_http2(&self.tls),
                false => lease.0.reuse_http1(age, &self.tls),
            };
            let reused = pooled.is_some();
            let connection = match pooled {
                Some(connection) => Ok(connection),
                None => Box::pin(lease.0.connect(self.http2, &self.tls, limits)).await,
            };
            if connection.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData) {
                refusal = NOT_TLS;
                lease.0.recheck(&self.route, limits);
            }
            let Ok(mut connection) = connection else {
                failed.push(lease.0.clone());
                continue;
            };
            let may_leave =
                || repeatable && self.method.is_safe() && self.route.balancer.usable_weight() > 0;
            let sent = tokio::select! {
                biased;
                sent = connection.send(self.request(body)) => sent,
                () = lease.0.vanished(limits, may_leave) => {
                    may_be_seen = true;
                    failed.push(lease.0.clone());
                    continue;
                }
            };
            let Failure { error, unsent } = match sent {
                Ok(response) => return Ok(Exchange { response, connection, lease }),
                Err(failure) => failure,
            };
            if let Some(own_fault) = self.body.failure() {
                return Err(own_fault);
            }
            tracing::debug!(instance = lease.0.instance.id, ?error, "a request failed");
            refusal = self.explain(&error);
            may_be_seen |= !unsent;
            lease.0.recheck(&self.route, limits);
            if !(unsent || reused && self.method.is_idempotent() && !error.is_parse()) {
                break;
            }
            if !reused {
                failed.push(lease.0.clone());
            }
        }
        Err(refusal)
    }

    fn pick(&self, shared: &Shared, failed: &[Arc<Endpoint>]) -> Result<Lease, Refusal> {
        shared.table.read().pick(&self.route, self.pin, failed, shared.limits.requests_per_workload)
    }

    async fn wait(&self, shared: &Shared) -> Result<Lease, Refusal> {
        hold::wait(shared, &self.route, self.pin, self.body.length()).await
    }

    fn request(&self, body: Outgoing) -> Request<Outgoing> {
        let mut request = Request::new(body);
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = self.uri.clone();
        *request.headers_mut() = self.headers.clone();
        *request.version_mut() = if self.http2 { Version::HTTP_2 } else { Version::HTTP_11 };
        request
    }

    fn explain(&self, error: &hyper::Error) -> Refusal {
        match error.source().and_then(|it| it.downcast_ref::<io::Error>()) {
            Some(error) if error.kind() == io::ErrorKind::TimedOut => TIMED_OUT,
            _ if self.http2 => NOT_HTTP2,
            _ => Refusal::BAD_RESPONSE,
        }
    }
}

impl Exchange {
    pub(super) fn is_upgrade(&self) -> bool {
        self.response.status() == StatusCode::SWITCHING_PROTOCOLS
    }

    /// The response for the client.
    pub(super) fn into_response(self) -> Response<Content> {
        let Self { mut response, connection, lease } = self;
        *response.version_mut() = Version::HTTP_11;
        headers::remove_hop_by_hop(response.headers_mut());
        response.map(|body| Content::Instance(Download::new(body, connection, lease)))
    }

    /// The `101` response for the client. Once that is sent, a task copies both directions.
    pub(super) fn into_tunnel(self, client: OnUpgrade, mut record: Record) -> Response<Content> {
        let Self { mut response, connection, lease } = self;
        let instance = hyper::upgrade::on(&mut response);
        let protocol = response.headers().get(header::UPGRADE).cloned();
        headers::remove_hop_by_hop(response.headers_mut());
        if let Some(protocol) = protocol {
            headers::set_upgrade(response.headers_mut(), protocol);
        }
        tokio::spawn(async move {
            match futures::future::try_join(client, instance).await {
                Ok((client, instance)) => {
                    drop(connection);
                    splice(TokioIo::new(client), TokioIo::new(instance), &mut record).await;
                }
                Err(_) => record.error = Some("the connection closed during the upgrade"),
            }
            drop((lease, record));
        });
        response.map(|_| Content::default())
    }
}

/// Serves a connection to a TCP route.
pub(super) async fn tcp(accepted: Accepted, port: u16) {
    let Accepted { shared, socket, peer, permit: _permit } = accepted;
    let (route, logged) = {
        let table = shared.table.read();
        (table.tcp_route(port).map(|it| it.choose(|_| ())), table.options.access_log)
    };
    let Some(route) = route else { return };
    let mut record = Record::new(route.stats.clone(), None);
    record.entry = logged.then(|| Entry::tcp(&shared, peer));
    let mut failed = vec![];
    let refusal = loop {
        if route.rules.as_ref().is_some_and(|rules| !rules.allows(Some(peer))) {
            break NOT_ALLOWED;
        }
        let picked =
            shared.table.read().pick(&route, None, &failed, shared.limits.requests_per_workload);
        let picked = match picked {
            // What the client sends meanwhile stays in the socket's buffer.
            Err(hold::REPLACING) => Box::pin(hold::wait(&shared, &route, None, Some(0))).await,
            picked => picked,
        };
        let lease = match picked {
            Ok(lease) => lease,
            Err(refusal) => break refusal,
        };
        if let Ok(instance) = lease.0.dial(&shared.limits).await {
            // The route would keep all its endpoints, and their pools, for as long as this connection.
            drop((route, failed));
            record.served_by(&lease);
            record.respond(StatusCode::OK);
            return splice(socket, instance, &mut record).await;
        }
        failed.push(lease.0.clone());
        if failed.len() == ATTEMPTS {
            break Refusal::UNREACHABLE;
        }
    };
    record.error = Some(refusal.reason);
    record.respond(refusal.status);
}

/// Copies in both directions, until both have ended or one fails.
async fn splice(
    mut client: impl AsyncRead + AsyncWrite + Unpin,
    mut instance: impl AsyncRead + AsyncWrite + Unpin,
    record: &mut Record,
) {
    match tokio::io::copy_bidirectional(&mut client, &mut instance).await {
        Ok((_, to_client)) => record.bytes = to_client,
        Err(_) => record.error = Some("the connection was not closed cleanly"),
    }
}
