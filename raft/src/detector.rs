//! Fast detection of leader failure.
//!
//! openraft's timers wait for the leader's lease and then for an election timeout: 1.5 to 2 s. Two detectors are
//! faster: the leader's port refuses connections (its process is gone), or the leader has been silent for a while. In
//! both cases this follower drops its lease for *exactly that leader's vote* and starts an election with a pre-vote. At
//! startup there is no lease to drop, so a replica that hears from no leader campaigns immediately. A cluster that was
//! down therefore recovers as soon as two replicas have loaded their data.
//!
//! # Invariants
//! - `FAIL-1` A false alarm costs only messages, because a pre-vote needs a second follower that also lost the leader.
//!   Reads never rely on leases, which the alarm would shorten.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use openraft::{
    AsyncRuntime, RaftMetrics, ServerState, async_runtime::WatchReceiver,
    raft::TransferLeaderRequest,
};
use palisade_state::{
    Rt,
    port::{jittered, timeout},
};
use tokio::sync::mpsc;

use crate::{
    addresses::Addresses,
    metrics::{Cause, CauseLabel, Metrics},
    options::Tuning,
    peer::{Probe, Transport},
    types::{Raft, TypeConfig, Vote},
};

const PROBES: u32 = 15;
const PROBE_EVERY: Duration = Duration::from_millis(5);
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// If this process was itself delayed by this much, it cannot judge whether the leader was silent.
const LATE: Duration = Duration::from_millis(100);
const SILENCE_GRACE: Duration = Duration::from_millis(40);
const RANK_STEP: Duration = Duration::from_millis(80);
const TRIES: u32 = 10;
/// How long a replica waits for a leader's message at startup before it starts an election.
const START_GRACE: Duration = Duration::from_millis(60);
/// Election attempts at startup. Other replicas may need several seconds to load their data.
const START_TRIES: u32 = 100;

/// Tracks when the leader was last heard from.
pub(crate) struct Detector {
    rt: Rt,
    /// When the current wait for the leader began. It starts over after each campaign.
    heard_us: AtomicU64,
    /// When a leader last sent a message, or else when this replica started.
    leader_heard_us: AtomicU64,
    /// The number of messages received from leaders.
    words: AtomicU64,
    term: AtomicU64,
    ended: mpsc::UnboundedSender<u64>,
    campaigning: AtomicBool,
}

/// Tracks the leader's messages on one append stream.
pub(crate) struct Word {
    detector: Arc<Detector>,
    leader: Option<u64>,
}

impl Word {
    pub(crate) fn heard(&mut self, vote: &Vote) {
        self.leader = Some(vote.leader_id.voted_for);
        self.detector.heard(vote);
    }
}

impl Drop for Word {
    fn drop(&mut self) {
        if let Some(leader) = self.leader {
            let _ = self.detector.ended.send(leader);
        }
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Detector {
    /// Creates a detector and the channel on which it reports closed streams.
    pub(crate) fn new(rt: Rt) -> (Arc<Self>, mpsc::UnboundedReceiver<u64>) {
        let (ended, streams) = mpsc::unbounded_channel();
        let detector = Self {
            heard_us: AtomicU64::new(micros(rt.now())),
            leader_heard_us: AtomicU64::new(micros(rt.now())),
            words: AtomicU64::new(0),
            term: AtomicU64::new(0),
            rt,
            ended,
            campaigning: AtomicBool::new(false),
        };
        (Arc::new(detector), streams)
    }

    /// Records a message from a leader. Messages of older terms are ignored.
    pub(crate) fn heard(&self, vote: &Vote) {
        let term = vote.leader_id.term;
        if vote.committed && self.term.fetch_max(term, Ordering::Relaxed) <= term {
            self.words.fetch_add(1, Ordering::Relaxed);
            self.leader_heard_us.store(micros(self.rt.now()), Ordering::Relaxed);
            self.touch();
        }
    }

    /// The number of leader messages received so far.
    pub(crate) fn words(&self) -> u64 {
        self.words.load(Ordering::Relaxed)
    }

    /// How long no leader has sent a message.
    pub(crate) fn leader_silence(&self) -> Duration {
        let heard = Duration::from_micros(self.leader_heard_us.load(Ordering::Relaxed));
        self.rt.now().saturating_sub(heard)
    }

    fn touch(&self) {
        self.heard_us.store(micros(self.rt.now()), Ordering::Relaxed);
    }

    fn silent_for(&self) -> Duration {
        let heard = Duration::from_micros(self.heard_us.load(Ordering::Relaxed));
        self.rt.now().saturating_sub(heard)
    }

    /// Tracks one append stream. Dropping the result reports the stream as closed.
    pub(crate) fn stream(self: &Arc<Self>) -> Word {
        Word { detector: self.clone(), leader: None }
    }
}

/// State shared by the two detectors.
pub(crate) struct Watchdog<R: AsyncRuntime> {
    pub(crate) raft: Raft<R>,
    pub(crate) detector: Arc<Detector>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) tuning: Tuning,
    pub(crate) me: u64,
}

impl<R: AsyncRuntime> Clone for Watchdog<R> {
    fn clone(&self) -> Self {
        Self {
            raft: self.raft.clone(),
            detector: self.detector.clone(),
            transport: self.transport.clone(),
            addresses: self.addresses.clone(),
            metrics: self.metrics.clone(),
            tuning: self.tuning.clone(),
            me: self.me,
        }
    }
}

/// A follower's view of a leader that may be gone.
struct Suspect {
    vote: Vote,
    leader: u64,
    rank: u32,
}

/// The leader to monitor, if this replica is a voting follower.
fn suspect<R: AsyncRuntime>(shown: &RaftMetrics<TypeConfig<R>>, me: u64) -> Option<Suspect> {
    let leader = shown.current_leader.filter(|leader| *leader != me)?;
    if shown.state != ServerState::Follower {
        return None;
    }
    let membership = shown.membership_config.membership();
    let mut others: Vec<u64> = membership.voter_ids().filter(|id| *id != leader).collect();
    others.sort_unstable();
    let rank = others.iter().position(|id| *id == me)?;
    Some(Suspect { vote: shown.vote, leader, rank: u32::try_from(rank).unwrap_or(u32::MAX) })
}

/// Collects the leaders of all closed streams, because the first stream may belong to an earlier leader.
fn all_ended(first: u64, ended: &mut mpsc::UnboundedReceiver<u64>) -> BTreeSet<u64> {
    std::iter::once(first).chain(std::iter::from_fn(|| ended.try_recv().ok())).collect()
}

impl<R: AsyncRuntime> Watchdog<R> {
    fn rt(&self) -> &Rt {
        &self.detector.rt
    }

    fn suspect(&self) -> Option<Suspect> {
        suspect::<R>(&self.raft.metrics().borrow_watched(), self.me)
    }

    /// Probes the leader's port whenever its append stream closes.
    pub(crate) async fn watch_streams(self, mut ended: mpsc::UnboundedReceiver<u64>) {
        while let Some(leader) = ended.recv().await {
            let gone = all_ended(leader, &mut ended);
            if !self.tuning.refused_means_gone {
                continue;
            }
            let Some(suspect) = self.suspect().filter(|suspect| gone.contains(&suspect.leader))
            else {
                continue;
            };
            let is_gone = self.refuses(&self.addresses.last_good(suspect.leader)).await;
            // A leader that transferred leadership before it stopped needs no election.
            let is_current = self.suspect().is_some_and(|now| now.vote == suspect.vote);
            if is_gone && is_current {
                self.campaign(suspect, Cause::Refused, Duration::ZERO).await;
            }
        }
    }

    /// Probes several times, because a dying process closes its streams before its listener.
    async fn refuses(&self, addr: &str) -> bool {
        for _ in 0..PROBES {
            if self.transport.probe(addr).await == Probe::Refused {
                return true;
            }
            self.rt().sleep(PROBE_EVERY).await;
        }
        false
    }

    /// Monitors the time since the leader's last message. While messages arrive, it sleeps until shortly before the
    /// limit.
    pub(crate) async fn watch_silence(self) {
        let Some(limit) = self.tuning.silence else {
            return;
        };
        // Short steps from here on, so that a pause of this process that covers the limit is seen as lateness.
        let close = limit.saturating_sub(LATE + LOOK_EVERY);
        let mut server = self.raft.server_metrics();
        loop {
            let pause = close.saturating_sub(self.detector.silent_for()).max(LOOK_EVERY);
            let due = self.rt().now() + pause;
            if let Some(Err(_stopped)) = timeout(self.rt().as_ref(), pause, server.changed()).await
            {
                return;
            }
            let suspect = self.suspect();
            let is_late = self.rt().now().saturating_sub(due) > LATE;
            match suspect {
                Some(_) if !is_late && self.detector.silent_for() < limit => continue,
                Some(suspect) if !is_late => {
                    self.campaign(suspect, Cause::Silence, SILENCE_GRACE).await;
                }
                _ => {}
            }
            self.detector.touch();
        }
    }

    /// This replica's rank among the voters. `None` unless it is one of several voters.
    fn rank(&self) -> Option<u32> {
        let metrics = self.raft.metrics();
        let shown = metrics.borrow_watched();
        let mut voters: Vec<u64> = shown.membership_config.membership().voter_ids().collect();
        voters.sort_unstable();
        let rank = voters.iter().position(|id| *id == self.me).filter(|_| voters.len() > 1)?;
        u32::try_from(rank).ok()
    }

    /// Whether this replica is the leader or has heard from one.
    fn knows_leader(&self) -> bool {
        self.detector.words.load(Ordering::Relaxed) > 0
            || self.raft.metrics().borrow_watched().state == ServerState::Leader
    }

    /// Campaigns at startup until a leader is known. Replicas that still hear from a leader reject the vote.
    pub(crate) async fn stand_after_start(self) {
        if self.tuning.silence.is_none() {
            return;
        }
        let Some(rank) = self.rank() else { return };
        self.rt().sleep(START_GRACE + RANK_STEP * rank).await;
        if self.knows_leader() {
            return;
        }
        self.metrics.elections.get_or_create(&CauseLabel { cause: Cause::Start }).inc();
        tracing::info!(rank, "no leader seen since startup: starting an election");
        for _ in 0..START_TRIES {
            if self.knows_leader() || !self.stand().await {
                return;
            }
            // Jitter keeps replicas from campaigning in lockstep.
            self.rt().sleep(jittered(self.rt().as_ref(), RANK_STEP)).await;
        }
    }

    /// Starts an election with a pre-vote. Returns false if this replica stays out of elections, or has stopped.
    async fn stand(&self) -> bool {
        // openraft applies this switch to its own timer only.
        self.raft.runtime_config().is_elect_enabled()
            && self.raft.trigger().elect(true).await.is_ok()
    }

    async fn campaign(&self, suspect: Suspect, cause: Cause, grace: Duration) {
        if self.detector.campaigning.swap(true, Ordering::SeqCst) {
            return;
        }
        self.metrics.elections.get_or_create(&CauseLabel { cause }).inc();
        let (leader, term, rank) = (suspect.leader, suspect.vote.leader_id.term, suspect.rank);
        tracing::warn!(
            leader,
            term,
            ?cause,
            rank,
            "the leader appears to be down: starting an election"
        );
        let begun = self.rt().now();
        // The request names another replica, so its only local effect is to end the lease of this vote.
        let drop_lease = TransferLeaderRequest::new(suspect.vote, leader, None);
        let dropped = self.raft.handle_transfer_leader(drop_lease).await;
        if !matches!(dropped, Ok(Ok(()))) {
            tracing::debug!("the leader's lease was not dropped");
        }
        self.rt().sleep(grace + RANK_STEP * rank).await;
        for _ in 0..TRIES {
            let heard_since = self.rt().now().saturating_sub(begun) > self.detector.silent_for();
            let moved_on = self.raft.metrics().borrow_watched().vote != suspect.vote;
            if heard_since || moved_on || !self.stand().await {
                break;
            }
            self.rt().sleep(LOOK_EVERY).await;
        }
        self.detector.campaigning.store(false, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_newer_leaders_stream_is_not_lost_behind_an_older_ones() {
        let (ended, mut streams) = mpsc::unbounded_channel();
        for leader in [2, 3] {
            ended.send(leader).unwrap();
        }
        assert_eq!(all_ended(1, &mut streams), BTreeSet::from([1, 2, 3]));
        assert_eq!(all_ended(4, &mut streams), BTreeSet::from([4]));
    }
}
