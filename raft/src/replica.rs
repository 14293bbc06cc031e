//! A replica: its assembled parts, and its implementation of `Store`.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use openraft::{
    AsyncRuntime, ServerState,
    async_runtime::{Instant, WatchReceiver},
};
use palisade_state::{
    Command, Outcome, Published, ReplicaId, Rt, Store, StoreError, View, Watch,
    command::{Kind, Tick},
    planted,
    port::{ClusterStatus, Link, MemberStatus, timeout},
    roster,
};
use tokio::sync::oneshot;

use crate::{
    Identity,
    detector::Detector,
    disk_watch,
    fault::Fault,
    forward::Forwarder,
    handover,
    history::{self, History},
    leadership::Leadership,
    machine::Shared,
    membership::Asking,
    metrics::Metrics,
    options::{FormError, Member, Tuning, nodes},
    peer::{PeerApi, PeerTls, TlsError, TlsState},
    pending_changes,
    progress::Progress,
    proposer::Proposer,
    reads::Reads,
    refusal::Refusal,
    stop::Stop,
    survey::Findings,
    sync_times::SyncTimes,
    types::{Raft, TokioExecutor},
    wal::{Handle, Running},
};

/// The retry interval when there is no change to wait for.
const PAUSE: Duration = Duration::from_millis(10);

/// How long a replica that stops waits for its history.
const HISTORY_END_LIMIT: Duration = Duration::from_secs(5);

/// One replica of the control plane.
pub struct Replica<R: AsyncRuntime = TokioExecutor> {
    pub(crate) identity: Arc<Identity>,
    pub(crate) rt: Rt,
    pub(crate) tuning: Tuning,
    pub(crate) raft: Raft<R>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) published: Arc<Published>,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) proposer: Proposer,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) reads: Reads,
    pub(crate) asking: Arc<Asking<R>>,
    pub(crate) stop: Arc<Stop>,
    pub(crate) wal: Handle,
    pub(crate) api: Arc<dyn PeerApi>,
    pub(crate) tls: Option<Arc<TlsState>>,
    pub(crate) listening: Option<SocketAddr>,
    pub(crate) end: Arc<Mutex<End>>,
    pub(crate) history: History,
    pub(crate) times: Arc<SyncTimes>,
    pub(crate) is_stalled: Arc<AtomicBool>,
    pub(crate) detector: Arc<Detector>,
    pub(crate) findings: Arc<Findings>,
    /// The revision of the last heartbeat of a worker of this replica; 0 before the first.
    pub(crate) last_beat: AtomicU64,
    pub(crate) revoked: std::collections::BTreeSet<String>,
}

/// The resources that are released at shutdown.
#[derive(Default)]
pub(crate) struct End {
    pub(crate) serving: Option<oneshot::Sender<()>>,
    pub(crate) wal: Option<Running>,
    pub(crate) history: Option<history::Running>,
}

fn is_beat(command: &Command) -> bool {
    matches!(command.kind, Some(Kind::WorkerBeat(_)))
}

/// Whether a command is idempotent.
fn is_repeatable(command: &Command) -> bool {
    match &command.kind {
        Some(Kind::Txn(txn)) => txn.idempotency.is_some(),
        Some(
            Kind::WorkerBeat(_)
            | Kind::LeaseRelease(_)
            | Kind::Tick(_)
            | Kind::Form(_)
            | Kind::Report(_)
            | Kind::RaiseFormat(_)
            | Kind::Trim(_)
            | Kind::ForgetReplica(_),
        ) => true,
        None => false,
    }
}

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl<R: AsyncRuntime> Replica<R> {
    /// The runtime on which its tasks run.
    #[must_use]
    pub fn runtime(&self) -> &Rt {
        &self.rt
    }

    pub(crate) fn fault_of(&self) -> &Fault {
        &self.shared.fault
    }

    fn progress(&self) -> &Progress {
        &self.shared.progress
    }

    /// Why this replica has stopped serving, if it has.
    #[must_use]
    pub fn fault(&self) -> Option<String> {
        self.fault_of().reason()
    }

    /// Its metrics.
    #[must_use]
    pub fn metrics(&self) -> Arc<Metrics> {
        self.shared.metrics.clone()
    }

    /// Its identity.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The address on which it listens for peers, with the actual port if 0 was requested.
    #[must_use]
    pub fn peer_addr(&self) -> Option<SocketAddr> {
        self.listening
    }

    /// The API that it serves to peers. A simulation delivers calls to it directly.
    #[must_use]
    pub fn peer_api(&self) -> Arc<dyn PeerApi> {
        self.api.clone()
    }

    /// The last entry purged from the log. Entries that are being sent to a peer are kept; for an unreachable peer,
    /// until the next attempt to reach it fails.
    #[must_use]
    pub fn purged_index(&self) -> Option<u64> {
        self.raft.metrics().borrow_watched().purged.map(|id| id.index)
    }

    /// Whether this replica leads, as far as it knows.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leadership.leader() == Some(self.identity.replica.0)
            && self.check_serving().is_ok()
            && !self.is_behind_firewall()
    }

    fn is_behind_firewall(&self) -> bool {
        self.findings.is_firewalled(self.identity.replica.0)
    }

    /// The leader, if it is in contact. openraft keeps naming the last one until another is elected and has made contact.
    fn live_leader(&self, named: Option<u64>) -> Option<u64> {
        let limit = self.tuning.election_max.max(self.tuning.silence.unwrap_or_default());
        if named == Some(self.identity.replica.0) {
            named.filter(|_| !self.is_behind_firewall())
        } else {
            named.filter(|_| self.detector.leader_silence() <= limit)
        }
    }

    /// Replaces the TLS material for new connections.
    ///
    /// # Errors
    /// The material is unusable. The old material stays in use.
    pub fn replace_tls(&self, tls: PeerTls) -> Result<(), TlsError> {
        match &self.tls {
            Some(state) => state.replace(self.identity.replica.0, tls)?,
            None => return Ok(()),
        }
        self.asking.members.peers.addresses().forget_refusals();
        Ok(())
    }

    /// A read handle to its history.
    #[must_use]
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Non-fatal warnings for the operator.
    fn warnings(&self) -> Vec<String> {
        let mut warnings = self.history.status().findings;
        warnings.extend(disk_watch::warning(&self.times, &self.tuning));
        if self.is_stalled.load(Ordering::Relaxed) {
            warnings.push(crate::blocked::WARNING.to_owned());
        }
        let left_out = self.history.left_out();
        if left_out > 0 {
            warnings.push(format!(
                "history fell behind {left_out} times: this replica lacks the record versions that those changes replaced"
            ));
        }
        warnings
    }

    /// Takes a snapshot, whatever the policy says. Returns once a durable snapshot covers everything that this replica
    /// had applied at the time of the call, which may already be the case.
    ///
    /// # Errors
    /// The replica has stopped, or the snapshot does not fit on its disk.
    pub async fn take_snapshot(&self) -> Result<(), StoreError> {
        let applied = self.view().applied().index;
        let postponed = self.shared.metrics.snapshots_put_off();
        let begun = self.shared.snapshots_begun.load(Ordering::SeqCst);

        loop {
            self.check_serving()?;
            if self.has_snapshot_of(applied) {
                return Ok(());
            }
            if self.shared.metrics.snapshots_put_off() > postponed {
                let replica = self.identity.replica;
                return Err(StoreError::NoSpace(format!(
                    "replica {replica} has no space for a snapshot"
                )));
            }

            // openraft silently ignores the request while it builds an earlier snapshot.
            if self.shared.snapshots_begun.load(Ordering::SeqCst) == begun {
                let triggered = self.raft.trigger().snapshot().await;
                triggered.map_err(|fatal| StoreError::Unavailable(fatal.to_string()))?;
            }
            self.rt.sleep(PAUSE).await;
        }
    }

    /// Whether a snapshot that covers `index` is both durable and known to openraft, which learns of a local snapshot
    /// after it is durable, and of a received one before.
    fn has_snapshot_of(&self, index: u64) -> bool {
        let known = self.raft.metrics().borrow_watched().snapshot.map_or(0, |last| last.index);
        let durable = self.shared.snapshots.kept.newest().map_or(0, |last| last.index);
        known.min(durable) >= index
    }

    /// Forms a cluster of `members`, which must include this replica, and waits until it is formed. Every member may
    /// call this with the same list, any number of times.
    ///
    /// # Errors
    /// See [`FormError`].
    pub async fn form(&self, members: &[Member]) -> Result<(), FormError> {
        let me = self.identity.replica;
        if !members.iter().any(|member| member.id == me) {
            return Err(FormError::NotAMember(me));
        }
        for member in members {
            self.asking.members.peers.addresses().hint(member.id.0, &member.peer_addr);
        }
        self.stand_back(members).await;
        use openraft::errors::{InitializeError, RaftError};
        match self.raft.initialize(nodes(members)).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(FormError::Refused(error.to_string())),
        }
        self.join().await
    }

    /// Waits until this replica has caught up with the cluster's state at the time of the call. It must be a member, or
    /// be about to become one.
    ///
    /// # Errors
    /// See [`FormError`].
    pub async fn join(&self) -> Result<(), FormError> {
        // The leader commits the formation entry before it accepts the tick.
        let ticked = self.propose_by(Kind::Tick(Tick {}).into(), self.tuning.patience * 6).await;
        // An already formed cluster serves reads even on a full disk.
        if matches!(ticked, Err(StoreError::NoSpace(_))) && self.read().await?.formation().is_some()
        {
            tracing::warn!(
                "the leader's disk is nearly full: writes are rejected until there is free space"
            );
            return Ok(());
        }
        let outcome = ticked?;
        self.caught_up(outcome.revision, self.tuning.patience).await?;
        Ok(())
    }

    /// Lets members with lower ids go first, so that they do not all campaign in the first election.
    async fn stand_back(&self, members: &[Member]) {
        let rank = members.iter().filter(|member| member.id < self.identity.replica).count();
        let until = self.rt.now() + self.tuning.election_min * u32::try_from(rank).unwrap_or(0);
        while self.rt.now() < until && !self.raft.is_initialized().await.unwrap_or(true) {
            self.rt.sleep(PAUSE).await;
        }
    }

    pub(crate) fn check_serving(&self) -> Result<(), StoreError> {
        if let Some(reason) = self.fault() {
            return Err(StoreError::Unavailable(reason));
        }
        if self.stop.is_set() {
            return Err(StoreError::Unavailable("it is shutting down".to_owned()));
        }
        Ok(())
    }

    /// Tries once, here or with the leader.
    async fn try_propose(&self, command: Command) -> Result<Outcome, Refusal> {
        let seen = self.leadership.seen();
        // A replica that does not hear the leader gets no new entries. It may still be able to send, but its workers must
        // not renew their leases, because they could do no work.
        let may_send_blind = planted::named("deaf-replica-keeps-leases");
        match if may_send_blind { seen.leader } else { self.live_leader(seen.leader) } {
            None => Err(Refusal::NotLeader),
            Some(leader) if leader == self.identity.replica.0 => {
                self.proposer.propose(command).await
            }
            Some(_) if is_beat(&command) && self.findings.loses_large_messages() => {
                Err(Refusal::NotLeader)
            }
            Some(leader) => {
                let node = seen.node(leader).ok_or(Refusal::NotLeader)?;
                self.forwarder.forward(leader, node, command).await
            }
        }
    }

    /// Waits for a leader change, or for a short pause.
    async fn pause(&self) {
        let seen = self.leadership.seen();
        let changed = self.leadership.changed_from(&seen);
        let _ = timeout(self.rt.as_ref(), PAUSE, changed).await;
    }

    async fn propose_by(
        &self,
        command: Command,
        patience: Duration,
    ) -> Result<Outcome, StoreError> {
        let repeatable = is_repeatable(&command);
        let begun = self.rt.now();
        // A replica may hear the leader and still get no entries, as behind an MTU hole. Its workers can do no work either.
        let is_beat = is_beat(&command);
        if is_beat && !planted::named("deaf-replica-keeps-leases") {
            match self.last_beat.load(Ordering::Relaxed) {
                0 => {
                    self.read().await?;
                    self.findings.test_link_to_leader().await;
                }
                revision => _ = self.caught_up(revision, patience).await?,
            }
        }

        let mut unknown = false;
        loop {
            // Once an attempt may have been applied, every later error must report an unknown outcome.
            let known = |error: StoreError| if unknown { StoreError::Unknown } else { error };
            self.check_serving().map_err(known)?;
            let waited = self.rt.now().saturating_sub(begun);
            if waited >= patience {
                return Err(known(StoreError::NoQuorum { waited_ms: millis(waited) }));
            }
            let attempt = self.try_propose(command.clone());
            let answer = timeout(self.rt.as_ref(), patience - waited, attempt).await;
            match answer.unwrap_or(Err(Refusal::Unknown)) {
                Ok(outcome) => {
                    if is_beat {
                        self.last_beat.fetch_max(outcome.revision, Ordering::Relaxed);
                    }
                    // Wait briefly, so that the caller usually sees its own write in this replica's view.
                    let _ = self.caught_up(outcome.revision, self.tuning.heartbeat * 3).await;
                    return Ok(outcome);
                }
                Err(Refusal::NotLeader | Refusal::NoQuorum(_)) => self.pause().await,
                Err(Refusal::Unknown) if repeatable => {
                    unknown = true;
                    self.pause().await;
                }
                Err(refusal) => return Err(known(refusal.into_store_error(millis(waited)))),
            }
        }
    }

    /// Fails if full disks keep a new leader from committing, so that callers do not blame the network.
    fn check_disks(&self) -> Result<(), StoreError> {
        match self.findings.full_disks() {
            Some(disks) => Err(StoreError::DisksFull(disks)),
            None => Ok(()),
        }
    }

    async fn read(&self) -> Result<View, StoreError> {
        let begun = self.rt.now();
        let patience = self.tuning.patience;
        loop {
            self.check_serving()?;
            self.check_disks()?;
            let left = patience.saturating_sub(self.rt.now().saturating_sub(begun));
            if left.is_zero() {
                return Err(StoreError::NoQuorum { waited_ms: millis(patience) });
            }
            match timeout(self.rt.as_ref(), left, self.reads.index()).await {
                Some(Ok(index)) => return self.caught_up(index, left).await,
                None | Some(Err(Refusal::NotLeader | Refusal::Unknown)) => self.pause().await,
                Some(Err(refusal)) => return Err(refusal.into_store_error(millis(patience))),
            }
        }
    }

    fn members(&self) -> Vec<MemberStatus> {
        let shown = self.raft.metrics().borrow_watched().clone();
        let membership = shown.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let matched = shown.replication.unwrap_or_default();
        let acked = shown.heartbeat.unwrap_or_default();
        let view = self.published.view();
        let led = self.leadership.led_since(shown.id, shown.current_term);
        let led = led.map(|since| self.rt.now().saturating_sub(since));
        let live_leader = self.live_leader(shown.current_leader);
        let member = |(id, node): (&u64, &crate::types::Node)| {
            let leader = live_leader == Some(*id);
            let is_me = *id == shown.id;
            let matched_index = matched.get(id).copied().flatten().map(|at| at.index);
            let matched_index = if leader && is_me { shown.last_log_index } else { matched_index };
            let ack = acked.get(id).copied().flatten().map(|at| at.into_inner().elapsed());
            // A member that never responded to this leader has been silent at least since the election.
            let silent = ack.or(led).filter(|_| !is_me);
            MemberStatus {
                id: ReplicaId(*id),
                peer_addr: node.peer_addr.clone(),
                api_addr: node.api_addr.clone(),
                voter: voters.contains(id),
                leader,
                matched_index,
                lag: matched_index
                    .map(|matched| shown.last_log_index.unwrap_or(0).saturating_sub(matched)),
                last_ack_ms: silent.map(millis),
                reported_silence_ms: live_leader
                    .and_then(|leader| self.findings.reported_silence_ms(leader, *id)),
                drained: roster::is_drained(&view, ReplicaId(*id)),
                phase: self.asking.members.phase(*id),
                version: view.replica(*id).map(|row| row.version.clone()),
                format_max: view.replica(*id).map(|row| row.format_max),
            }
        };
        membership.nodes().map(member).collect::<Vec<_>>()
    }

    fn state_name(state: ServerState) -> &'static str {
        match state {
            ServerState::Leader => "leader",
            ServerState::Follower => "follower",
            ServerState::Candidate => "candidate",
            ServerState::Learner => "learner",
            ServerState::Shutdown => "stopped",
        }
    }

    /// Shuts down gracefully: transfers leadership if it leads, stops its tasks, and syncs the log.
    pub async fn shutdown(&self) {
        self.hand_over().await;
        self.stop.set();
        let (serving, wal, history) = {
            let mut end = self.end.lock().unwrap_or_else(PoisonError::into_inner);
            (end.serving.take(), end.wal.take(), end.history.take())
        };
        drop(serving);
        if self.raft.shutdown().await.is_err() {
            tracing::error!("consensus panicked during shutdown");
        }
        self.progress().close();
        self.published.close();
        self.history.close();
        if let Some(history) = history
            && timeout(self.rt.as_ref(), HISTORY_END_LIMIT, history.ended()).await.is_none()
        {
            tracing::warn!("stopped without waiting for history: unwritten entries leave a gap");
        }
        self.wal.close();
        if let Some(wal) = wal
            && self.shared.snapshots.disk.run("wal-stop", move || wal.stop()).await.is_err()
        {
            tracing::warn!("stopped without waiting for the log");
        }
        tracing::info!(replica = %self.identity.replica, "this replica has stopped");
    }

    async fn hand_over(&self) {
        let me = self.identity.replica.0;
        let view = self.published.view();
        let deadline = self.rt.now() + self.tuning.handover;
        let choosing = handover::successor(&self.raft, &self.rt, &view, self.tuning.handover / 2);
        let Some(successor) = choosing.await else { return };

        tracing::info!(successor, "transferring leadership");
        if self.raft.trigger().transfer_leader(successor).await.is_ok() {
            let taken = self.leadership.taken_by_other(me);
            let left = deadline.saturating_sub(self.rt.now());
            if timeout(self.rt.as_ref(), left, taken).await.is_none() {
                tracing::warn!(successor, "no replica took over leadership in time");
            }
        }
    }
}

impl<R: AsyncRuntime> Drop for Replica<R> {
    fn drop(&mut self) {
        if self.stop.is_set() {
            return;
        }
        self.stop.set();
        self.progress().close();
        self.published.close();
        let raft = self.raft.clone();
        self.rt.spawn(
            "shutdown",
            Box::pin(async move {
                let _ = raft.shutdown().await;
            }),
        );
    }
}

impl<R: AsyncRuntime> Store for Replica<R> {
    fn view(&self) -> View {
        self.published.view()
    }

    fn linearizable(&self) -> BoxFuture<'_, Result<View, StoreError>> {
        Box::pin(self.read())
    }

    fn at_revision(&self, revision: u64) -> BoxFuture<'_, Result<View, StoreError>> {
        Box::pin(self.view_at(revision))
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        Box::pin(self.propose_by(command, self.tuning.patience))
    }

    fn propose_within(
        &self,
        command: Command,
        limit: Duration,
    ) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        Box::pin(self.propose_by(command, limit.min(self.tuning.patience)))
    }

    fn watch(&self) -> Watch {
        self.published.watch()
    }

    fn watch_from(&self, revision: u64) -> Watch {
        self.published.watch_from(revision)
    }

    fn replica(&self) -> ReplicaId {
        self.identity.replica
    }

    fn is_firewalled(&self, replica: ReplicaId) -> bool {
        self.findings.is_firewalled(replica.0)
    }

    fn links(&self) -> BoxFuture<'_, Vec<Link>> {
        Box::pin(self.probe_links())
    }

    fn status(&self) -> ClusterStatus {
        let shown = self.raft.metrics().borrow_watched().clone();
        let pending = pending_changes::pending(&self.published.view(), &shown);
        let change = pending_changes::change(&shown);
        ClusterStatus {
            cluster: self.identity.cluster.clone(),
            lineage: self.identity.lineage.clone(),
            epoch: self.identity.epoch,
            replica: self.identity.replica,
            leader: self.live_leader(shown.current_leader).map(ReplicaId),
            term: shown.current_term,
            last_index: shown.last_log_index.unwrap_or(0),
            committed_index: shown.local_committed.map_or(0, |id| id.index),
            applied_index: self.progress().applied(),
            snapshot_index: shown.snapshot.map(|id| id.index),
            state: match self.check_serving() {
                // It cannot learn that its successor has won.
                Ok(()) if self.is_behind_firewall() => "follower".to_owned(),
                Ok(()) => Self::state_name(shown.state).to_owned(),
                Err(_) => "stopped".to_owned(),
            },
            members: self.members(),
            fault: self.fault(),
            format: self.published.view().format(),
            warnings: self.warnings(),
            no_space: self.wal.shortage(self.identity.replica.0),
            pending,
            change,
        }
    }
}
