//! Sends the body of a response over a WebSocket. See `assets/stream.js` for the reason.

use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _, future::select};
use http::{HeaderMap, Request, StatusCode, header};
use http_body_util::BodyExt as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use palisade_api::site::Body;
use palisade_contract::{Code, Error, Result};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        handshake::derive_accept_key,
        protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode},
    },
};

use crate::{
    respond::{self, Response},
    visit::Visit,
};

const PROTOCOL: &str = "palisade.stream.v1";
/// The browser sends nothing but control frames.
const RECEIVED_BYTES_MAX: usize = 1024;

type Failure = Box<dyn std::error::Error + Send + Sync>;

fn protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let offered = headers.get(header::SEC_WEBSOCKET_PROTOCOL).and_then(|it| it.to_str().ok());
    offered.unwrap_or_default().split(',').map(str::trim)
}

/// `UI-2`: a browser cannot set headers on a WebSocket, so the token is one of its subprotocols.
pub(crate) fn check_csrf(visit: &Visit, headers: &HeaderMap) -> Result<()> {
    let token = protocols(headers).find_map(|protocol| protocol.strip_prefix("csrf."));
    visit.session.check_csrf(headers, token)
}

pub(crate) fn is_requested(headers: &HeaderMap) -> bool {
    protocols(headers).any(|protocol| protocol == PROTOCOL)
}

/// A valid request for a stream over a WebSocket.
pub(crate) struct Handshake {
    upgrade: OnUpgrade,
    accept_key: String,
}

impl Handshake {
    pub(crate) fn check(visit: &Visit, request: &Request<Bytes>) -> Result<Self> {
        // Unlike a plain response, a WebSocket can be read by another site.
        check_csrf(visit, request.headers())?;
        let key = request.headers().get(header::SEC_WEBSOCKET_KEY);
        let (upgrade, key) = request.extensions().get::<OnUpgrade>().zip(key).ok_or_else(|| {
            Error::new(Code::InvalidInput, "a stream needs a WebSocket handshake over HTTP/1.1")
        })?;
        Ok(Self { upgrade: upgrade.clone(), accept_key: derive_accept_key(key.as_bytes()) })
    }

    /// Accepts the WebSocket, unless the response is a failure.
    pub(crate) fn carry(self, visit: &Visit, response: Response) -> Response {
        if response.status() != StatusCode::OK {
            return response;
        }
        let Self { upgrade, accept_key } = self;
        let task = async move {
            if let Err(error) = send(upgrade, response.into_body()).await {
                tracing::debug!(%error, "a stream of the console broke off");
            }
        };
        visit.context().rt.spawn("console-stream", Box::pin(task));

        let mut accepted = respond::bytes(StatusCode::SWITCHING_PROTOCOLS, "text/plain", "");
        respond::set(&mut accepted, header::CONNECTION, "Upgrade");
        respond::set(&mut accepted, header::UPGRADE, "websocket");
        respond::set(&mut accepted, header::SEC_WEBSOCKET_ACCEPT, &accept_key);
        respond::set(&mut accepted, header::SEC_WEBSOCKET_PROTOCOL, PROTOCOL);
        accepted
    }
}

/// Ends with the body, or when the browser leaves. Only a complete body is followed by a normal closure.
async fn send(upgrade: OnUpgrade, body: Body) -> Result<(), Failure> {
    let config = WebSocketConfig::default()
        .read_buffer_size(RECEIVED_BYTES_MAX)
        .max_frame_size(Some(RECEIVED_BYTES_MAX))
        .max_message_size(Some(RECEIVED_BYTES_MAX));
    let io = TokioIo::new(upgrade.await?);
    let socket = WebSocketStream::from_raw_socket(io, Role::Server, Some(config)).await;
    let (mut sink, mut received) = socket.split();

    let sending = async move {
        let mut chunks = body.into_data_stream();
        while let Some(chunk) = chunks.next().await {
            let message = Message::Binary(chunk?);
            sink.send(message).await?;
        }
        let complete = CloseFrame { code: CloseCode::Normal, reason: "".into() };
        sink.send(Message::Close(Some(complete))).await?;
        Ok::<_, Failure>(())
    };
    let leaving = async move {
        while received.next().await.transpose()?.is_some() {}
        Ok::<_, Failure>(())
    };
    select(Box::pin(sending), Box::pin(leaving)).await.factor_first().0
}
