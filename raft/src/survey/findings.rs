//! What this replica knows from surveys, and its replies to those of its peers.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::future::join_all;
use palisade_state::{Rt, port::timeout};

use crate::{
    leadership::Leadership,
    peer::{Purpose, wire},
    peers::Peers,
    wal::Handle,
};

/// For how many election timeouts a peer's question counts. It asks again after at most one and a half.
const QUESTION_ELECTIONS: u32 = 3;

/// What a peer said about itself in its last question.
#[derive(Clone, Copy)]
struct Question {
    asked_at: Duration,
    is_firewalled: bool,
    is_deaf: bool,
}

#[derive(Default)]
struct Known {
    is_firewalled: bool,
    questions: BTreeMap<u64, Question>,
    full_disks: Option<String>,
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

    fn recent_question(&self, peer: u64) -> Option<Question> {
        let question = *self.known().questions.get(&peer)?;
        (self.rt.now() < question.asked_at + self.election * QUESTION_ELECTIONS).then_some(question)
    }

    fn note(&self, request: &wire::ReachRequest) {
        // If this replica has missed the previous question, it was away, and the leader may well hear it now.
        let is_deaf = request.deaf && self.recent_question(request.from).is_some();
        let question =
            Question { asked_at: self.rt.now(), is_firewalled: request.firewalled, is_deaf };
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

        let (seen, rt, limit) = (self.leadership.seen(), self.rt.as_ref(), self.election);
        let mut calls = Vec::new();
        for (&id, node) in seen.membership.membership().nodes() {
            if id != self.me && request.targets.contains(&id) {
                // Reads and writes use this connection. Another one may still be open behind a firewall that refuses
                // only new connections, and would prove nothing.
                let peer = self.peers.get(id, node, Purpose::Store);
                let call = peer.reach(wire::ReachRequest::default());
                calls.push(async move { (id, timeout(rt, limit, call).await) });
            }
        }

        let mut reply = wire::ReachReply { no_space: self.own_shortage(), ..Default::default() };
        for (id, result) in join_all(calls).await {
            match result {
                Some(Ok(_)) => reply.reached.push(id),
                Some(Err(_)) | None => reply.unreached.push(id),
            }
        }
        reply
    }
}
