//! Responses: those of instances, and the proxy's own.

use std::{
    cell::Cell,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use hyper::body::{Body, Frame, Incoming, SizeHint};

use super::{balance::Lease, limits::Pace, pool::Connection, record::Record, rules::Gzip};

/// An error response of the proxy's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) status: StatusCode,
    pub(super) reason: &'static str,
}

impl Refusal {
    pub(super) const NO_ROUTE: Self =
        Self::new(StatusCode::NOT_FOUND, "no route matches this host and path");
    pub(super) const NO_INSTANCE: Self =
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "no healthy instance serves this route");
    pub(super) const BUSY: Self =
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "this route has too many open requests");
    pub(super) const UNREACHABLE: Self =
        Self::new(StatusCode::BAD_GATEWAY, "cannot connect to an instance of this route");
    pub(super) const BAD_RESPONSE: Self =
        Self::new(StatusCode::BAD_GATEWAY, "the instance did not send a valid response");

    pub(super) const fn new(status: StatusCode, reason: &'static str) -> Self {
        Self { status, reason }
    }

    pub(super) const fn bad_request(reason: &'static str) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason)
    }

    pub(super) fn response(self) -> Response<Content> {
        text(self.status, format!("{}\n", self.reason))
    }
}

/// A plain text response.
pub(super) fn text(status: StatusCode, text: String) -> Response<Content> {
    let mut response = Response::new(Content::Text(text.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

/// The source of a response's body.
pub(super) enum Content {
    /// What is left to send.
    Text(Bytes),
    Instance(Download),
    Gzip(Box<Gzip>),
}

impl Content {
    /// Reads a short body to its end in the background, so that its connection can be used again.
    pub(super) fn discard(self) {
        let Self::Instance(mut download) = self else { return };
        if download.body.is_end_stream() {
            return;
        }
        tokio::spawn(tokio::time::timeout(Duration::from_secs(1), async move {
            for _ in 0..16 {
                let Some(Ok(_)) = std::future::poll_fn(|cx| download.poll_frame(cx)).await else {
                    break;
                };
            }
        }));
    }
}

impl Default for Content {
    fn default() -> Self {
        Self::Text(Bytes::new())
    }
}

/// The body of an instance's response. Its connection returns to the pool if the body is read to the end.
pub(super) struct Download {
    body: Incoming,
    ended: bool,
    connection: Option<Connection>,
    lease: Lease,
}

impl Download {
    pub(super) fn new(body: Incoming, connection: Connection, lease: Lease) -> Self {
        Self { body, ended: false, connection: Some(connection), lease }
    }

    pub(super) fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }

    pub(super) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        self.ended = frame.as_ref().is_none_or(|it| it.as_ref().is_ok_and(Frame::is_trailers));
        Poll::Ready(frame.map(|frame| frame.map_err(io::Error::other)))
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        if (self.ended || self.body.is_end_stream())
            && let Some(connection) = self.connection.take()
        {
            self.lease.0.put_back(connection);
        }
    }
}

/// The body that a client gets. The request is open until this is dropped.
pub(super) struct Reply {
    pub(super) content: Content,
    /// An upgraded connection takes the record with it.
    pub(super) record: Option<Record>,
}

impl Body for Reply {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        note_flow(false, 0);
        let frame = match &mut self.content {
            Content::Text(text) if text.is_empty() => None,
            Content::Text(text) => Some(Ok(Frame::data(std::mem::take(text)))),
            Content::Instance(download) => ready!(download.poll_frame(cx)),
            Content::Gzip(gzip) => ready!(gzip.poll_frame(cx)),
        };
        let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
        if let Some(data) = data {
            note_flow(true, data.len());
        }
        if let Some(record) = &mut self.record {
            record.bytes += data.map_or(0, Bytes::len) as u64;
            if let Some(Err(_)) = frame {
                record.error = Some("the instance's response ended early");
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Text(text) => text.is_empty(),
            Content::Instance(download) => download.body.is_end_stream(),
            Content::Gzip(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Text(text) => SizeHint::with_exact(text.len() as u64),
            Content::Instance(download) => download.size_hint(),
            Content::Gzip(_) => SizeHint::default(),
        }
    }
}

tokio::task_local! {
    /// In an HTTP/2 request's task: whether hyper holds data that it has not sent, and the bytes it took since the last check.
    static FLOW: Cell<(bool, usize)>;
}

fn note_flow(held: bool, bytes: usize) {
    // HTTP/1 requests have no such task. Their socket enforces the pace.
    FLOW.try_with(|flow| flow.set((held, flow.get().1 + bytes))).unwrap_or_default();
}

/// Runs an HTTP/2 request, and cancels it if the client takes the response too slowly.
///
/// Such a client can keep reading its socket while it withholds flow-control credit. Then hyper stops polling the body,
/// so only the task around it can notice.
pub(super) fn paced(
    mut stream: impl Future<Output = ()> + Unpin,
    limit: Duration,
) -> impl Future<Output = ()> {
    let mut pace = Pace::new(limit);
    let watched = std::future::poll_fn(move |cx| {
        if Pin::new(&mut stream).poll(cx).is_ready() {
            return Poll::Ready(());
        }
        let (held, bytes) = FLOW.with(|flow| flow.replace((flow.get().0, 0)));
        if bytes > 0 || !held {
            pace.moved(bytes);
        }
        if held { pace.poll_expired(cx) } else { Poll::Pending }
    });
    FLOW.scope(Cell::default(), watched)
}
