//! The gRPC framing of a session.
//!
//! tonic's generated server gives each stream two buffers of 8 KiB, and each keeps the size of the largest message that
//! it has held. A replica has thousands of sessions that are mostly idle, so here an outgoing message is freed once it
//! is sent, and the buffer for incoming ones starts small.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::StreamExt;
use http::{HeaderMap, HeaderValue, Request, Response, header::CONTENT_TYPE};
use http_body::Frame;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use palisade_proto::agent::{Down, Up, gateway_server::Gateway};
use tonic::{Status, Streaming, codec::BufferSettings};
use tonic_prost::{ProstDecoder, prost::Message};

use super::{Outbound, Service};
use crate::rest::{Body, BoxError};

/// The path of `Gateway.Session`.
pub(crate) const SESSION_PATH: &str = "/palisade.agent.v1.Gateway/Session";
/// The initial size of the buffer for incoming messages.
const INBOUND_BYTES: usize = 512;
/// Messages that are ready are sent together, until they have this many bytes.
const BATCH_BYTES: usize = 32 << 10;
/// A message starts with a flag for compression, and its length.
const PREFIX_BYTES: usize = 5;

/// Serves `Gateway.Session`.
pub(crate) async fn session(service: &Service, request: Request<Incoming>) -> Response<Body> {
    let decoder = ProstDecoder::<Up>::new(BufferSettings::new(INBOUND_BYTES, BATCH_BYTES));
    let request = request.map(|body| Streaming::new_request(decoder, body, None, None));
    match service.session(tonic::Request::from_http(request)).await {
        Ok(opened) => {
            let mut response = Response::new(Frames::new(opened.into_inner()).boxed_unsync());
            let grpc = HeaderValue::from_static("application/grpc");
            response.headers_mut().insert(CONTENT_TYPE, grpc);
            response
        }
        Err(status) => status.into_http(),
    }
}

/// A response body: the messages, and then the status as trailers.
struct Frames {
    messages: Outbound,
    /// How the messages ended, once they have.
    status: Option<Status>,
    is_over: bool,
}

impl Frames {
    fn new(messages: Outbound) -> Self {
        Self { messages, status: None, is_over: false }
    }
}

fn append(batch: &mut Vec<u8>, message: &Down) -> Result<(), BoxError> {
    let length = message.encoded_len();
    batch.reserve(PREFIX_BYTES + length);
    batch.push(0);
    batch.extend(u32::try_from(length)?.to_be_bytes());
    Ok(message.encode(batch)?)
}

impl http_body::Body for Frames {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        let mut batch = Vec::new();
        while self.status.is_none() && batch.len() < BATCH_BYTES {
            match self.messages.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(message))) => append(&mut batch, &message)?,
                Poll::Ready(Some(Err(status))) => self.status = Some(status),
                Poll::Ready(None) => self.status = Some(Status::ok("")),
                Poll::Pending => break,
            }
        }
        if !batch.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(batch.into()))));
        }
        let Some(status) = self.status.take() else { return Poll::Pending };
        self.is_over = true;
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use palisade_proto::agent::{NodeSpec, down::Msg};

    use super::*;

    #[tokio::test]
    async fn tonic_reads_the_messages_and_then_the_status() {
        let spec = |bytes| NodeSpec { plan: vec![7; bytes], ..NodeSpec::default() };
        let sent = [0, 3, 1 << 20, 5].map(|bytes| Down { msg: Some(Msg::NodeSpec(spec(bytes))) });
        for failure in [None, Some("it failed")] {
            let end = failure.map(|text| Err(Status::aborted(text)));
            let messages = futures::stream::iter(sent.clone().map(Ok).into_iter().chain(end));
            let (body, decoder) = (Frames::new(Box::pin(messages)), ProstDecoder::default());
            let mut read: Streaming<Down> =
                Streaming::new_response(decoder, body, StatusCode::OK, None, None);
            for message in &sent {
                assert_eq!(read.message().await.unwrap().as_ref(), Some(message));
            }
            let end = read.message().await.map_err(|status| status.message().to_owned());
            assert_eq!(end, failure.map_or(Ok(None), |text| Err(text.to_owned())));
        }
    }
}
