//! A cluster without sockets, threads or files, built on the interfaces that a simulation uses.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, StreamExt, channel::oneshot, future::BoxFuture};
use palisade_raft::{
    Change, Disk, Identity, Member, Neighbours, Replica, ReplicaOptions, TokioRuntime, Tuning,
    Wires,
    disk::MemFiles,
    peer::{Answer, Answers, PeerApi, PeerError, Probe, Purpose, Transport, wire},
};
use palisade_state::{ReplicaId, Rt, Runtime, Store, StoreError, snapshot};

use crate::support::{CLUSTER, LINEAGE, eventually, holds, tuning, write};

/// What gets through.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Through {
    #[default]
    All,
    /// Votes and heartbeats, and no entries on new streams.
    NoEntries,
    Nothing,
}

#[derive(Default)]
struct Ends {
    ends: BTreeMap<u64, Arc<dyn PeerApi>>,
    through: Through,
    /// A snapshot stream breaks after this many bytes.
    snapshot_cut: Option<u64>,
    /// The start offset and byte count of each snapshot stream.
    snapshots: Vec<(u64, u64)>,
    /// The only replica whose vote requests are delivered.
    candidate: Option<u64>,
    /// If set, vote requests arrive as if the log were empty, and are counted.
    votes_from_the_past: Option<u64>,
    /// The replica whose large appends never arrive.
    narrow: Option<u64>,
    /// Holds back replies to appends. Each is delivered when its sender is dropped.
    held: Option<Vec<oneshot::Sender<()>>>,
}

/// A transport that calls the other replica directly.
#[derive(Clone, Default)]
pub struct Direct(Arc<Mutex<Ends>>);

impl Direct {
    pub fn let_through(&self, through: Through) {
        self.0.lock().unwrap().through = through;
    }

    /// Delivers only this replica's vote requests.
    fn only_candidate(&self, id: u64) {
        self.0.lock().unwrap().candidate = Some(id);
    }

    /// Makes vote requests arrive with stale content, or restores them.
    pub fn votes_from_the_past(&self, are_late: bool) {
        self.0.lock().unwrap().votes_from_the_past = are_late.then_some(0);
    }

    pub fn late_votes(&self) -> u64 {
        self.0.lock().unwrap().votes_from_the_past.unwrap_or(0)
    }

    /// A replica's peer API.
    fn end(&self, id: u64) -> Arc<dyn PeerApi> {
        self.0.lock().unwrap().ends[&id].clone()
    }

    pub fn cut_snapshots_after(&self, bytes: Option<u64>) {
        self.0.lock().unwrap().snapshot_cut = bytes;
    }

    /// The start offset and byte count of each snapshot stream.
    pub fn snapshots(&self) -> Vec<(u64, u64)> {
        self.0.lock().unwrap().snapshots.clone()
    }

    /// Records a chunk. Returns false if the stream breaks before it.
    fn passes(&self, nth: usize, chunk: &wire::SnapshotChunk) -> bool {
        let mut wires = self.0.lock().unwrap();
        if wires.snapshots.len() == nth {
            wires.snapshots.push((chunk.offset, 0));
        }
        let bytes = wires.snapshots[nth].1 + chunk.data.len() as u64;
        let passes = wires.snapshot_cut.is_none_or(|limit| bytes <= limit);
        if passes {
            wires.snapshots[nth].1 = bytes;
        }
        passes
    }

    pub fn remove(&self, id: u64) {
        self.0.lock().unwrap().ends.remove(&id);
    }
}

/// The real clock, which a test can move forward.
struct Clock {
    inner: TokioRuntime,
    ahead_ms: Arc<AtomicU64>,
}

impl Runtime for Clock {
    fn now(&self) -> Duration {
        self.inner.now() + Duration::from_millis(self.ahead_ms.load(Ordering::Relaxed))
    }

    fn wall_ms(&self) -> u64 {
        self.inner.wall_ms()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.inner.sleep(duration)
    }

    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.inner.spawn(name, task);
    }

    fn random(&self) -> u64 {
        self.inner.random()
    }
}

/// A peer that is looked up at each call, because its replica may be down.
struct End {
    wires: Direct,
    to: u64,
}

impl End {
    fn there(&self, call: &str) -> Option<Arc<dyn PeerApi>> {
        let wires = self.wires.0.lock().unwrap();
        let passes = match wires.through {
            Through::All => true,
            Through::NoEntries => call != "append",
            Through::Nothing => false,
        };
        wires.ends.get(&self.to).filter(|_| passes).cloned()
    }

    fn voter(&self, request: &wire::VoteRequest) -> Option<Arc<dyn PeerApi>> {
        let candidate = self.wires.0.lock().unwrap().candidate;
        let is_heard = candidate.is_none() || candidate == request.vote.map(|vote| vote.node);
        self.there("vote").filter(|_| is_heard)
    }

    fn on_time_or_late(&self, mut request: wire::VoteRequest) -> wire::VoteRequest {
        if let Some(late) = &mut self.wires.0.lock().unwrap().votes_from_the_past {
            *late += 1;
            request.last = None;
        }
        request
    }
}

fn away<T: Send + 'static>() -> Answer<T> {
    std::future::ready(Err(PeerError::Unreachable("away".into()))).boxed()
}

macro_rules! through {
    ($($name:ident($($arg:ident: $of:ty)?) -> $answer:ty;)*) => {$(
        fn $name(&self, $($arg: $of)?) -> Answer<$answer> {
            match self.there(stringify!($name)) {
                Some(peer) => peer.$name($($arg)?),
                None => away(),
            }
        }
    )*};
}

type Stream<T> = futures::stream::BoxStream<'static, T>;

impl PeerApi for End {
    fn snapshot(
        &self,
        chunks: Stream<Result<wire::SnapshotChunk, PeerError>>,
    ) -> Answer<wire::SnapshotReply> {
        let Some(peer) = self.there("snapshot") else {
            return away();
        };
        let wires = self.wires.clone();
        let nth = wires.snapshots().len();
        peer.snapshot(
            chunks
                .map(move |chunk| match chunk {
                    Ok(chunk) if !wires.passes(nth, &chunk) => {
                        Err(PeerError::Failed("the stream breaks".into()))
                    }
                    other => other,
                })
                .boxed(),
        )
    }

    fn vote(&self, request: wire::VoteRequest) -> Answer<wire::VoteReply> {
        let request = self.on_time_or_late(request);
        self.voter(&request).map_or_else(away, |peer| peer.vote(request))
    }

    fn pre_vote(&self, request: wire::VoteRequest) -> Answer<wire::VoteReply> {
        let request = self.on_time_or_late(request);
        self.voter(&request).map_or_else(away, |peer| peer.pre_vote(request))
    }

    fn append(&self, requests: Stream<wire::AppendRequest>) -> Answer<Answers<wire::AppendReply>> {
        let Some(peer) = self.there("append") else { return away() };
        let wires = self.wires.clone();
        let requests = requests.then(move |request| {
            let is_narrow = wires.0.lock().unwrap().narrow == request.vote.map(|vote| vote.node);
            if is_narrow && prost::Message::encoded_len(&request) > 9000 {
                return std::future::pending().boxed();
            }
            std::future::ready(request).boxed()
        });
        let (requests, wires) = (requests.boxed(), self.wires.clone());
        let on_its_way = move |reply| {
            let (release, released) = oneshot::channel();
            if let Some(held) = &mut wires.0.lock().unwrap().held {
                held.push(release);
            }
            released.map(|_| reply)
        };
        peer.append(requests).map(|replies| Ok(replies?.then(on_its_way).boxed())).boxed()
    }

    through! {
        heartbeat(request: wire::AppendRequest) -> wire::AppendReply;
        transfer(request: wire::TransferRequest) -> wire::TransferReply;
        snapshot_have(head: wire::SnapshotHead) -> wire::SnapshotOffset;
        propose(request: wire::ProposeRequest) -> wire::ProposeReply;
        propose_stream(requests: Stream<wire::ProposeRequest>) -> Answers<wire::ProposeReply>;
        read_index() -> wire::ReadIndexReply;
    }
}

impl Transport for Direct {
    fn peer(&self, peer: u64, _: &str, _: Purpose) -> Arc<dyn PeerApi> {
        Arc::new(End { wires: self.clone(), to: peer })
    }

    fn probe(&self, _: &str) -> BoxFuture<'static, Probe> {
        std::future::ready(Probe::Unclear).boxed()
    }
}

pub async fn start(id: u64, wires: &Direct, files: MemFiles, tuning: Tuning) -> Arc<Replica> {
    start_at(id, wires, files, tuning, Arc::default()).await
}

async fn start_at(
    id: u64,
    wires: &Direct,
    files: MemFiles,
    tuning: Tuning,
    ahead_ms: Arc<AtomicU64>,
) -> Arc<Replica> {
    let inner = TokioRuntime::current().unwrap();
    let rt: Rt = Arc::new(Clock { inner, ahead_ms });
    let replica = Replica::start(ReplicaOptions {
        dir: PathBuf::from("/data"),
        disk: Disk::simulated(Arc::new(files)),
        identity: Identity {
            cluster: CLUSTER.into(),
            lineage: LINEAGE.into(),
            epoch: 0,
            replica: ReplicaId(id),
        },
        wires: Wires::Custom(Arc::new(wires.clone())),
        tuning,
        rt,
        neighbours: Neighbours::default(),
    })
    .await
    .unwrap();
    wires.0.lock().unwrap().ends.insert(id, replica.peer_api());
    replica
}

pub struct Simulated {
    pub wires: Direct,
    pub disks: Vec<MemFiles>,
    pub replicas: Vec<Arc<Replica>>,
    /// How far all their clocks are moved forward.
    ahead_ms: Arc<AtomicU64>,
}

/// The members of such a cluster.
pub fn members() -> Vec<Member> {
    (1..=3)
        .map(|id| Member { id: ReplicaId(id), peer_addr: id.to_string(), api_addr: id.to_string() })
        .collect()
}

/// A formed cluster of three replicas.
pub async fn formed(tuning: Tuning) -> Simulated {
    let ahead_ms = Arc::<AtomicU64>::default();
    let wires = Direct::default();
    let disks: Vec<MemFiles> = (0..3).map(|_| MemFiles::new()).collect();
    let mut replicas = vec![];
    for (id, disk) in (1..).zip(&disks) {
        let (disk, tuning) = (disk.clone(), tuning.clone());
        replicas.push(start_at(id, &wires, disk, tuning, ahead_ms.clone()).await);
    }
    let members = members();
    let forming = replicas.iter().map(|replica| replica.form(&members));
    assert!(futures::future::join_all(forming).await.into_iter().all(|formed| formed.is_ok()));
    Simulated { wires, disks, replicas, ahead_ms }
}

pub async fn leads(replicas: &[Arc<Replica>]) -> usize {
    eventually("a leader", || replicas.iter().position(|replica| replica.is_leader())).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_runs_on_other_wires_and_another_disk() {
    let Simulated { wires, disks, mut replicas, .. } = formed(tuning()).await;
    for replica in &replicas {
        write(replica.as_ref(), &format!("from-{}", replica.replica()), b"v").await.unwrap();
    }

    // One loses power and restarts with what its disk had persisted.
    let away = replicas.pop().unwrap();
    wires.remove(3);
    away.shutdown().await;
    let disk = disks[2].crash(7);
    write(replicas[0].as_ref(), "meanwhile", b"v").await.unwrap();
    replicas.push(start(3, &wires, disk, tuning()).await);
    let view = replicas[2].linearizable().await.unwrap();
    assert!(["from-1", "from-2", "from-3", "meanwhile"].iter().all(|key| holds(&view, key)));
    let views = eventually("one applied index", || {
        let views: Vec<_> = replicas.iter().map(|replica| replica.view()).collect();
        views.iter().all(|view| view.applied() == views[0].applied()).then_some(views)
    })
    .await;
    assert!(views.iter().all(|view| snapshot::hash(view) == snapshot::hash(&views[0])));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_fails_stops_its_replica_and_not_the_cluster() {
    let Simulated { disks, replicas, .. } = formed(tuning()).await;
    write(replicas[0].as_ref(), "before", b"v").await.unwrap();
    let leads = leads(&replicas).await;
    disks[leads].fail_sync_in(0);
    let other = &replicas[(leads + 1) % 3];
    let lost = write(other.as_ref(), "during", b"v").await;
    let fault = eventually("a fault", || replicas[leads].fault()).await;
    assert!(fault.contains("/data/log") && fault.contains("check the disk"), "{fault}");
    let refused = write(replicas[leads].as_ref(), "k", b"v").await;
    assert!(matches!(refused, Err(StoreError::Unavailable(_))), "{refused:?}");
    // Until it learns of a new leader it forwards to the stopped one, and the outcome may be unknown.
    let stopped = replicas[leads].replica();
    eventually("another leader", || other.status().leader.filter(|leader| *leader != stopped))
        .await;
    write(other.as_ref(), "after", b"v").await.unwrap();
    let view = other.linearizable().await.unwrap();
    assert!(holds(&view, "before") && holds(&view, "after"));
    let is_there = holds(&view, "during");
    assert!(lost.is_err() || is_there, "acknowledged by a leader whose disk had failed, and lost");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_leader_with_a_full_disk_hands_over() {
    let Simulated { disks, replicas, .. } = formed(tuning()).await;
    let full = leads(&replicas).await;
    disks[full].set_capacity(Some(disks[full].used()));
    let other = &replicas[(full + 1) % 3];
    let old = replicas[full].replica();
    eventually("another leader", || other.status().leader.filter(|new| *new != old)).await;
    write(other.as_ref(), "after", b"v").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_leader_whose_large_messages_are_lost_says_so_and_steps_down() {
    let Simulated { wires, replicas, ahead_ms, .. } =
        formed(Tuning { silence: None, ..tuning() }).await;
    let at = leads(&replicas).await;
    let (leader, other) = (&replicas[at], &replicas[(at + 1) % 3]);
    let (old, writer) = (leader.replica(), leader.clone());
    wires.0.lock().unwrap().narrow = Some(old.0);
    let large: Vec<u8> = (0..4000).flat_map(|_| leader.runtime().random().to_le_bytes()).collect();
    tokio::spawn(async move { write(writer.as_ref(), "large", &large).await });
    eventually("a warning", || {
        ahead_ms.fetch_add(30, Ordering::Relaxed);
        leader.status().warnings.into_iter().find(|one| one.starts_with("writes are blocked"))
    })
    .await;
    eventually("another leader", || other.status().leader.filter(|new| *new != old)).await;
    write(other.as_ref(), "after", b"v").await.unwrap();
}

fn entries_proposed(replica: &Replica) -> u64 {
    let mut registry = prometheus_client::registry::Registry::default();
    replica.metrics().register(&mut registry);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    let name = "palisade_raft_entries_proposed_total ";
    text.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_time_without_a_leader_is_not_charged_to_anybody() {
    let Simulated { wires, mut replicas, ahead_ms, .. } = formed(tuning()).await;
    write(replicas[0].as_ref(), "before", b"v").await.unwrap();
    let left = replicas.remove(leads(&replicas).await);
    wires.let_through(Through::Nothing);
    left.shutdown().await;
    wires.remove(left.replica().0);
    let before = replicas.iter().map(|replica| replica.view().clock().now_ms).max().unwrap();

    ahead_ms.store(60_000, Ordering::Relaxed);
    wires.let_through(Through::NoEntries);
    let leader = replicas[leads(&replicas).await].clone();
    eventually("its own entry is in its log", || {
        let status = leader.status();
        (status.last_index > status.committed_index).then_some(())
    })
    .await;
    let proposed = entries_proposed(&leader);
    let writing = {
        let leader = leader.clone();
        async move { write(leader.as_ref(), "first", b"v").await }
    };
    let writing = tokio::spawn(writing);
    eventually("it is proposed before the leader's own entry is applied", || {
        (entries_proposed(&leader) > proposed).then_some(())
    })
    .await;
    wires.let_through(Through::All);
    writing.await.unwrap().unwrap();
    let passed = leader.view().clock().now_ms - before;
    assert!(passed < 8_000, "{passed} ms passed, and a session lives for 10 s");
}

fn asks(from: u64, change: wire::manage_request::Change) -> wire::ManageRequest {
    wire::ManageRequest { from, dry_run: false, change: Some(change) }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_that_nobody_takes_does_not_end_leadership() {
    let quick = Tuning { handover: Duration::from_millis(300), ..tuning() };
    let Simulated { wires, replicas, .. } = formed(quick).await;
    let leader = replicas[leads(&replicas).await].clone();
    write(leader.as_ref(), "before", b"v").await.unwrap();
    let term = leader.status().term;
    wires.only_candidate(leader.replica().0);
    let to = replicas.iter().find(|other| other.replica() != leader.replica()).unwrap();
    let asked = Change::TransferLeader { to: Some(to.replica()) };
    let refused = leader.manage(asked, false).await.unwrap_err();
    assert!(refused.detail.contains("did not become the leader in time"), "{refused}");
    eventually("it leads again", || {
        (leader.is_leader() && leader.status().term > term).then_some(())
    })
    .await;
    write(leader.as_ref(), "after", b"v").await.unwrap();
    let view = to.linearizable().await.unwrap();
    assert!(holds(&view, "before") && holds(&view, "after"));
}

#[tokio::test(flavor = "multi_thread")]
async fn members_are_changed_by_members_and_bid_farewell_by_voters() {
    use wire::manage_request::Change as Asked;
    let Simulated { wires, replicas, .. } = formed(tuning()).await;
    let leader = replicas[leads(&replicas).await].clone();
    let enrol = Change::Enrol {
        key: "k4".into(),
        peer_addr: "4".into(),
        api_addr: "api-4:1".into(),
        replaces: None,
    };
    // It has a certificate, and is no member yet.
    let stranger = leader.manage(enrol, false).await.unwrap().replica.0;
    let ask = |to: u64, from: u64, asked: Asked| wires.end(to).manage(asks(from, asked));
    let (me, other) = (leader.replica().0, if leader.replica().0 == 1 { 2 } else { 1 });
    let changes = [
        Asked::Remove(wire::RemoveReplica { replica: other, force: true }),
        Asked::Drain(wire::DrainReplica { replica: other, undo: false }),
        Asked::TransferLeader(wire::TransferLeader { to: other }),
        Asked::Enrol(wire::EnrolReplica::default()),
    ];
    for asked in changes {
        let refused = ask(me, stranger, asked.clone()).await.unwrap_err().to_string();
        assert!(refused.contains("is not a member"), "MEMBER-7: {asked:?}: {refused}");
    }
    let farewell = || Asked::Farewell(wire::Farewell { why: "lies".into() });
    for to in [me, other] {
        let refused = ask(to, stranger, farewell()).await.unwrap_err().to_string();
        assert!(refused.contains("is not a voter"), "MEMBER-7: {refused}");
    }
    assert!(replicas.iter().all(|replica| replica.fault().is_none()));
    let drain = Asked::Drain(wire::DrainReplica { replica: other, undo: false });
    ask(me, other, drain).await.unwrap();
    ask(me, stranger, Asked::Hello(wire::Hello::default())).await.unwrap();
    ask(other, me, farewell()).await.unwrap();
    assert!(replicas.iter().any(|replica| replica.is_barred()), "it is the leader's word");
}

/// `READ-2`: the followers that sent those replies may since have elected another leader, which has acknowledged
/// writes.
#[tokio::test]
async fn replies_that_were_given_before_a_read_do_not_confirm_it() {
    // All runs on this thread, and nothing waits for a disk.
    let all_have_had_their_turn =
        || futures::stream::iter(0..200).for_each(|_| tokio::task::yield_now());
    let Simulated { wires, replicas, .. } = formed(Tuning { silence: None, ..tuning() }).await;
    let leader = replicas[leads(&replicas).await].clone();
    let has_all_reports = |replica: &Arc<Replica>| crate::support::is_settled(&replica.view(), 3);
    eventually("nothing is left to say", || replicas.iter().all(has_all_reports).then_some(()))
        .await;
    all_have_had_their_turn().await;
    wires.0.lock().unwrap().held = Some(vec![]);
    let writer = leader.clone();
    tokio::spawn(async move { write(writer.as_ref(), "k", b"v").await });
    let replies = eventually("both have replied", || {
        wires.0.lock().unwrap().held.as_mut().filter(|held| held.len() >= 2).map(std::mem::take)
    })
    .await;
    wires.let_through(Through::Nothing);
    let reading = tokio::spawn(async move { leader.linearizable().await.map(drop) });
    for reply in replies {
        all_have_had_their_turn().await;
        drop(reply);
    }
    let read = reading.await.unwrap();
    assert!(
        matches!(read, Err(StoreError::NoQuorum { .. })),
        "nobody has answered since: {read:?}"
    );
}
