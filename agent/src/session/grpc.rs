//! Streams over gRPC and mutual TLS.

use std::{
    io::ErrorKind,
    pin::Pin,
    sync::{Arc, Mutex, Weak},
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    Stream, StreamExt,
    future::{BoxFuture, join_all},
};
use palisade_proto::agent::{
    Down, ReadmitRequest, RenewRequest, SUPERSEDED, Up, WitnessOrders, WitnessReport, down,
    gateway_client::GatewayClient, witnesses_client::WitnessesClient,
};
use palisade_tunnel::Tunnel;
use tokio::sync::{mpsc, oneshot};
use tonic::{Response, Status, Streaming, transport::Channel};

use super::{CONTROL_MAX, Link, Probe, Renewed, Standing, Transport};
use crate::{
    engine::{Connection, Feature},
    identity::Identity,
    port::{Rt, timeout},
    readmission,
    system::lock,
    tls::{self, ConnectError, MESSAGE_BYTES_MAX, describe},
    uploads::Uploads,
};

const CONNECT_LIMIT: Duration = Duration::from_secs(2);
const OPEN_LIMIT: Duration = Duration::from_secs(3);
const BULK_MAX: usize = 16;
const DOWN_MAX: usize = 16;

/// See the module documentation.
pub struct GrpcTransport {
    rt: Rt,
    pub(crate) features: Vec<Arc<dyn Feature>>,
    pub(crate) uploads: Option<Uploads>,
    /// The session's task owns it, so that the connection closes with the session.
    current: Arc<Mutex<Weak<SessionChannel>>>,
}

/// The connection of a session, which other calls to the same server share.
struct SessionChannel {
    server: String,
    channel: Channel,
}

impl GrpcTransport {
    /// Over tokio's sockets.
    #[must_use]
    pub fn new(rt: Rt) -> Self {
        Self { rt, features: Vec::new(), uploads: None, current: Arc::default() }
    }
}

async fn connect(rt: &Rt, server: &str, identity: &Identity) -> Result<Channel, ConnectError> {
    tls::connect(rt.as_ref(), server, tls::session_config(identity)?, CONNECT_LIMIT).await
}

fn client(channel: Channel) -> GatewayClient<Channel> {
    GatewayClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

impl Transport for GrpcTransport {
    fn open(
        &self,
        server: String,
        identity: Identity,
    ) -> BoxFuture<'static, Result<Link, ConnectError>> {
        let (rt, features) = (self.rt.clone(), self.features());
        let current = self.current.clone();
        Box::pin(async move {
            let channel = connect(&rt, &server, &identity).await?;
            let mut client = client(channel.clone());
            let (control, control_out) = mpsc::channel(CONTROL_MAX);
            let (bulk, bulk_out) = mpsc::channel(BULK_MAX);
            let (down_in, down) = mpsc::channel(DOWN_MAX);
            let stream = Merged { control: control_out, bulk: bulk_out };
            let task = async move {
                let shared = Arc::new(SessionChannel { server, channel: channel.clone() });
                *lock(&current) = Arc::downgrade(&shared);
                // The caller abandons a silent session by dropping its receiver, which closes the stream and the
                // connection.
                let given_up = down_in.clone();
                let (welcomed, session) = oneshot::channel::<String>();
                let work = std::pin::pin!(read(client.session(stream), down_in, Some(welcomed)));
                let beside = std::pin::pin!(async {
                    let Ok(id) = session.await else { return };
                    let session = Connection { id, channel };
                    join_all(Vec::from_iter(features.iter().map(|one| one.connected(&session))))
                        .await;
                    std::future::pending().await
                });
                let work = futures::future::select(work, beside);
                futures::future::select(work, std::pin::pin!(given_up.closed())).await;
            };
            rt.spawn("read a session", Box::pin(task));
            Ok(Link { control, bulk, down })
        })
    }

    fn renew(
        &self,
        server: String,
        identity: Identity,
        csr_der: Vec<u8>,
    ) -> BoxFuture<'static, Result<Renewed, String>> {
        let rt = self.rt.clone();
        Box::pin(async move {
            let channel = connect(&rt, &server, &identity).await;
            let mut client = client(channel.map_err(|error| error.to_string())?);
            let call = client.renew(RenewRequest { csr_der });
            let answer = timeout(rt.as_ref(), OPEN_LIMIT * 3, call)
                .await
                .ok_or_else(|| "no response in time".to_owned())?
                .map_err(|status| describe(&status))?
                .into_inner();
            Ok(Renewed { chain_der: answer.chain_der, ca_der: answer.ca_der })
        })
    }

    fn standing(
        &self,
        server: String,
        identity: Identity,
        request: ReadmitRequest,
    ) -> BoxFuture<'static, Result<Standing, String>> {
        let rt = self.rt.clone();
        Box::pin(async move {
            let config = tls::readmission_config(&identity).map_err(|error| error.to_string())?;
            let channel = tls::connect(rt.as_ref(), &server, config, CONNECT_LIMIT).await;
            let channel = channel.map_err(|error| error.to_string())?;
            match readmission::send(rt.as_ref(), channel, request).await {
                Ok(None) => Ok(Standing::Accepted),
                Ok(Some(new)) => {
                    Ok(Standing::Renewed(Renewed { chain_der: new.chain_der, ca_der: new.ca_der }))
                }
                Err(status) if status.metadata().contains_key(SUPERSEDED) => {
                    Ok(Standing::Superseded(describe(&status)))
                }
                Err(status) if status.code() == tonic::Code::Unauthenticated => {
                    Ok(Standing::Refused(describe(&status)))
                }
                Err(status) => Err(describe(&status)),
            }
        })
    }

    fn probe(&self, address: String) -> BoxFuture<'static, Probe> {
        Box::pin(async move {
            match palisade_https::names::connect(&address).await.map_err(|error| error.kind()) {
                Ok(_) | Err(ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset) => {
                    Probe::Answered
                }
                Err(ErrorKind::HostUnreachable | ErrorKind::TimedOut) => Probe::Unanswered,
                Err(_) => Probe::Unknown,
            }
        })
    }

    fn witness(
        &self,
        server: String,
        identity: Identity,
        report: WitnessReport,
    ) -> BoxFuture<'static, Result<WitnessOrders, String>> {
        let rt = self.rt.clone();
        let session = lock(&self.current).upgrade().filter(|session| session.server == server);
        Box::pin(async move {
            let channel = match session {
                Some(session) => session.channel.clone(),
                None => {
                    connect(&rt, &server, &identity).await.map_err(|error| error.to_string())?
                }
            };
            let response = WitnessesClient::new(channel).report(report).await;
            response.map(Response::into_inner).map_err(|status| describe(&status))
        })
    }

    fn uploads(&self) -> Option<&Uploads> {
        self.uploads.as_ref()
    }

    fn features(&self) -> Vec<Arc<dyn Feature>> {
        self.features.clone()
    }

    fn tunnel(
        &self,
        server: String,
        identity: Identity,
        id: u64,
    ) -> BoxFuture<'static, Result<Tunnel, String>> {
        let rt = self.rt.clone();
        let opening = async move { tls::tunnel(&server, &identity, &id.to_string()).await };
        Box::pin(async move {
            let opened = timeout(rt.as_ref(), OPEN_LIMIT * 3, opening).await;
            opened.unwrap_or_else(|| Err("no response in time".to_owned()))
        })
    }
}

/// Forwards incoming messages. The server may respond to the call only after the first outgoing message, so the
/// response is awaited here, once the caller is able to send.
async fn read(
    call: impl Future<Output = Result<Response<Streaming<Down>>, Status>>,
    down: mpsc::Sender<Result<Down, String>>,
    mut welcomed: Option<oneshot::Sender<String>>,
) {
    let mut answers = match call.await {
        Ok(answer) => answer.into_inner(),
        Err(status) => {
            let _ = down.send(Err(describe(&status))).await;
            return;
        }
    };
    while let Some(answer) = answers.next().await {
        if let Ok(Down { msg: Some(down::Msg::Welcome(welcome)) }) = &answer
            && let Some(first) = welcomed.take()
        {
            let _ = first.send(welcome.session_id.clone());
        }
        let failed = answer.is_err();
        let sent = down.send(answer.map_err(|status| describe(&status))).await;
        if failed || sent.is_err() {
            return;
        }
    }
}

/// Merges both queues into one stream. Control messages have priority.
struct Merged {
    control: mpsc::Receiver<Up>,
    bulk: mpsc::Receiver<Up>,
}

impl Stream for Merged {
    type Item = Up;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Up>> {
        let control = self.control.poll_recv(context);
        if let Poll::Ready(Some(message)) = control {
            return Poll::Ready(Some(message));
        }
        match (control, self.bulk.poll_recv(context)) {
            (_, Poll::Ready(Some(message))) => Poll::Ready(Some(message)),
            // The session ends when both queues are closed.
            (Poll::Ready(None), Poll::Ready(None)) => Poll::Ready(None),
            _ => Poll::Pending,
        }
    }
}
