//! What the server and the inventory need from the volumes module.

use std::collections::BTreeMap;

use palisade_state::{Tx, View};

use crate::{Context, InstanceId, NodeId, Result, SecretBytes, SessionId, uploads::TransferTarget};

/// What an agent gets on a tunnel for its work on a volume.
#[derive(Debug)]
#[non_exhaustive]
pub enum Grant {
    /// A connection to the node that has the source.
    Source(TransferTarget),
    /// One message, with the store's location and credentials.
    Store(SecretBytes),
    /// As `Store`. The agent may answer with one message for [`VolumeGrants::accept`], and gets an empty one in return.
    StoreWithReply(SecretBytes),
}

/// Decides what an agent may reach for its work. The volumes module provides it, and the server calls it.
pub trait VolumeGrants: Send + Sync {
    /// What a node needs for its command with this key.
    ///
    /// # Errors
    /// `ACCESS_DENIED` unless the command is part of an unfinished job.
    fn grant(&self, cx: &Context, view: &View, node: &NodeId, key: &str) -> Result<Grant>;

    /// Stores a node's answer to [`Grant::StoreWithReply`]. It has secrets, so it cannot be in the command's result.
    ///
    /// # Errors
    /// `ACCESS_DENIED` unless the command is part of an unfinished job, and asks for an answer.
    fn accept(
        &self,
        _cx: &Context,
        _tx: &mut Tx,
        _node: &NodeId,
        _key: &str,
        _reply: &SecretBytes,
    ) -> Result<()> {
        Err(crate::Error::new(crate::Code::AccessDenied, "the command expects no answer"))
    }
}

/// Says which volumes a node holds. The volumes module provides it.
pub trait NodeVolumes: Send + Sync {
    /// The names of the volumes on the node of this name, each with its tenant if it has one. If the node belongs to a
    /// tenant, only that tenant's are listed.
    ///
    /// # Errors
    /// A record cannot be read.
    fn names(&self, view: &View, node: &crate::node::Node) -> Result<Vec<String>>;

    /// The instances on a node whose volumes have a standby.
    ///
    /// # Errors
    /// A record cannot be read.
    fn switches(&self, _cx: &Context, _view: &View, _node: &NodeId) -> Result<Switches> {
        Ok(Switches::new())
    }
}

/// For each instance, the name of the node with its standby, or why it cannot switch to that.
pub type Switches = BTreeMap<InstanceId, Result<String, String>>;

/// Records what nodes report about volumes with a standby, and grants their leases. The volumes module provides it.
pub trait PairReports: Send + Sync {
    /// Stores a report, and returns the response. A report that says nothing new leaves the transaction empty.
    ///
    /// The response holds whether or not the transaction commits, but only if its view is from a linearizable read
    /// that began after the report arrived.
    ///
    /// # Errors
    /// The report is malformed, or a record cannot be read.
    fn report(&self, tx: &mut Tx, node: &NodeId, json: &[u8]) -> Result<Vec<u8>>;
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
