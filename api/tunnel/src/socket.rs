//! One hop of a tunnel: a WebSocket with pings.

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use futures::{
    SinkExt, StreamExt,
    stream::{SplitSink, SplitStream},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{self, Message as Frame, protocol::WebSocketConfig},
};

use crate::{Control, Data, Failure, Message, Role};

/// How long a sender stays quiet. A ping also detects a peer that went away while its data was waiting to be read.
const PING_EVERY: Duration = Duration::from_secs(2);
/// How long a receiver waits for any frame.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// The library zeroes this much before each read, and TLS delivers records of 16 KiB.
const READ_BYTES: usize = 32 * 1024;

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

type Socket = WebSocketStream<Box<dyn Io>>;

/// Why a tunnel cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The connection is broken.
    #[error("the connection was lost: {0}")]
    Lost(String),
    /// The peer broke the protocol.
    #[error("a message is invalid: {0}")]
    Invalid(String),
    /// The peer sent an error.
    #[error("{}", .0.detail)]
    Failed(Failure),
    /// The TCP connection that the tunnel carries is broken.
    #[error("the forwarded connection failed: {0}")]
    Forwarded(std::io::Error),
}

impl From<tungstenite::Error> for Error {
    fn from(error: tungstenite::Error) -> Self {
        match error {
            tungstenite::Error::Capacity(why) => Self::Invalid(why.to_string()),
            // rustls words this one for programmers.
            tungstenite::Error::Io(why) if why.kind() == std::io::ErrorKind::UnexpectedEof => {
                Self::Lost("the other side closed it".to_owned())
            }
            other => Self::Lost(other.to_string()),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Failed(failure) => failure,
            Error::Invalid(_) => Self::new("INVALID_INPUT", error.to_string()),
            Error::Lost(_) | Error::Forwarded(_) => Self::new("UNAVAILABLE", error.to_string()),
        }
    }
}

/// Both directions of a hop. Dropping it aborts the tunnel.
pub struct Tunnel {
    /// To the peer.
    pub sender: Sender,
    /// From the peer.
    pub receiver: Receiver,
}

fn config() -> Option<WebSocketConfig> {
    let most = Some(MESSAGE_BYTES_MAX);
    let config = WebSocketConfig::default().read_buffer_size(READ_BYTES);
    Some(config.max_message_size(most).max_frame_size(most))
}

impl Tunnel {
    /// A tunnel over a connection whose WebSocket handshake is done.
    pub async fn new(io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, role: Role) -> Self {
        Self::of(Socket::from_raw_socket(Box::new(io), role, config()).await)
    }

    /// Does the handshake for `path` as a client.
    ///
    /// # Errors
    /// The server refused, or the connection is broken.
    pub async fn connect(
        io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        host: &str,
        path: &str,
    ) -> Result<Self, Error> {
        let (url, io) = (format!("wss://{host}{path}"), Box::new(io) as Box<dyn Io>);
        Ok(Self::of(tokio_tungstenite::client_async_with_config(url, io, config()).await?.0))
    }

    fn of(socket: Socket) -> Self {
        let (sink, stream) = socket.split();
        Self { sender: Sender(sink), receiver: Receiver { stream, is_closed: false } }
    }

    /// The next message, for a caller that has nothing to send meanwhile.
    ///
    /// # Errors
    /// See [`Receiver::next`].
    pub async fn next(&mut self) -> Result<Option<Message>, Error> {
        self.sender.wait(self.receiver.next()).await?
    }

    /// Sends a last message and closes. It then reads until the peer has closed too, because closing a socket with
    /// unread bytes discards what the peer has not received yet. A peer that is gone needs neither.
    pub async fn close(mut self, last: Option<Control>) {
        let send = async {
            if let Some(last) = last {
                self.sender.send(last).await?;
            }
            self.sender.0.send(Frame::Close(None)).await?;
            std::future::pending::<Result<(), Error>>().await
        };
        let drain = async {
            while let Ok(Some(_)) = self.receiver.next().await {}
            // After an invalid message the peer is still there, and should learn why.
            if !self.receiver.is_closed {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        futures::future::select(pin!(send), pin!(drain)).await;
    }
}

/// The sending half.
pub struct Sender(SplitSink<Socket, Frame>);

impl Sender {
    /// Sends a message, and waits while the peer does not read.
    ///
    /// # Errors
    /// The connection is broken.
    pub async fn send(&mut self, message: impl Into<Message>) -> Result<(), Error> {
        let frame = match message.into() {
            Message::Data(Data(bytes)) => Frame::Binary(bytes),
            Message::Control(control) => Frame::text(
                serde_json::to_string(&control).map_err(|why| Error::Invalid(why.to_string()))?,
            ),
        };
        Ok(self.0.send(frame).await?)
    }

    /// Waits for `work`, and pings the peer meanwhile. Use it for every wait that can be long.
    ///
    /// # Errors
    /// The connection is broken.
    pub async fn wait<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Error> {
        let mut work = pin!(work);
        loop {
            match timeout(PING_EVERY, work.as_mut()).await {
                Ok(done) => return Ok(done),
                Err(_) => self.0.send(Frame::Ping(Bytes::new())).await?,
            }
        }
    }
}

/// The receiving half.
pub struct Receiver {
    stream: SplitStream<Socket>,
    is_closed: bool,
}

impl Receiver {
    /// The next message, or `None` once the peer has closed the tunnel.
    ///
    /// # Errors
    /// The connection is broken or silent, or the message is invalid.
    pub async fn next(&mut self) -> Result<Option<Message>, Error> {
        while !self.is_closed {
            let frame = timeout(SILENCE_MAX, self.stream.next()).await.map_err(|_| {
                Error::Lost(format!("nothing arrived for {} s", SILENCE_MAX.as_secs()))
            })?;
            match frame.ok_or_else(|| Error::Lost("the other side closed it".to_owned()))?? {
                Frame::Binary(bytes) => return Ok(Some(Data(bytes).into())),
                Frame::Text(text) => {
                    let control = serde_json::from_str::<Control>(&text);
                    return Ok(Some(
                        control.map_err(|why| Error::Invalid(why.to_string()))?.into(),
                    ));
                }
                Frame::Close(_) => self.is_closed = true,
                Frame::Ping(_) | Frame::Pong(_) | Frame::Frame(_) => {}
            }
        }
        Ok(None)
    }
}
