//! Compresses responses with gzip. Each piece is sent on at once, so a stream stays a stream.

use std::{
    io::{self, Write},
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use hyper::body::Frame;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::ingress::reply::{Content, Download};

const BYTES_MIN: u64 = 512;
/// Ends the strong `ETag` of a compressed response. A weak one could not be used in `If-Match`.
const TAG_END: &str = "-ingress-gzip\"";
const LEVEL: u32 = 3;
/// An encoder takes about 350 KiB. Further responses are sent as they are.
static ENCODERS: Semaphore = Semaphore::const_new(256);

fn items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Whether a request accepts gzip.
pub(super) fn is_accepted(headers: &HeaderMap) -> bool {
    let accepts = |wanted: &str| {
        items(headers, header::ACCEPT_ENCODING).find_map(|item| {
            let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
            let is_above_zero = weight.contains(|digit| matches!(digit, '1'..='9'));
            coding.trim().eq_ignore_ascii_case(wanted).then_some(is_above_zero)
        })
    };
    accepts("gzip").or_else(|| accepts("*")) == Some(true)
}

/// Event streams are left out: each would hold an encoder for hours.
fn is_text(headers: &HeaderMap) -> bool {
    let kind = items(headers, header::CONTENT_TYPE).next().and_then(|it| it.split(';').next());
    let kind = kind.unwrap_or_default().trim().to_ascii_lowercase();
    let ends = ["json", "/xml", "+xml", "javascript", "yaml", "/wasm", "/ttf", "/otf"];
    (kind.starts_with("text/") || ends.iter().any(|end| kind.ends_with(end)))
        && kind != "text/event-stream"
        && !kind.starts_with("application/grpc")
}

/// Turns a strong `ETag` into that of the compressed response.
pub(super) fn mark_tag(headers: &mut HeaderMap) {
    let Some(tag) = headers.get_mut(header::ETAG) else { return };
    let marked = match tag.as_bytes() {
        [b'W', b'/', ..] => return,
        [start @ .., b'"'] => [start, TAG_END.as_bytes()].concat(),
        unquoted => [b"W/".as_slice(), unquoted].concat(),
    };
    if let Ok(marked) = HeaderValue::from_bytes(&marked) {
        *tag = marked;
    }
}

/// Puts the instance's own tags into a request's conditions. Returns whether the client has a compressed copy.
pub(super) fn unmark_tags(headers: &mut HeaderMap) -> bool {
    // A range is not compressed, so it must not continue a compressed download.
    let (is_whole, mut has_copy) = (!headers.contains_key(header::RANGE), false);
    for (name, value) in headers {
        let is_copy = *name == header::IF_NONE_MATCH;
        if (is_copy || is_whole && *name == header::IF_MATCH)
            && let Some(text) = value.to_str().ok().filter(|text| text.contains(TAG_END))
            && let Ok(own) = HeaderValue::try_from(text.replace(TAG_END, "\""))
        {
            *value = own;
            has_copy |= is_copy;
        }
    }
    has_copy
}

/// Compresses an instance's response, if that is allowed and worthwhile.
pub(super) fn apply(response: &mut Response<Content>, is_accepted: bool) {
    let Content::Instance(download) = response.body() else { return };
    let is_small = download.size_hint().exact().is_some_and(|bytes| bytes < BYTES_MIN);
    let is_part = matches!(response.status().as_u16(), 204..=206 | 304);
    let headers = response.headers_mut();
    let lists = |name, item| items(headers, name).any(|one| one.eq_ignore_ascii_case(item));
    if !is_text(headers)
        || headers.contains_key(header::CONTENT_ENCODING)
        || lists(header::CACHE_CONTROL, "no-transform")
    {
        return;
    }
    if !lists(header::VARY, "accept-encoding") {
        headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    if !is_accepted || is_small || is_part {
        return;
    }
    let Ok(permit) = ENCODERS.try_acquire() else { return };
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    for name in ["content-length", "accept-ranges", "content-md5", "content-digest", "repr-digest"]
    {
        headers.remove(name);
    }
    mark_tag(headers);
    if let Content::Instance(download) = std::mem::take(response.body_mut()) {
        let encoder = Some((GzEncoder::new(vec![], Compression::new(LEVEL)), permit));
        *response.body_mut() = Content::Gzip(Box::new(Gzip { download, encoder, trailers: None }));
    }
}

/// The compressed body of an instance's response.
pub(in crate::ingress) struct Gzip {
    download: Download,
    /// `None` once the data has ended.
    encoder: Option<(GzEncoder<Vec<u8>>, SemaphorePermit<'static>)>,
    trailers: Option<Frame<Bytes>>,
}

impl Gzip {
    pub(in crate::ingress) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Some((encoder, _)) = &mut self.encoder else {
            return Poll::Ready(self.trailers.take().map(Ok));
        };
        let frame = ready!(self.download.poll_frame(cx)).transpose()?;
        let data = frame.as_ref().and_then(Frame::data_ref);
        match data {
            Some(data) => encoder.write_all(data).and_then(|()| encoder.flush())?,
            None => encoder.try_finish()?,
        }
        let compressed = std::mem::take(encoder.get_mut());
        if data.is_none() {
            (self.encoder, self.trailers) = (None, frame);
        }
        Poll::Ready(Some(Ok(Frame::data(compressed.into()))))
    }
}
