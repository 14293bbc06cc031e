//! A client's connection: what its requests share, and its socket.

use std::{
    io::{self, IoSlice},
    mem::MaybeUninit,
    net::IpAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use http::HeaderValue;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::watch,
};

use super::{
    Shared,
    escape::Head,
    frames::Frames,
    limits::{Pace, Permit},
};

/// What the requests of one connection share.
pub(super) struct Client {
    pub(super) shared: Arc<Shared>,
    pub(super) peer: IpAddr,
    /// `peer` as text.
    pub(super) peer_header: HeaderValue,
    /// The name in the TLS handshake, which is empty if there was none; `None` for plain HTTP.
    pub(super) tls_name: Option<String>,
    /// Its sender is dropped when the listener closes.
    pub(super) closing: watch::Receiver<()>,
    pub(super) activity: Activity,
}

impl Client {
    pub(super) fn is_closing(&self) -> bool {
        self.closing.has_changed().is_err()
    }

    pub(super) fn scheme(&self) -> &'static str {
        if self.tls_name.is_some() { "https" } else { "http" }
    }
}

/// Shows whether a connection is between requests, which hyper does not expose.
#[derive(Default)]
pub(super) struct Activity {
    /// Requests so far.
    pub(super) started: AtomicUsize,
    /// HTTP/2 requests that have arrived. hyper refuses some of them without starting them.
    pub(super) arrived: AtomicUsize,
    /// Requests whose response has not ended.
    pub(super) open: AtomicUsize,
    /// Request bodies that have not been read to their end.
    pub(super) unread: AtomicUsize,
    /// Data waits for the client to read it.
    pub(super) blocked: AtomicBool,
}

/// A TCP or TLS stream.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Where the next bytes from the client belong.
enum Position {
    /// In the request that follows this many others.
    Http1(usize, Head),
    Http2(Frames),
}

/// The client's socket. Writes fail if the client reads too slowly.
pub(super) struct ClientIo {
    stream: Box<dyn Stream>,
    /// Bytes that were received, and that reads return first.
    pub(super) ahead: Bytes,
    position: Position,
    pace: Pace,
    client: Arc<Client>,
    _permit: Permit,
}

impl ClientIo {
    pub(super) fn new(stream: Box<dyn Stream>, client: Arc<Client>, permit: Permit) -> Self {
        let pace = Pace::new(client.shared.limits.slow);
        let position = Position::Http1(0, Head::default());
        Self { stream, ahead: Bytes::new(), position, pace, client, _permit: permit }
    }

    /// Reads the connection as HTTP/2, from the first byte of `ahead` on.
    pub(super) fn start_http2(&mut self) {
        self.position = Position::Http2(Frames::new());
        if let Some(escaped) = self.escape(&self.ahead.clone()) {
            self.ahead = escaped.into();
        }
    }

    /// What hyper should read in place of these received bytes, or `None` if they need no change.
    fn escape(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let Activity { started, arrived, open, unread, .. } = &self.client.activity;
        match &mut self.position {
            Position::Http2(frames) => {
                let escaped = frames.escape(bytes);
                arrived.store(frames.requests, Relaxed);
                escaped
            }
            // These can be a body or a WebSocket's data. Otherwise hyper reads only to complete a head.
            Position::Http1(..) if open.load(Relaxed) + unread.load(Relaxed) > 0 => None,
            Position::Http1(before, head) => {
                if *before != started.load(Relaxed) {
                    (*before, *head) = (started.load(Relaxed), Head::default());
                }
                head.escape(bytes)
            }
        }
    }

    /// Waits until `ahead` has `least` bytes, without holding a buffer. Returns false if the connection ends first.
    pub(super) async fn read_ahead(&mut self, least: usize) -> bool {
        std::future::poll_fn(|cx| {
            while self.ahead.len() < least {
                let mut space = [MaybeUninit::uninit(); 4096];
                let mut buffer = ReadBuf::uninit(&mut space);
                let read = ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer));
                if read.is_err() || buffer.filled().is_empty() {
                    return Poll::Ready(false);
                }
                let escaped = self.escape(buffer.filled());
                let read = escaped.as_deref().unwrap_or(buffer.filled());
                self.ahead = [&self.ahead, read].concat().into();
            }
            Poll::Ready(true)
        })
        .await
    }

    /// Puts bytes back, so that the next reads return them.
    pub(super) fn unread(&mut self, bytes: &[u8]) {
        self.ahead = [bytes, &self.ahead].concat().into();
    }

    fn paced<T>(
        &mut self,
        cx: &mut Context<'_>,
        poll: Poll<io::Result<T>>,
        bytes: impl FnOnce(&T) -> usize,
    ) -> Poll<io::Result<T>> {
        self.client.activity.blocked.store(poll.is_pending(), Relaxed);
        match &poll {
            Poll::Ready(Ok(done)) => self.pace.moved(bytes(done)),
            Poll::Ready(Err(_)) => {}
            Poll::Pending => {
                ready!(self.pace.poll_expired(cx));
                let slow = io::Error::new(io::ErrorKind::TimedOut, "the client reads too slowly");
                return Poll::Ready(Err(slow));
            }
        }
        poll
    }
}

impl AsyncRead for ClientIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.ahead.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
            let read = Some(&buffer.filled()[start..]).filter(|read| !read.is_empty());
            let Some(escaped) = read.and_then(|read| self.escape(read)) else {
                return Poll::Ready(Ok(()));
            };
            self.ahead = escaped.into();
            buffer.set_filled(start);
        }
        let count = self.ahead.len().min(buffer.remaining());
        buffer.put_slice(&self.ahead[..count]);
        self.ahead.advance(count);
        if self.ahead.is_empty() {
            // Frees the allocation.
            self.ahead = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientIo {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write(cx, data);
        self.paced(cx, poll, |written| *written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write_vectored(cx, data);
        self.paced(cx, poll, |written| *written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_flush(cx);
        // Flushing plain TCP succeeds even while a write is blocked.
        if self.client.tls_name.is_none() { poll } else { self.paced(cx, poll, |()| 0) }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.paced(cx, poll, |()| 0)
    }
}
