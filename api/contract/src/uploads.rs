//! What the server needs to carry uploads: images and files that users send to the nodes without a registry.

use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Context, NodeId, Result};

/// Where the tunnel of an upload leads. A query whose media is [`TUNNEL`](crate::access::TUNNEL) can return this.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct TransferTarget {
    /// The node.
    pub node: NodeId,
    /// What its agent does on the tunnel.
    pub transfer: String,
}

impl TransferTarget {
    /// `transfer` is the text of a `palisade_node_config::uploads::Transfer`.
    #[must_use]
    pub fn new(node: NodeId, transfer: String) -> Self {
        Self { node, transfer }
    }
}

/// Finds the nodes that have an upload. The uploads module provides it, and the server calls it for agents.
pub trait UploadSources: Send + Sync {
    /// Records that a node has no complete copy of an upload. It writes nothing unless the node was believed to have one.
    ///
    /// # Errors
    /// A record cannot be read.
    fn note_missing(&self, tx: &mut Tx, node: &NodeId, upload: &str) -> Result<()>;

    /// The node from which `node` can fetch an upload. Successive values of `attempt` go through all such nodes.
    ///
    /// # Errors
    /// `ACCESS_DENIED` if the node has no use for the upload, `NOT_FOUND` if there is no such upload, and `UNAVAILABLE`
    /// if no connected node has it.
    fn source(
        &self,
        cx: &Context,
        view: &View,
        node: &NodeId,
        upload: &str,
        attempt: usize,
    ) -> Result<TransferTarget>;
}
