//! What follows from the replies to one round of a survey.

use std::collections::BTreeMap;

use crate::{membership::health::majority, peer::wire::ReachReply};

/// The replies of the other voters. One that did not respond is absent.
pub(crate) struct Replies {
    pub(super) me: u64,
    /// The number of voters, including this replica.
    pub(super) voters: usize,
    pub(super) by_peer: BTreeMap<u64, ReachReply>,
}

impl Replies {
    /// Whether those who replied are a majority, together with this replica.
    pub(super) fn are_a_majority(&self) -> bool {
        1 + self.by_peer.len() >= majority(self.voters)
    }

    /// Whether a call from some peer to this replica has failed.
    pub(super) fn is_missed(&self) -> bool {
        self.by_peer.keys().any(|&peer| !self.can_call(peer, self.me))
    }

    /// Whether a peer cannot call this replica, and no majority is known that can.
    pub(super) fn is_shut_out(&self) -> bool {
        let callers = self.by_peer.values().filter(|reply| reply.reached.contains(&self.me));
        self.is_missed() && 1 + callers.count() < majority(self.voters)
    }

    /// Whether this replica is shut out, and nothing points to the size of messages as the cause.
    pub(super) fn is_firewalled(&self) -> bool {
        self.is_shut_out()
            && !self.by_peer.values().any(|reply| reply.large_lost.contains(&self.me))
    }

    /// A majority without this replica, in which no member has failed to call another.
    pub(super) fn majority_of_others(&self) -> Option<Vec<u64>> {
        let peers = Vec::from_iter(self.by_peer.keys().copied());
        self.complete(Vec::new(), &peers)
    }

    /// `DISK-2`: such a majority whose members also have space for entries.
    pub(crate) fn able_majority(mut self) -> Option<Vec<u64>> {
        self.by_peer.retain(|_, reply| reply.no_space.is_empty());
        self.majority_of_others()
    }

    /// Adds candidates to a group until it is a majority. There are few voters, so it may try every combination.
    fn complete(&self, group: Vec<u64>, candidates: &[u64]) -> Option<Vec<u64>> {
        if group.len() >= majority(self.voters) {
            return Some(group);
        }
        let (&next, rest) = candidates.split_first()?;
        if group.iter().all(|&member| self.can_call(member, next) && self.can_call(next, member))
            && let Some(found) = self.complete([&group[..], &[next]].concat(), rest)
        {
            return Some(found);
        }
        self.complete(group, rest)
    }

    fn can_call(&self, from: u64, to: u64) -> bool {
        let reply = self.by_peer.get(&from);
        reply.is_some_and(|reply| !reply.unreached.contains(&to) && !reply.large_lost.contains(&to))
    }

    /// Describes the full disks, if a majority responds but cannot store an entry because of them.
    pub(super) fn blocking_disks(&self, leader: u64, own_shortage: &str) -> Option<String> {
        let mut shortages = BTreeMap::from([(self.me, own_shortage)]);
        shortages.extend(self.by_peer.iter().map(|(id, reply)| (*id, reply.no_space.as_str())));

        // A leader writes the first entry of its term even on a full disk, into the space that it keeps in reserve.
        let able = shortages.iter().filter(|(id, shortage)| **id == leader || shortage.is_empty());
        if !self.are_a_majority() || able.count() >= majority(self.voters) {
            return None;
        }
        let full = shortages.into_values().filter(|shortage| !shortage.is_empty());
        Some(Vec::from_iter(full).join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The replies to replica 1. Each peer is listed with the voters that it cannot call.
    fn replies(voters: u64, peers: &[(u64, &[u64])]) -> Replies {
        let reply = |&(id, unreached): &(u64, &[u64])| {
            let reached = (1..=voters).filter(|to| *to != id && !unreached.contains(to)).collect();
            (id, ReachReply { reached, unreached: unreached.to_vec(), ..ReachReply::default() })
        };
        let by_peer = peers.iter().map(reply).collect();
        Replies { me: 1, voters: voters.try_into().unwrap(), by_peer }
    }

    #[test]
    fn a_replica_is_firewalled_only_if_no_majority_can_call_it() {
        assert!(replies(3, &[(2, &[1]), (3, &[1])]).is_firewalled());
        assert!(!replies(3, &[(2, &[1]), (3, &[])]).is_firewalled());
        assert!(!replies(3, &[]).is_firewalled(), "silence is no evidence");
    }

    #[test]
    fn an_empty_reply_is_no_evidence_and_can_be_a_part_of_the_majority() {
        let mut mixed = replies(3, &[]);
        mixed.by_peer.insert(3, ReachReply::default());
        assert!(!mixed.is_firewalled());

        mixed.by_peer.extend(replies(3, &[(2, &[1])]).by_peer);
        assert!(mixed.is_firewalled());
        assert_eq!(mixed.majority_of_others(), Some(vec![2, 3]));
    }

    #[test]
    fn the_others_are_a_majority_only_if_they_can_all_call_each_other() {
        assert_eq!(replies(3, &[(2, &[1, 3]), (3, &[1])]).majority_of_others(), None, "WALL-1");
        assert_eq!(replies(3, &[(2, &[1])]).majority_of_others(), None, "WALL-1");
        let five = replies(5, &[(2, &[1, 4, 5]), (3, &[1]), (4, &[1]), (5, &[1])]);
        assert_eq!(five.majority_of_others(), Some(vec![3, 4, 5]));
    }

    #[test]
    fn lost_large_messages_break_a_link_but_are_no_firewall() {
        let mut holes = replies(3, &[(2, &[1]), (3, &[1])]);
        for reply in holes.by_peer.values_mut() {
            reply.large_lost = std::mem::take(&mut reply.unreached);
        }
        assert!(holes.is_shut_out());
        assert!(!holes.is_firewalled());
        assert_eq!(holes.majority_of_others(), Some(vec![2, 3]));

        holes.by_peer.get_mut(&2).unwrap().large_lost.push(3);
        assert_eq!(holes.majority_of_others(), None);
    }

    #[test]
    fn a_voter_with_a_full_disk_is_no_part_of_an_able_majority() {
        let mut all = replies(3, &[(2, &[]), (3, &[])]);
        all.by_peer.get_mut(&2).unwrap().no_space = "two".into();
        assert_eq!(all.able_majority(), None, "DISK-2");
        assert_eq!(replies(3, &[(2, &[]), (3, &[])]).able_majority(), Some(vec![2, 3]));
    }

    #[test]
    fn disks_are_blamed_only_if_they_are_what_prevents_a_majority() {
        let mut all = replies(3, &[(2, &[]), (3, &[])]);
        all.by_peer.get_mut(&2).unwrap().no_space = "two".into();
        assert_eq!(all.blocking_disks(2, "one"), None, "the leader and replica 3 can commit");

        all.by_peer.get_mut(&3).unwrap().no_space = "three".into();
        assert_eq!(all.blocking_disks(2, "one").as_deref(), Some("one; two; three"));
        assert_eq!(replies(3, &[]).blocking_disks(2, "one"), None, "the others are down");
    }
}
