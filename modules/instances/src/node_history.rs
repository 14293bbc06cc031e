//! Asks a node about its history, and decodes the response.

use futures::{
    TryStreamExt,
    stream::{self, BoxStream},
};
use palisade_contract::{
    Code, Context, Error, NodeId, Result, access::NodeHistory, method::ByteStream,
};
use palisade_history_wire::Question;
use palisade_inventory::NodeQuestions;
use serde::de::DeserializeOwned;

/// The `detail` for a node that has left the cluster for good.
pub const REMOVED: &str = "the node was removed";

/// The cause of the error for such a node.
#[derive(Debug)]
struct NodeRemoved;

impl std::fmt::Display for NodeRemoved {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(REMOVED)
    }
}

impl std::error::Error for NodeRemoved {}

/// Whether [`ask`] has failed because the node has left the cluster for good, so that asking again cannot help.
#[must_use]
pub fn is_removed(error: &Error) -> bool {
    error.source.as_ref().is_some_and(|cause| cause.is::<NodeRemoved>())
}

/// The longest line of a response.
const LINE_BYTES_MAX: usize = 8 << 20;

/// Asks a node. An error's `detail` says why the node's part is missing, and does not name the node.
///
/// # Errors
/// `UNAVAILABLE` if the node is away or was removed.
pub async fn ask<T: DeserializeOwned + Send + 'static>(
    cx: &Context,
    node: &NodeId,
    question: &Question,
) -> Result<BoxStream<'static, Result<T>>> {
    let found = cx.ports.nodes.get()?.find(&cx.store.view(), node.as_str())?;
    let Some(found) = found.filter(NodeQuestions::is_member) else {
        return Err(Error::new(Code::Unavailable, REMOVED).caused_by(NodeRemoved));
    };
    if !found.can_be_asked() {
        return Err(Error::new(Code::Unavailable, "the node is not connected"));
    }
    let question = serde_json::to_vec(question).map_err(Error::internal)?;
    Ok(decode(cx.service::<dyn NodeHistory>()?.ask(node.clone(), question).await?))
}

/// As [`ask`], for a small response.
///
/// # Errors
/// As [`ask`].
pub async fn ask_all<T: DeserializeOwned + Send + 'static>(
    cx: &Context,
    node: &NodeId,
    question: &Question,
) -> Result<Vec<T>> {
    ask(cx, node, question).await?.try_collect().await
}

fn decode<T: DeserializeOwned + Send + 'static>(
    bytes: ByteStream,
) -> BoxStream<'static, Result<T>> {
    let invalid = |why: String| Error::new(Code::Unavailable, format!("its response {why}"));
    let start = (bytes, Vec::<u8>::new(), 0);
    Box::pin(stream::try_unfold(start, move |(mut bytes, mut buffer, mut at)| async move {
        loop {
            if let Some(length) = buffer[at..].iter().position(|byte| *byte == b'\n') {
                let item = serde_json::from_slice(&buffer[at..at + length])
                    .map_err(|error| invalid(format!("is invalid: {error}")))?;
                return Ok(Some((item, (bytes, buffer, at + length + 1))));
            }
            buffer.drain(..std::mem::take(&mut at));
            if buffer.len() > LINE_BYTES_MAX {
                return Err(invalid("is too large".into()));
            }
            let Some(more) = bytes.try_next().await? else { return Ok(None) };
            buffer.extend(more);
        }
    }))
}
