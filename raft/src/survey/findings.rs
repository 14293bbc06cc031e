//! What this replica knows from surveys, its questions, and its replies to those of its peers.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{join, join_all},
};
use palisade_state::{Rt, planted, port::timeout};

use super::{
    passage::{self, Passage},
    replies::Replies,
};
use crate::{
    leadership::Leadership,
    membership::health::Members,
    peer::{Purpose, wire},
    peers::Peers,
    replica::millis,
    types::Node,
    wal::Handle,
};

/// For how many election timeouts a peer's question counts. It asks again after at most one and a half.
const QUESTION_ELECTIONS: u32 = 3;
/// The round trips that the first call on a new connection may take: TCP, TLS, the release check, the call, and one spare.
const HANDSHAKE_TRIPS: u32 = 5;

/// What a peer said about itself in its last question.
#[derive(Clone)]
struct Question {
    asked_at: Duration,
    is_firewalled: bool,
    is_deaf: bool,
    silences: Vec<wire::Silence>,
}

#[derive(Default)]
struct Known {
    is_firewalled: bool,
    questions: BTreeMap<u64, Question>,
    full_disks: Option<String>,
    /// When a test last found that this replica's large messages do not reach the leader.
    large_lost_at: Option<Duration>,
}

/// See the module documentation.
pub(crate) struct Findings {
    pub(super) rt: Rt,
    pub(super) peers: Arc<Peers>,
    /// The longest election timeout.
    pub(super) election: Duration,
    me: u64,
    leadership: Arc<Leadership>,
    wal: Handle,
    known: Mutex<Known>,
}

impl Findings {
    pub(crate) fn new(
        rt: Rt,
        me: u64,
        peers: Arc<Peers>,
        leadership: Arc<Leadership>,
        wal: Handle,
        election: Duration,
    ) -> Self {
        Self { rt, peers, election, me, leadership, wal, known: Mutex::default() }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`palisade_state::Store::is_firewalled`].
    pub(crate) fn is_firewalled(&self, replica: u64) -> bool {
        if replica == self.me {
            return self.known().is_firewalled;
        }
        self.recent_question(replica).is_some_and(|question| question.is_firewalled)
    }

    /// `WALL-2`: whether to reject what the leader with this vote sends, so that an election can start.
    pub(crate) fn ignores(&self, vote: Option<&wire::Vote>) -> bool {
        let question = vote.and_then(|vote| self.recent_question(vote.node));
        question.is_some_and(|question| question.is_deaf)
    }

    /// `WALL-3`: whether this replica's large messages are known not to reach the leader.
    pub(crate) fn loses_large_messages(&self) -> bool {
        let lost_at = self.known().large_lost_at;
        lost_at.is_some_and(|at| self.rt.now() < at + self.election * QUESTION_ELECTIONS)
    }

    /// Tests the link to the leader now, without waiting for the leader to ask.
    pub(crate) async fn test_link_to_leader(&self) {
        let seen = self.leadership.seen();
        let Some(leader) = seen.leader.filter(|leader| *leader != self.me) else { return };
        self.test_link(leader).await;
    }

    /// Tests a link on a new connection, and remembers the result if it leads to the leader.
    async fn test_link(&self, peer: u64) -> Passage {
        let found = passage::test(&self.rt, &self.peers, peer, self.election).await;
        if self.leadership.leader() == Some(peer) {
            self.known().large_lost_at = (found == Passage::LosesLarge).then(|| self.rt.now());
        }
        found
    }

    /// The time since a peer's last question, if it has ever asked.
    pub(crate) fn silence(&self, peer: u64) -> Option<Duration> {
        Some(self.rt.now().saturating_sub(self.known().questions.get(&peer)?.asked_at))
    }

    /// The milliseconds for which `leader` had not heard from a member, if it has said so recently.
    pub(crate) fn reported_silence_ms(&self, leader: u64, member: u64) -> Option<u64> {
        let silences = self.recent_question(leader)?.silences;
        silences.iter().find(|silence| silence.replica == member).map(|silence| silence.ms)
    }

    /// Whether the leader has reported a response that a member sent within this time.
    pub(crate) fn leader_has_heard(&self, member: u64, time: Duration) -> bool {
        let seen = self.leadership.seen();
        let now = self.rt.now();
        // For a member that never responded, a new leader reports the time since its election.
        let leader = seen.leader.filter(|_| seen.since + time <= now);
        let Some(question) = leader.and_then(|leader| self.recent_question(leader)) else {
            return false;
        };

        let silence = question.silences.iter().find(|silence| silence.replica == member);
        silence.is_some_and(|silence| {
            Duration::from_millis(silence.ms) + now.saturating_sub(question.asked_at) < time
        })
    }

    /// What a leader tells its followers, which get no heartbeats from each other. Empty unless this replica leads.
    pub(super) fn silences(&self, members: &Members, term: u64) -> Vec<wire::Silence> {
        let Some(elected_at) = self.leadership.led_since(self.me, term) else { return Vec::new() };
        // A member that never responded to this leader has been silent at least since the election.
        let led = self.rt.now().saturating_sub(elected_at);
        let others = members.peers.iter().filter(|(id, _)| **id != self.me);
        others
            .map(|(id, peer)| wire::Silence {
                replica: *id,
                ms: millis(peer.silent.unwrap_or(led)),
            })
            .collect()
    }

    fn recent_question(&self, peer: u64) -> Option<Question> {
        let question = self.known().questions.get(&peer)?.clone();
        (self.rt.now() < question.asked_at + self.election * QUESTION_ELECTIONS).then_some(question)
    }

    fn note(&self, request: &wire::ReachRequest) {
        // If this replica has missed the previous question, it was away, and the leader may well hear it now.
        let is_deaf = request.deaf && self.recent_question(request.from).is_some();
        let question = Question {
            asked_at: self.rt.now(),
            is_firewalled: request.firewalled,
            is_deaf,
            silences: request.silences.clone(),
        };
        self.known().questions.insert(request.from, question);
    }

    /// Returns the previous value.
    pub(super) fn set_own_firewall(&self, is_firewalled: bool) -> bool {
        std::mem::replace(&mut self.known().is_firewalled, is_firewalled)
    }

    /// The full disks that keep a new leader from serving reads, if they do.
    pub(crate) fn full_disks(&self) -> Option<String> {
        self.known().full_disks.clone()
    }

    pub(super) fn set_full_disks(&self, disks: Option<String>) {
        self.known().full_disks = disks;
    }

    /// Empty if the disk has space. It names no path, because a read fails with it before its caller is authenticated.
    pub(super) fn own_shortage(&self) -> String {
        self.wal.shortage(self.me).map(|shortage| shortage.in_brief()).unwrap_or_default()
    }

    /// Calls the members that a peer asks about, and reports which responded.
    pub(crate) async fn respond(self: Arc<Self>, request: wire::ReachRequest) -> wire::ReachReply {
        // Without targets, it is only a peer's test of the connection.
        if !request.targets.is_empty() {
            self.note(&request);
        }

        let seen = self.leadership.seen();
        let mut calls = Vec::new();
        for (&id, node) in seen.membership.membership().nodes() {
            if id != self.me && request.targets.contains(&id) {
                calls.push(self.call(id, node, request.thorough).map(move |found| (id, found)));
            }
        }

        let mut reply = wire::ReachReply { no_space: self.own_shortage(), ..Default::default() };
        for (id, found) in join_all(calls).await {
            match found {
                Passage::Open => reply.reached.push(id),
                Passage::LosesLarge => reply.large_lost.push(id),
                Passage::Closed => reply.unreached.push(id),
            }
        }
        reply
    }

    /// Calls a member on the connection that reads and writes use, and on a new one if the test is thorough.
    async fn call(&self, id: u64, node: &Node, is_thorough: bool) -> Passage {
        let peer = self.peers.get(id, node, Purpose::Store);
        let begun = self.rt.now();
        let usual = async {
            let call = peer.reach(wire::ReachRequest::default());
            timeout(self.rt.as_ref(), self.election, call).await?.ok()?;
            Some(self.rt.now().saturating_sub(begun))
        };
        let new = async {
            // Once a blocked connection is replaced, only a large message shows that the fault lasts.
            let is_due = is_thorough || self.loses_large_messages();
            if is_due && !planted::named("old-connection-trusted") {
                self.test_link(id).await
            } else {
                Passage::Open
            }
        };

        let (new, round_trip) = join(new, usual).await;
        judge(new, round_trip, self.election)
    }

    /// Sends a question to the voters in `asked`, and collects their replies.
    pub(crate) async fn ask(
        &self,
        members: &Members,
        asked: &[u64],
        request: wire::ReachRequest,
    ) -> Replies {
        // A peer waits for one election timeout before it reports a call as failed.
        let limit = self.election * 3 / 2;

        let mut calls = Vec::new();
        for (&id, node) in members.nodes.iter().filter(|(id, _)| asked.contains(id)) {
            let call = self.peers.get(id, node, Purpose::Election).reach(request.clone());
            calls.push(async move {
                let reply = timeout(self.rt.as_ref(), limit, call).await?.ok()?;
                Some((id, reply))
            });
        }
        let by_peer = join_all(calls).await.into_iter().flatten().collect();
        Replies { me: self.me, voters: members.voters.len(), by_peer }
    }
}

/// Combines a test on a new connection with the round trip on the usual one, which is `None` if that call has failed.
fn judge(new: Passage, round_trip: Option<Duration>, limit: Duration) -> Passage {
    match (new, round_trip) {
        // This comes first, because a lost large message blocks the usual connection for small ones too.
        (Passage::LosesLarge, _) => Passage::LosesLarge,
        (_, None) => Passage::Closed,
        // The link is too congested for a handshake in that time, which says nothing about a firewall.
        (Passage::Closed, Some(took)) if took * HANDSHAKE_TRIPS > limit => Passage::Open,
        (found, Some(_)) => found,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_new_connection_counts_only_if_it_had_enough_time() {
        let ms = Duration::from_millis;
        assert_eq!(judge(Passage::Closed, Some(ms(20)), ms(1000)), Passage::Closed);
        assert_eq!(judge(Passage::Closed, Some(ms(400)), ms(1000)), Passage::Open);
    }

    #[test]
    fn a_blocked_usual_connection_is_a_fault_whatever_a_new_one_does() {
        let limit = Duration::from_secs(1);
        assert_eq!(judge(Passage::Open, None, limit), Passage::Closed);
        assert_eq!(judge(Passage::LosesLarge, None, limit), Passage::LosesLarge);
    }
}
