//! Finds allocations of lower priority whose eviction frees capacity for a request.

use std::cmp::Reverse;

use super::{Holding, Id, Index, Outside, Request, judge::Judge};

/// Allocations of one node that must go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Eviction {
    /// The node.
    pub slot: usize,
    /// The allocations.
    pub victims: Vec<Id>,
}

/// A tenant preempts only its own allocations.
fn yields(holding: &Holding, request: &Request) -> bool {
    holding.priority < request.rules.priority
        && (request.tenant.is_empty() || request.tenant == holding.tenant)
}

impl Index {
    /// Whether any allocation has a lower priority than the request.
    #[must_use]
    pub fn has_lower_priority(&self, request: &Request) -> bool {
        self.priorities.keys().next().is_some_and(|lowest| *lowest < request.rules.priority)
    }

    /// The allocations that are being evicted, each with its node.
    #[must_use]
    pub fn preempted(&self) -> Vec<(usize, Id)> {
        self.hosts()
            .filter(|(_, host)| !host.preempted.is_empty())
            .flat_map(|(slot, host)| host.held.iter().map(move |(id, held)| (slot, id, held)))
            .filter(|(.., holding)| holding.preempted)
            .map(|(slot, id, _)| (slot, id.clone()))
            .collect()
    }

    /// Tentatively removes the allocations that are already being evicted, and returns how many there are.
    pub fn lift_preempted(&mut self) -> usize {
        let leaving = self.preempted();
        leaving.iter().for_each(|(slot, id)| self.lift(*slot, id));
        leaving.len()
    }

    /// Whether an allocation has to yield to a request, on a node that suits the request.
    #[must_use]
    pub fn may_displace(&self, request: &Request, slot: usize, id: &Id) -> bool {
        let host = &self.hosts[slot];
        host.held.get(id).is_some_and(|holding| yields(holding, request))
            && Judge::new(self, request, &Outside::default()).unsuited(host).is_none()
    }

    /// For each node that the rules allow, what could be evicted there: lowest priority first, then newest first.
    /// Nodes with the lowest priorities come first.
    #[must_use]
    pub fn evictable(&self, request: &Request, outside: &Outside) -> Vec<Eviction> {
        let judge = Judge::new(self, request, outside);
        let mut found = Vec::new();
        for (slot, host) in self.hosts() {
            let mut lower: Vec<_> = host.held.iter().filter(|one| yields(one.1, request)).collect();
            lower.sort_by_key(|(id, holding)| (holding.priority, Reverse(*id)));
            if let Some((_, lowest)) = lower.first()
                && judge.unsuited(host).or_else(|| judge.forbidden(self, slot)).is_none()
            {
                let victims = lower.iter().map(|(id, _)| (*id).clone()).collect();
                found.push((lowest.priority, Eviction { slot, victims }));
            }
        }
        found.sort_by_key(|(priority, _)| *priority);
        found.into_iter().map(|(_, eviction)| eviction).collect()
    }

    /// The shortest prefix of `among` that frees capacity, without those that turn out not to be needed. They are removed
    /// and the request is placed as `id`, tentatively. Nothing changes if all of them are not enough.
    pub fn displace(&mut self, request: &Request, among: &Eviction, id: &Id) -> Option<Vec<Id>> {
        let outside = Outside::default();
        let (mut judge, slot, mark) =
            (Judge::new(self, request, &outside), among.slot, self.mark());
        let fits_without = |index: &mut Self, victims: &[Id]| {
            index.roll_back_to(mark);
            victims.iter().for_each(|victim| index.lift(slot, victim));
            judge.room(slot, &index.hosts[slot]).is_ok()
        };
        let mut victims = Vec::new();
        while judge.room(slot, &self.hosts[slot]).is_err() {
            let Some(victim) = among.victims.get(victims.len()) else {
                self.roll_back_to(mark);
                return None;
            };
            self.lift(slot, victim);
            victims.push(victim.clone());
        }
        for at in (0..victims.len().saturating_sub(1)).rev() {
            let spared = victims.remove(at);
            if !fits_without(self, &victims) {
                victims.insert(at, spared);
            }
        }
        fits_without(self, &victims);
        self.take(&mut judge, slot, id).map(|_| victims)
    }
}
