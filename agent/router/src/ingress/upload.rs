//! A request's body on its way to an instance. Its start is kept, so that the request can be sent again.

use std::{
    io,
    pin::Pin,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::StatusCode;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use super::{
    client::Client,
    connection::LINGER,
    limits::{BUFFER_BYTES, Pace},
    lock,
    reply::Refusal,
};

/// A small piece can keep a whole read buffer alive, so their number is limited too.
const KEPT_PIECES: usize = 16;

const TOO_SLOW: Refusal =
    Refusal::new(StatusCode::REQUEST_TIMEOUT, "the request's body arrived too slowly");
const BROKEN: Refusal = Refusal::bad_request("the request's body is malformed or incomplete");

/// The body of a request; `None` if it is empty.
#[derive(Clone, Default)]
pub(super) struct Upload(Option<Arc<Mutex<Source>>>);

struct Source {
    body: Incoming,
    length: Option<u64>,
    /// All data so far; `None` once that is too much.
    kept: Option<Vec<Bytes>>,
    /// Only the latest attempt may read.
    attempt: u32,
    ended: bool,
    failure: Option<Refusal>,
    pace: Option<Pace>,
    client: Arc<Client>,
}

impl Upload {
    pub(super) fn new(body: Incoming, client: &Arc<Client>) -> Self {
        Self((!body.is_end_stream()).then(|| {
            Arc::new(Mutex::new(Source {
                length: body.size_hint().exact(),
                body,
                kept: Some(vec![]),
                attempt: 0,
                ended: false,
                failure: None,
                pace: Some(Pace::new(client.shared.limits.slow)),
                client: client.clone(),
            }))
        }))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(super) fn length(&self) -> Option<u64> {
        self.0.as_ref().map_or(Some(0), |source| lock(source).length)
    }

    /// Lets the client stay silent for any time.
    pub(super) fn allow_pauses(&self) {
        if let Some(source) = &self.0 {
            lock(source).pace = None;
        }
    }

    /// Discards what the client still sends, for a short time. An HTTP/2 stream with an unread body is reset, and some
    /// clients then drop its response.
    pub(super) async fn discard(self) {
        let Some(shared) = self.0 else { return };
        lock(&shared).attempt += 1;
        let rest = std::future::poll_fn(|cx| {
            let mut source = lock(&shared);
            while !source.ended && source.failure.is_none() {
                source.failure = ready!(source.poll_client(cx)).err();
            }
            Poll::Ready(())
        });
        tokio::time::timeout(LINGER, rest).await.unwrap_or_default();
    }

    /// Whether the whole body will still be there after a failed attempt.
    pub(super) fn is_small(&self) -> bool {
        let small = |length| length <= BUFFER_BYTES as u64;
        self.0.as_ref().is_none_or(|source| lock(source).length.is_some_and(small))
    }

    /// The body from its start, for the next attempt; `None` if the start is gone.
    pub(super) fn rewind(&self) -> Option<Outgoing> {
        let Some(shared) = &self.0 else {
            return Some(Outgoing { source: None, attempt: 0, next: 0, left: Some(0) });
        };
        let mut source = lock(shared);
        source.kept.as_ref()?;
        source.attempt += 1;
        let (attempt, left) = (source.attempt, source.length);
        Some(Outgoing { source: Some(shared.clone()), attempt, next: 0, left })
    }

    /// The client's fault, if it caused an attempt to fail.
    pub(super) fn failure(&self) -> Option<Refusal> {
        lock(self.0.as_ref()?).failure
    }
}

impl Source {
    fn poll_client(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, Refusal>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            let Some(pace) = &mut self.pace else { return Poll::Pending };
            return pace.poll_expired(cx).map(|()| Err(TOO_SLOW));
        };
        let frame = frame.transpose().map_err(|_| BROKEN)?;
        let data = frame.as_ref().and_then(Frame::data_ref);
        if let Some(pace) = &mut self.pace {
            pace.moved(data.map_or(0, Bytes::len));
        }
        if let (Some(kept), Some(_)) = (&mut self.kept, &frame) {
            kept.extend(data.cloned());
            let bytes: usize = kept.iter().map(Bytes::len).sum();
            // Trailers are not kept.
            if data.is_none() || kept.len() > KEPT_PIECES || bytes > BUFFER_BYTES {
                self.kept = None;
            }
        }
        if data.is_none() || self.body.is_end_stream() {
            self.ended = true;
            self.client.activity.unread.fetch_sub(1, Relaxed);
        }
        Poll::Ready(Ok(frame))
    }
}

/// The body of one attempt.
pub(super) struct Outgoing {
    /// `None` at the end.
    source: Option<Arc<Mutex<Source>>>,
    attempt: u32,
    /// The number of pieces that this attempt has sent.
    next: usize,
    left: Option<u64>,
}

impl Body for Outgoing {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        let Some(shared) = &this.source else { return Poll::Ready(None) };
        let mut source = lock(shared);
        if source.attempt != this.attempt {
            return Poll::Ready(Some(Err(io::Error::other("the request was sent again"))));
        }
        let frame = match source.kept.as_ref().and_then(|kept| kept.get(this.next).cloned()) {
            Some(piece) => Some(Frame::data(piece)),
            None if source.ended => None,
            None => ready!(source.poll_client(cx)).map_err(|failure| {
                source.failure = Some(failure);
                io::Error::other(failure.reason)
            })?,
        };
        this.next += 1;
        let done = source.ended && source.kept.as_ref().is_none_or(|it| this.next >= it.len());
        drop(source);
        if done {
            this.source = None;
        }
        let sent = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
        this.left = this.left.map(|left| left.saturating_sub(sent as u64));
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map(SizeHint::with_exact).unwrap_or_default()
    }
}
