//! What the server and the inventory need from the volumes module.

use palisade_state::{Tx, View};

use crate::{Context, NodeId, Result, SecretBytes, SessionId, uploads::TransferTarget};

/// What an agent gets on a tunnel for its work on a volume.
#[derive(Debug)]
#[non_exhaustive]
pub enum Grant {
    /// A connection to the node that has the source.
    Source(TransferTarget),
    /// One message, with the store's location and credentials.
    Store(SecretBytes),
}

/// Decides what an agent may reach for its work. The volumes module provides it, and the server calls it.
pub trait VolumeGrants: Send + Sync {
    /// What a node needs for its command with this key.
    ///
    /// # Errors
    /// `ACCESS_DENIED` unless the command is part of an unfinished job.
    fn grant(&self, cx: &Context, view: &View, node: &NodeId, key: &str) -> Result<Grant>;
}

/// Says which volumes a node holds. The volumes module provides it.
pub trait NodeVolumes: Send + Sync {
    /// The names of the volumes on the node of this name, each with its tenant if it has one. If the node belongs to a
    /// tenant, only that tenant's are listed.
    ///
    /// # Errors
    /// A record cannot be read.
    fn names(&self, view: &View, node: &crate::node::Node) -> Result<Vec<String>>;
}

/// Compares what nodes report about their volumes with the records. The volumes module provides it.
pub trait VolumeReports: Send + Sync {
    /// Stores a report. One that says nothing new leaves the transaction empty.
    ///
    /// # Errors
    /// The report is malformed, the node has another session, or a replica is too old.
    fn report(
        &self,
        cx: &Context,
        tx: &mut Tx,
        from: (&NodeId, &SessionId),
        json: &[u8],
    ) -> Result<()>;
}
