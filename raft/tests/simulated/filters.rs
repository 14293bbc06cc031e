//! Faults that depend on the kind or content of a message, on top of the simulated network.

use std::sync::{Arc, Mutex, MutexGuard};

use futures::{FutureExt, StreamExt, channel::oneshot, future::BoxFuture, stream::BoxStream};
use palisade_chaos_runtime::wire::Wires;
use palisade_raft::peer::{Answer, Answers, PeerApi, PeerError, Probe, Purpose, Transport, wire};

/// Which new calls get through. Open streams are not affected.
#[derive(Clone, Copy, Default)]
pub enum Through {
    #[default]
    All,
    /// All but the method of `PeerApi` with this name.
    AllBut(&'static str),
    Nothing,
}

#[derive(Default)]
pub struct Rules {
    pub through: Through,
    /// A snapshot stream breaks after this many bytes.
    pub snapshot_cut: Option<u64>,
    /// The start offset and byte count of each snapshot stream.
    pub snapshots: Vec<(u64, u64)>,
    /// The only replica whose vote requests are delivered.
    pub candidate: Option<u64>,
    /// If set, vote requests arrive as if the log were empty, and are counted.
    pub stale_votes: Option<u64>,
    /// The replica whose large appends never arrive.
    pub small_mtu: Option<u64>,
    /// Holds back replies to appends. Each is delivered when its sender is dropped.
    pub held_replies: Option<Vec<oneshot::Sender<()>>>,
}

impl Rules {
    /// Records a chunk of the `nth` snapshot stream. Returns false if the stream breaks before it.
    fn passes(&mut self, nth: usize, chunk: &wire::SnapshotChunk) -> bool {
        if self.snapshots.len() == nth {
            self.snapshots.push((chunk.offset, 0));
        }

        let bytes = self.snapshots[nth].1 + chunk.data.len() as u64;
        let passes = self.snapshot_cut.is_none_or(|limit| bytes <= limit);
        if passes {
            self.snapshots[nth].1 = bytes;
        }
        passes
    }
}

/// The rules that all replicas of a cluster share.
#[derive(Clone, Default)]
pub struct Filters(Arc<Mutex<Rules>>);

impl Filters {
    pub fn rules(&self) -> MutexGuard<'_, Rules> {
        self.0.lock().unwrap()
    }

    /// Applies the rules to one replica's calls.
    pub fn over(&self, inner: Wires) -> Arc<dyn Transport> {
        Arc::new(FilteredTransport { filters: self.clone(), inner })
    }
}

struct FilteredTransport {
    filters: Filters,
    inner: Wires,
}

impl Transport for FilteredTransport {
    fn peer(&self, peer: u64, addr: &str, purpose: Purpose) -> Arc<dyn PeerApi> {
        let inner = self.inner.peer(peer, addr, purpose);
        Arc::new(FilteredPeer { filters: self.filters.clone(), caller: self.inner.node, inner })
    }

    fn probe(&self, addr: &str) -> BoxFuture<'static, Probe> {
        self.inner.probe(addr)
    }
}

struct FilteredPeer {
    filters: Filters,
    caller: u64,
    inner: Arc<dyn PeerApi>,
}

impl FilteredPeer {
    fn allows(&self, method: &str) -> bool {
        match self.filters.rules().through {
            Through::All => true,
            Through::AllBut(blocked) => method != blocked,
            Through::Nothing => false,
        }
    }

    /// A vote request as it is delivered, if it is.
    fn filter_vote(&self, mut request: wire::VoteRequest) -> Option<wire::VoteRequest> {
        if let Some(count) = &mut self.filters.rules().stale_votes {
            *count += 1;
            request.last = None;
        }

        let may_campaign = self.filters.rules().candidate.is_none_or(|id| id == self.caller);
        (may_campaign && self.allows("vote")).then_some(request)
    }
}

fn blocked<T: Send + 'static>() -> Answer<T> {
    std::future::ready(Err(PeerError::Unreachable("blocked by the test".into()))).boxed()
}

macro_rules! forward {
    ($($name:ident($($arg:ident: $of:ty)?) -> $answer:ty;)*) => {$(
        fn $name(&self, $($arg: $of)?) -> Answer<$answer> {
            if self.allows(stringify!($name)) { self.inner.$name($($arg)?) } else { blocked() }
        }
    )*};
}

impl PeerApi for FilteredPeer {
    fn snapshot(&self, chunks: Answers<wire::SnapshotChunk>) -> Answer<wire::SnapshotReply> {
        if !self.allows("snapshot") {
            return blocked();
        }

        let filters = self.filters.clone();
        let nth = filters.rules().snapshots.len();
        let mut is_broken = false;
        let chunks = chunks.map(move |chunk| {
            let chunk = chunk?;
            is_broken = is_broken || !filters.rules().passes(nth, &chunk);
            if is_broken { Err(PeerError::Failed("the stream breaks".into())) } else { Ok(chunk) }
        });
        self.inner.snapshot(chunks.boxed())
    }

    fn vote(&self, request: wire::VoteRequest) -> Answer<wire::VoteReply> {
        self.filter_vote(request).map_or_else(blocked, |request| self.inner.vote(request))
    }

    fn pre_vote(&self, request: wire::VoteRequest) -> Answer<wire::VoteReply> {
        self.filter_vote(request).map_or_else(blocked, |request| self.inner.pre_vote(request))
    }

    fn append(
        &self,
        requests: BoxStream<'static, wire::AppendRequest>,
    ) -> Answer<Answers<wire::AppendReply>> {
        if !self.allows("append") {
            return blocked();
        }

        let (filters, caller) = (self.filters.clone(), self.caller);
        let requests = requests.then(move |request| {
            let has_small_mtu = filters.rules().small_mtu == Some(caller);
            if has_small_mtu && prost::Message::encoded_len(&request) > 9000 {
                return std::future::pending().boxed();
            }
            std::future::ready(request).boxed()
        });

        let filters = self.filters.clone();
        let hold = move |reply| {
            let (release, released) = oneshot::channel();
            if let Some(held) = &mut filters.rules().held_replies {
                held.push(release);
            }
            released.map(|_| reply)
        };
        self.inner.append(requests.boxed()).map(|replies| Ok(replies?.then(hold).boxed())).boxed()
    }

    forward! {
        heartbeat(request: wire::AppendRequest) -> wire::AppendReply;
        transfer(request: wire::TransferRequest) -> wire::TransferReply;
        snapshot_have(head: wire::SnapshotHead) -> wire::SnapshotOffset;
        propose(request: wire::ProposeRequest) -> wire::ProposeReply;
        propose_stream(requests: BoxStream<'static, wire::ProposeRequest>) -> Answers<wire::ProposeReply>;
        read_index() -> wire::ReadIndexReply;
        history(request: wire::HistoryRequest) -> wire::HistoryReply;
        manage(request: wire::ManageRequest) -> wire::ManageReply;
        trust(from: u64) -> wire::TrustReply;
        reach(request: wire::ReachRequest) -> wire::ReachReply;
    }
}
