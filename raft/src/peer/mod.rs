//! The peer API and its transports.
//!
//! [`PeerApi`] is one trait for both ends: the local replica implements it, and so does the client for a peer. In
//! production, tonic with mutual TLS connects the two. A simulation supplies its own transport.

mod boots;
mod caller;
mod client;
mod codec;
pub(crate) mod convert;
mod gate;
mod gateway;
mod io;
pub(crate) mod local;
pub(crate) mod receive;
mod refused;
mod server;
mod store_server;
mod tls;
mod watches;

#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use futures::{future::BoxFuture, stream::BoxStream};

use crate::addresses::Addresses;

pub(crate) use self::boots::Boot;
pub(crate) use self::client::TonicTransport;
pub use self::gateway::{Gateway, GatewayStore};
pub use self::io::gathering;
pub(crate) use self::server::{HANDSHAKES_MAX, ServeOptions, serve};
pub(crate) use self::tls::TlsState;
pub use self::tls::{PeerTls, TlsError};

/// The messages, as they are on the wire.
#[allow(
    missing_docs,
    clippy::all,
    clippy::pedantic,
    reason = "generated; documented in proto/peer.proto"
)]
pub mod wire {
    include!("../../proto/peer.rs.inc");
}

/// Why a call to a peer failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// There is no connection, so the request was definitely not received.
    #[error("cannot reach the peer: {0}")]
    Unreachable(String),
    /// The peer rejected this replica.
    #[error("the peer rejected the request: {0}")]
    Refused(String),
    /// The peer knows that this replica was removed from the cluster.
    #[error("this replica was removed: {0}")]
    Removed(String),
    /// The peer found that this replica's log lacks an entry that it is known to have had.
    #[error("{why}")]
    Lost {
        /// The last log index that this replica is known to have had.
        floor: u64,
        /// The peer's explanation.
        why: String,
    },
    /// The peer asked this replica to wait. The request was definitely not processed.
    #[error("the peer asked this replica to wait: {0}")]
    Waits(String),
    /// The connection or the peer failed; the request may have been received.
    #[error("the call failed: {0}")]
    Failed(String),
}

/// The result of a call to a peer.
pub type Answer<T> = BoxFuture<'static, Result<T, PeerError>>;

/// A stream of responses.
pub type Answers<T> = BoxStream<'static, Result<T, PeerError>>;

/// Decides which replicas to admit, among those with a valid certificate of this cluster.
pub(crate) trait Door: Send + Sync + 'static {
    /// Checks whether to admit a replica.
    ///
    /// # Errors
    /// It was removed, or never was a member.
    fn admit(&self, caller: u64) -> Result<(), PeerError>;
}

/// What one replica can ask of another.
pub trait PeerApi: Send + Sync + 'static {
    /// Replicates the log: a reply for each request, in order.
    fn append(
        &self,
        requests: BoxStream<'static, wire::AppendRequest>,
    ) -> Answer<Answers<wire::AppendReply>>;
    /// A single append.
    fn heartbeat(&self, request: wire::AppendRequest) -> Answer<wire::AppendReply>;
    /// Asks for a vote.
    fn vote(&self, request: wire::VoteRequest) -> Answer<wire::VoteReply>;
    /// Asks whether a vote would be granted.
    fn pre_vote(&self, request: wire::VoteRequest) -> Answer<wire::VoteReply>;
    /// Announces a transfer of leadership.
    fn transfer(&self, request: wire::TransferRequest) -> Answer<wire::TransferReply>;
    /// Sends a snapshot.
    fn snapshot(
        &self,
        chunks: BoxStream<'static, Result<wire::SnapshotChunk, PeerError>>,
    ) -> Answer<wire::SnapshotReply>;
    /// Asks how much of a snapshot the peer has already.
    fn snapshot_have(&self, head: wire::SnapshotHead) -> Answer<wire::SnapshotOffset>;
    /// Proposes a command to the leader.
    fn propose(&self, request: wire::ProposeRequest) -> Answer<wire::ProposeReply>;
    /// Proposes a stream of commands to the leader.
    fn propose_stream(
        &self,
        requests: BoxStream<'static, wire::ProposeRequest>,
    ) -> Answer<Answers<wire::ProposeReply>>;
    /// Asks the leader for the index that a linearizable read must wait for.
    fn read_index(&self) -> Answer<wire::ReadIndexReply>;
    /// Asks for audit records or events that this replica's history lacks.
    fn history(&self, _request: wire::HistoryRequest) -> Answer<wire::HistoryReply> {
        not_here()
    }
    /// Asks for a change of the control plane's members.
    fn manage(&self, _request: wire::ManageRequest) -> Answer<wire::ManageReply> {
        not_here()
    }
    /// Requests the replica-only secrets, as replica `from`.
    fn trust(&self, _from: u64) -> Answer<wire::TrustReply> {
        not_here()
    }
    /// Asks which replicas the peer can call.
    fn reach(&self, _request: wire::ReachRequest) -> Answer<wire::ReachReply> {
        Box::pin(std::future::ready(Ok(wire::ReachReply::default())))
    }
}

fn not_here<T: Send + 'static>() -> Answer<T> {
    Box::pin(std::future::ready(Err(PeerError::Failed(
        "the peer does not support this call".to_owned(),
    ))))
}

/// What a connection is for. Each purpose has its own connection, to avoid head-of-line blocking.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// The append stream.
    Append,
    /// Heartbeats.
    Heartbeat,
    /// Votes and transfers.
    Election,
    /// Snapshots and history.
    Bulk,
    /// Proposals and reads of followers.
    Store,
}

/// The result of probing a peer's port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// The port accepts connections.
    Open,
    /// The port refuses connections.
    Refused,
    /// The probe was inconclusive.
    Unclear,
}

/// Creates connections to peers.
pub trait Transport: Send + Sync + 'static {
    /// A client of the replica `peer` at `addr`; connects at its first use.
    fn peer(&self, peer: u64, addr: &str, purpose: Purpose) -> Arc<dyn PeerApi>;

    /// A client that looks its peer's addresses up each time it connects.
    fn peer_at(&self, peer: u64, addresses: &Arc<Addresses>, purpose: Purpose) -> Arc<dyn PeerApi> {
        self.peer(peer, &addresses.recorded(peer), purpose)
    }

    /// Probes a port without sending data.
    fn probe(&self, addr: &str) -> BoxFuture<'static, Probe>;

    /// Probes a port, and waits up to `limit` instead of a few milliseconds.
    fn probe_within(&self, addr: &str, _limit: Duration) -> BoxFuture<'static, Probe> {
        self.probe(addr)
    }
}
