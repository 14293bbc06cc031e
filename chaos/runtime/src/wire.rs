//! The product's peer transport, implemented on the simulated network.

use std::sync::{Arc, Mutex};

use futures::{FutureExt, future::BoxFuture, stream::BoxStream};
use palisade_raft::peer::{Answer, Answers, PeerApi, PeerError, Probe, Purpose, Transport, wire};
use tokio::sync::oneshot;

use super::{
    net::{Call, Connection, Link, Net, Serve, pipe, probe},
    nodes::Incarnation,
};

/// One incarnation's transport.
pub struct Wires {
    /// The network.
    pub net: Arc<Net>,
    /// The calling node.
    pub node: u64,
    /// The calling incarnation.
    pub life: Incarnation,
}

impl Transport for Wires {
    fn peer(&self, peer: u64, _: &str, _: Purpose) -> Arc<dyn PeerApi> {
        let link = Link { net: self.net.clone(), from: self.node, to: peer };
        Arc::new(Peer { link, life: self.life, connection: Connection::default() })
    }

    fn probe(&self, addr: &str) -> BoxFuture<'static, Probe> {
        probe(Link { net: self.net.clone(), from: self.node, to: self.net.node_at(addr) })
    }
}

/// The connection to one peer.
struct Peer {
    link: Link,
    life: Incarnation,
    connection: Connection,
}

fn broken<T>() -> Option<Result<T, PeerError>> {
    Some(Err(PeerError::Failed("the connection broke".to_owned())))
}

fn nothing<T>() -> Option<T> {
    None
}

impl Peer {
    fn call<A: Send + 'static>(&self, kind: &'static str, serves: Vec<Serve<A>>) -> Answer<A> {
        let (answer, answered) = oneshot::channel();
        let answer = Arc::new(Mutex::new(Some(answer)));
        for serve in serves {
            let (link, answer, life) = (self.link.clone(), answer.clone(), self.life);
            Call { link, kind, life, connection: self.connection.clone(), serve, answer }.go();
        }
        async move {
            let gone = || Err(PeerError::Failed("the connection broke".to_owned()));
            answered.await.unwrap_or_else(|_| gone())
        }
        .boxed()
    }

    /// A call that the network may duplicate.
    fn repeatable<Q: Clone + Send + 'static, A: Send + 'static>(
        &self,
        kind: &'static str,
        request: Q,
        serve: fn(&dyn PeerApi, Q) -> Answer<A>,
    ) -> Answer<A> {
        let copies = if self.link.is_doubled() { 2 } else { 1 };
        let one = |request: Q| -> Serve<A> { Box::new(move |api| serve(api.as_ref(), request)) };
        self.call(kind, (0..copies).map(|_| one(request.clone())).collect())
    }

    fn once<A: Send + 'static>(
        &self,
        kind: &'static str,
        serve: impl FnOnce(Arc<dyn PeerApi>) -> Answer<A> + Send + 'static,
    ) -> Answer<A> {
        self.call(kind, vec![Box::new(serve)])
    }

    /// Carries a response stream back to the caller. Call this on the remote node.
    fn answers<T: Send + 'static>(link: &Link, answers: Answers<T>) -> Answers<T> {
        let back = Link { net: link.net.clone(), from: link.to, to: link.from };
        pipe(&back, link.filtered(answers), broken)
    }
}

impl PeerApi for Peer {
    fn append(
        &self,
        requests: BoxStream<'static, wire::AppendRequest>,
    ) -> Answer<Answers<wire::AppendReply>> {
        let link = self.link.clone();
        let requests = pipe(&link, link.filtered(requests), nothing);
        self.once("append", move |api| {
            let serving = api.append(requests);
            async move { Ok(Self::answers(&link, serving.await?)) }.boxed()
        })
    }

    fn heartbeat(&self, request: wire::AppendRequest) -> Answer<wire::AppendReply> {
        self.repeatable("heartbeat", request, |api, request| api.heartbeat(request))
    }

    fn vote(&self, request: wire::VoteRequest) -> Answer<wire::VoteReply> {
        self.repeatable("vote", request, |api, request| api.vote(request))
    }

    fn pre_vote(&self, request: wire::VoteRequest) -> Answer<wire::VoteReply> {
        self.repeatable("pre_vote", request, |api, request| api.pre_vote(request))
    }

    fn transfer(&self, request: wire::TransferRequest) -> Answer<wire::TransferReply> {
        self.repeatable("transfer", request, |api, request| api.transfer(request))
    }

    fn snapshot(
        &self,
        chunks: BoxStream<'static, Result<wire::SnapshotChunk, PeerError>>,
    ) -> Answer<wire::SnapshotReply> {
        let chunks = pipe(&self.link, self.link.filtered(chunks), broken);
        self.once("snapshot", move |api| api.snapshot(chunks))
    }

    fn snapshot_have(&self, head: wire::SnapshotHead) -> Answer<wire::SnapshotOffset> {
        self.repeatable("have", head, |api, head| api.snapshot_have(head))
    }

    fn history(&self, request: wire::HistoryRequest) -> Answer<wire::HistoryReply> {
        self.repeatable("history", request, |api, request| api.history(request))
    }

    fn propose(&self, request: wire::ProposeRequest) -> Answer<wire::ProposeReply> {
        self.once("propose", move |api| api.propose(request))
    }

    fn propose_stream(
        &self,
        requests: BoxStream<'static, wire::ProposeRequest>,
    ) -> Answer<Answers<wire::ProposeReply>> {
        let link = self.link.clone();
        let requests = pipe(&link, link.filtered(requests), nothing);
        self.once("proposals", move |api| {
            let serving = api.propose_stream(requests);
            async move { Ok(Self::answers(&link, serving.await?)) }.boxed()
        })
    }

    fn read_index(&self) -> Answer<wire::ReadIndexReply> {
        self.repeatable("read", (), |api, ()| api.read_index())
    }

    fn manage(&self, request: wire::ManageRequest) -> Answer<wire::ManageReply> {
        // As in production, the caller's identity is that of its certificate.
        let from = self.link.from;
        self.once("manage", move |api| api.manage(wire::ManageRequest { from, ..request }))
    }

    fn trust(&self, from: u64) -> Answer<wire::TrustReply> {
        self.once("trust", move |api| api.trust(from))
    }

    fn reach(&self, request: wire::ReachRequest) -> Answer<wire::ReachReply> {
        let request = wire::ReachRequest { from: self.link.from, ..request };
        self.repeatable("reach", request, |api, request| api.reach(request))
    }
}
