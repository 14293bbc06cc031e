//! Finds lasting faults that heartbeats do not show, by asking the other voters.
//!
//! * A replica behind a *firewall* can call its peers, but they cannot call it. If it leads, its heartbeats prevent an
//!   election, while the followers can forward neither reads nor writes.
//! * A link with a wrong *MTU* loses the large writes that followers forward, and each loss blocks their connection.
//! * A *deaf* leader's messages arrive, but the responses do not. It prevents an election too, and commits nothing.
//! * Voters with *full disks* respond to heartbeats, but cannot store the entry that a new leader needs before it
//!   serves reads.
//!
//! A replica surveys the voters while it leads, hears from no leader, or waits for the first entry of a term.
//!
//! # Invariants
//! - `WALL-1` A replica that no majority can call gives up leadership, and starts no election, while a majority of the
//!   other voters can all call each other. None of those then stays out of elections, so one of them can win.
//! - `WALL-2` A follower ignores its leader only while that leader says that it hears no majority, although this follower
//!   has replied. Such a leader can commit nothing, so nothing is lost.
//! - `WALL-3` A follower whose large messages do not reach the leader renews no leases. Its workers' first large write
//!   would block all their others.

mod findings;
pub(crate) mod passage;
mod replies;

use std::{sync::Arc, time::Duration};

use futures::future::join;
use openraft::{AsyncRuntime, async_runtime::WatchReceiver};
use palisade_state::{Published, ReplicaId, planted, roster};

pub(crate) use self::findings::Findings;
use self::replies::Replies;
use crate::{
    detector::Detector,
    handover::{leading, step_down},
    membership::health::Members,
    peer::wire,
    types::{Raft, term_of},
};

/// The task that asks the other voters, and acts on their replies.
pub(crate) struct Survey<R: AsyncRuntime> {
    pub(crate) raft: Raft<R>,
    pub(crate) findings: Arc<Findings>,
    pub(crate) detector: Arc<Detector>,
    pub(crate) published: Arc<Published>,
}

/// What one round has found about this replica. The next round tells the peers.
#[derive(Clone, Copy, Default)]
struct Suspicions {
    is_missed: bool,
    is_firewalled: bool,
    is_deaf: bool,
}

impl<R: AsyncRuntime> Survey<R> {
    /// Runs one round in each election timeout.
    pub(crate) async fn run(self) {
        let mut suspicions = Suspicions::default();
        loop {
            let pause = self.findings.rt.sleep(self.election());
            (suspicions, ()) = join(self.round(suspicions), pause).await;
        }
    }

    fn election(&self) -> Duration {
        self.findings.election
    }

    /// It acts on failed calls only if one has failed in the previous round too.
    async fn round(&self, earlier: Suspicions) -> Suspicions {
        let members = Members::of::<R>(&self.raft.metrics().borrow_watched());
        let is_due = self.raft.is_leader()
            || self.detector.leader_silence() > self.election()
            || self.awaits_first_entry();
        if !is_due || members.joint || !members.voters.contains(&members.me) {
            self.findings.set_full_disks(None);
            self.set_firewalled(false);
            return Suspicions::default();
        }

        let replies = self.ask(&members, earlier).await;
        self.findings.set_full_disks(self.full_disks(&replies));

        let is_missed = replies.is_missed() && !planted::named("firewall-ignored");
        let is_firewalled = is_missed && replies.is_firewalled();
        let is_confirmed = earlier.is_missed && replies.is_shut_out();
        let others = if is_confirmed { replies.majority_of_others() } else { None };
        self.set_firewalled(is_firewalled && others.is_some());
        if let Some(others) = others {
            self.hand_over(&others, is_firewalled).await;
        }

        // Slow disks delay the responses to heartbeats, but not these replies, so both must be missing.
        let misses_heartbeats = leading(&self.raft)
            .is_some_and(|(_, members)| !members.has_quorum(&members.voters, self.election()));
        let is_deaf = misses_heartbeats
            && !replies.are_a_majority()
            && !planted::named("deaf-leader-followed");
        Suspicions { is_missed, is_firewalled, is_deaf }
    }

    /// Asks each other voter to call this replica. Once one of them has failed to, they also call each other, and
    /// thoroughly: a voter whose old connection still works would otherwise hide a fault that treats all alike.
    async fn ask(&self, members: &Members, suspicions: Suspicions) -> Replies {
        let me = members.me;
        let voters = Vec::from_iter(members.voters.iter().copied());
        let others = Vec::from_iter(voters.iter().copied().filter(|id| *id != me));
        let term = self.raft.metrics().borrow_watched().current_term;
        let request = wire::ReachRequest {
            from: me,
            targets: if suspicions.is_missed { voters } else { vec![me] },
            thorough: suspicions.is_missed,
            firewalled: suspicions.is_firewalled,
            deaf: suspicions.is_deaf,
            silences: self.findings.silences(members, term),
            ..wire::ReachRequest::default()
        };
        self.findings.ask(members, &others, request).await
    }

    /// Whether no entry of the current term is applied here. Until one is, no read can be confirmed.
    fn awaits_first_entry(&self) -> bool {
        let metrics = self.raft.metrics();
        let shown = metrics.borrow_watched();
        shown.last_applied.is_none_or(|last| term_of(&last) < shown.current_term)
    }

    fn full_disks(&self, replies: &Replies) -> Option<String> {
        let leader = self.raft.metrics().borrow_watched().current_leader?;
        let disks = replies.blocking_disks(leader, &self.findings.own_shortage());
        disks.filter(|_| self.awaits_first_entry())
    }

    fn set_firewalled(&self, is_firewalled: bool) {
        let was_firewalled = self.findings.set_own_firewall(is_firewalled);
        // This is repeated in each round, because a stalled leader switches elections off and on too.
        if is_firewalled || was_firewalled {
            self.raft.runtime_config().elect(!is_firewalled);
        }
        if is_firewalled && !was_firewalled {
            tracing::warn!(
                "the other replicas cannot connect to this one, so it leaves all work to them: check the firewall \
                 in front of its peer port"
            );
        } else if was_firewalled && !is_firewalled {
            tracing::info!("this replica takes part in the cluster's work again");
        }
    }

    /// If the successor does not take over, the others still hold an election, because a transfer stops the heartbeats.
    async fn hand_over(&self, others: &[u64], is_firewalled: bool) {
        let Some((_, members)) = leading(&self.raft) else { return };
        let view = self.published.view();
        let is_preferred = |id| others.contains(&id) && !roster::is_drained(&view, ReplicaId(id));
        let successor = members
            .successor(self.election(), is_preferred)
            .or_else(|| members.successor(self.election(), |id| others.contains(&id)));
        let Some(successor) = successor else { return };

        if !is_firewalled {
            let Findings { rt, peers, election, .. } = self.findings.as_ref();
            return step_down(&self.raft, rt, peers, *election, successor).await;
        }
        let why = "the followers cannot connect to this leader";
        tracing::warn!(successor, why, "transferring leadership");
        if self.raft.trigger().transfer_leader(successor).await.is_err() {
            tracing::debug!("consensus has stopped");
        }
    }
}
