//! Tests this replica's link to each other member, when an operator asks. Consensus does not act on the results.

use std::time::Duration;

use futures::future::{join, join_all};
use openraft::AsyncRuntime;
use palisade_state::{
    ReplicaId, Store,
    port::{Link, MemberStatus, Reach},
};

use crate::{
    peer::Probe,
    replica::{Replica, millis},
    survey::passage::{self, Passage},
};

/// The election timeouts that a test may take. A peer that leads or is cut off asks its next question sooner.
const LIMIT_ELECTIONS: u32 = 2;

fn has_responded(reach: Reach) -> bool {
    matches!(reach, Reach::Ok | Reach::LosesLarge)
}

impl<R: AsyncRuntime> Replica<R> {
    /// See [`Store::links`].
    pub(crate) async fn probe_links(&self) -> Vec<Link> {
        let limit = self.tuning.election_max * LIMIT_ELECTIONS;
        let begun = self.rt.now();
        let mut peers = self.status().members;
        peers.retain(|member| member.id != self.identity.replica);
        let results = join_all(peers.iter().map(|peer| self.probe_link(peer, limit))).await;

        // A firewall and a dead process can refuse a connection alike. Only what a peer sends from now on tells them
        // apart, so give it the time.
        if !results.iter().copied().all(has_responded) {
            self.rt.sleep((begun + limit).saturating_sub(self.rt.now())).await;
        }

        let waited = self.rt.now().saturating_sub(begun);
        let link = |(peer, reach): (&MemberStatus, Reach)| Link {
            to: peer.id,
            reach,
            is_heard: has_responded(reach) || self.has_heard(peer.id, waited),
        };
        peers.iter().zip(results).map(link).collect()
    }

    async fn probe_link(&self, peer: &MemberStatus, limit: Duration) -> Reach {
        let (id, peers) = (peer.id.0, &self.asking.members.peers);
        peers.addresses().record(id, &peer.peer_addr);
        let begun = self.rt.now();
        let calls = async {
            let found = passage::test(&self.rt, peers, id, limit).await;
            (found, self.rt.now().saturating_sub(begun))
        };
        // Opening a connection takes only small packets, which a TLS handshake need not.
        let port = peers.transport().probe_within(&peers.addresses().last_good(id), limit);

        let ((found, took), port) = join(calls, port).await;
        match (found, port) {
            (Passage::Open, _) => Reach::Ok,
            (Passage::LosesLarge, _) => Reach::LosesLarge,
            (Passage::Closed, Probe::Refused) => Reach::Refused,
            (Passage::Closed, Probe::Unclear) => Reach::Dropped,
            (Passage::Closed, Probe::Open) if took < limit / 2 => Reach::Rejected,
            (Passage::Closed, Probe::Open) => Reach::Stalled,
        }
    }

    /// Whether a peer has asked a question, or responded to a heartbeat of the leader, within this time.
    fn has_heard(&self, peer: ReplicaId, time: Duration) -> bool {
        let member = self.status().members.into_iter().find(|member| member.id == peer);
        // Without any response, the status counts the silence from the election.
        let acked = member.filter(|member| member.matched_index.is_some());
        acked.and_then(|member| member.last_ack_ms).is_some_and(|silence| silence < millis(time))
            || self.findings.silence(peer.0).is_some_and(|silence| silence < time)
            || self.findings.leader_has_heard(peer.0, time)
    }
}
