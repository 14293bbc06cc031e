//! What the server and the inventory need from the volumes module.

use std::collections::BTreeMap;

use palisade_state::{Tx, View};

use crate::{
    Context, InstanceId, NodeId, Result, SecretBytes, SessionId, harms::Harm,
    uploads::TransferTarget,
};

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

    /// The app that has the volume of this name.
    ///
    /// # Errors
    /// A record cannot be read.
    fn app_of(
        &self,
        _cx: &Context,
        _view: &View,
        _tenant: &str,
        _volume: &str,
    ) -> Result<Option<String>> {
        Ok(None)
    }

    /// A harm for each volume whose standby is ready, and would not be after this loss.
    ///
    /// # Errors
    /// A record cannot be read.
    fn unprotected_by(&self, _cx: &Context, _view: &View, _loss: Loss<'_>) -> Result<Vec<Harm>> {
        Ok(Vec::new())
    }

    /// Names in a call's response the snapshots that stay behind, when that call later moves all volumes of a node, or
    /// only the one with this id.
    ///
    /// # Errors
    /// A record cannot be read.
    fn announce_moves(
        &self,
        _cx: &Context,
        _view: &View,
        _node: &NodeId,
        _only: Option<&str>,
    ) -> Result<()> {
        Ok(())
    }
}

/// Something that a command takes away, and that a failover may need.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Loss<'a> {
    /// A node takes no more instances.
    Cordon(&'a NodeId),
    /// A node is removed.
    Node(&'a NodeId),
    /// The replica with this id is removed.
    Replica(u64),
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

    /// As [`Self::report`], but it also acts on a report of a shutdown.
    ///
    /// # Errors
    /// As [`Self::report`].
    fn answer(&self, _cx: &Context, tx: &mut Tx, node: &NodeId, json: &[u8]) -> Result<Vec<u8>> {
        self.report(tx, node, json)
    }
}

/// Compares what nodes report about their volumes with the records. The volumes module provides it.
pub trait VolumeReports: Send + Sync {
    /// Stores a report. One that says nothing new leaves the transaction empty.
    ///
    /// # Errors
    /// The report is malformed, or the node has another session.
    fn report(
        &self,
        cx: &Context,
        tx: &mut Tx,
        from: (&NodeId, &SessionId),
        json: &[u8],
    ) -> Result<()>;
}

/// Takes work other than volumes off a node whose machine is shutting down. The drain module provides it.
pub trait Shutdowns: Send + Sync {
    /// Takes the next step, and returns what the machine should wait for. Call it until it returns nothing and writes
    /// nothing. The node stays cordoned until an agent with another incarnation than `agent` connects.
    ///
    /// # Errors
    /// A record cannot be read or written.
    fn hand_over(
        &self,
        cx: &Context,
        tx: &mut Tx,
        node: &crate::node::Node,
        agent: &str,
    ) -> Result<Option<String>>;
}
