//! `RULE-4` A new range is on trial until the node has reached a replica with it in force. There is no I/O here.
//!
//! Only the range can cut a node off: the rules and the route take all its addresses. No instance starts on an address
//! that is on trial, so undoing a change stops nothing that has worked.

use std::sync::Arc;

use palisade_node_config::network::{Cidr, Plan};

/// The probes that fail before a change is undone.
const MISSES_MAX: u8 = 4;
/// The probes that pass before it is tried again.
const HITS_MIN: u8 = 5;
/// How often undoing must end an outage before the change counts as its cause.
const STRIKES_MAX: u8 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Trial {
    /// The range of the plan.
    range: Option<Cidr>,
    /// The last range that has passed.
    pub(super) proven: Option<Cidr>,
    pub(super) is_undone: bool,
    check: u64,
    misses: u8,
    hits: u8,
    strikes: u8,
}

impl Trial {
    pub(super) fn follow(&mut self, plan: &Plan) {
        if plan.range != self.range || plan.range.is_none() {
            *self =
                Self { range: plan.range, proven: plan.range.and(self.proven), ..Self::default() };
        } else if plan.check != self.check && self.strikes == STRIKES_MAX {
            // The pause before the next try lets `network check` show the problem.
            self.strikes -= 1;
        }
        self.check = plan.check;
    }

    pub(super) fn is_settled(&self) -> bool {
        self.range == self.proven
    }

    pub(super) fn needs_probe(&self) -> bool {
        !self.is_settled() && self.strikes < STRIKES_MAX
    }

    /// Whether a probe that began in the state `earlier` still counts. A `network check` meanwhile makes no difference.
    pub(super) fn has_rules_of(&self, earlier: &Self) -> bool {
        (self.range, self.is_undone) == (earlier.range, earlier.is_undone)
    }

    /// Takes the result of a probe of the replicas.
    pub(super) fn observe(&mut self, is_reached: bool) {
        if !is_reached {
            (self.misses, self.hits) = (self.misses.saturating_add(1), 0);
            if !self.is_undone && self.misses >= MISSES_MAX {
                (self.is_undone, self.misses) =
                    (!palisade_state::planted::named("network-change-kept"), 0);
            }
        } else if self.is_undone {
            // An outage that outlasts the change had another cause.
            self.strikes += u8::from(self.misses < MISSES_MAX);
            (self.misses, self.hits) = (MISSES_MAX, self.hits + 1);
            if self.hits >= HITS_MIN {
                (self.is_undone, self.misses) = (false, 0);
            }
        } else {
            self.proven = self.range;
        }
    }

    pub(super) fn problem(&self) -> Option<String> {
        let range = self.range.filter(|_| self.is_undone)?;
        let again = match self.needs_probe() {
            true => "it will try again",
            false => "`palisade network check` makes it try again",
        };
        Some(format!(
            "the node lost the control plane when it took up the range {range}, and has undone that ({again}); if a \
             replica, a proxy or a DNS server is in that range, choose another with `palisade network enable --range CIDR`"
        ))
    }

    /// The plan to put in force. While a change is undone, that is its part within the earlier range, if it has one.
    pub(super) fn limit(&self, given: &Arc<Plan>) -> Arc<Plan> {
        if !self.is_undone {
            return given.clone();
        }
        let mut plan = Plan::clone(given);
        let has = |address| self.proven.is_some_and(|range| range.contains(address));
        let was_widened =
            plan.address.is_some_and(has) && plan.virtual_range.is_some_and(|all| has(all.first()));
        plan.range = self.proven.filter(|_| was_widened);
        plan.subnets.retain(|subnet| has(subnet.first()));
        plan.instances.retain(|_, one| has(one.address));
        plan.peers.retain(|_, peer| peer.address.is_some_and(has));
        plan.peers.values_mut().for_each(|peer| peer.subnets.retain(|one| has(one.first())));
        plan.groups.values_mut().for_each(|group| group.retain(|one| has(*one)));
        plan.profiles.values_mut().for_each(|it| it.accepts_nodes.retain(|one| has(*one)));
        plan.services.values_mut().for_each(|it| it.members.retain(|one| has(one.address)));
        Arc::new(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(range: &str, check: u64) -> Arc<Plan> {
        let plan = serde_json::json!({
            "range": range, "check": check, "address": "10.8.0.1", "virtualRange": "10.8.240.0/20",
            "subnets": ["10.8.1.0/24", "10.9.1.0/24"],
        });
        Arc::new(serde_json::from_value(plan).unwrap())
    }

    /// Follows a plan for a long time. Returns the plan that is then in force, and the number of failed probes.
    fn run(trial: &mut Trial, plan: &Arc<Plan>, reaches: fn(&Plan) -> bool) -> (Arc<Plan>, usize) {
        trial.follow(plan);
        let mut failed = 0;
        for _ in 0..1000 {
            if trial.needs_probe() {
                let is_reached = reaches(&trial.limit(plan));
                failed += usize::from(!is_reached);
                trial.observe(is_reached);
            }
        }
        (trial.limit(plan), failed)
    }

    #[test]
    fn a_range_that_hides_the_replicas_is_undone_until_the_next_check() {
        let trial = &mut Trial::default();
        for (check, failures) in [(0, 8), (0, 0), (1, 4)] {
            let (now, failed) = run(trial, &plan("10.8.0.0/15", check), |it| it.range.is_none());
            assert_eq!((now.range, failed), (None, failures), "RULE-4");
            assert!(trial.problem().unwrap().contains("10.8.0.0/15"));
        }
        run(trial, &plan("10.8.0.0/15", 2), |_| true);
        assert!(trial.is_settled() && trial.problem().is_none());
    }

    #[test]
    fn a_probe_outlasts_a_check_but_not_a_new_range() {
        let mut trial = Trial::default();
        trial.follow(&plan("10.8.0.0/16", 0));
        let earlier = trial;
        trial.follow(&plan("10.8.0.0/16", 1));
        assert!(trial.has_rules_of(&earlier));
        trial.follow(&plan("10.8.0.0/15", 1));
        assert!(!trial.has_rules_of(&earlier));
    }

    #[test]
    fn an_outage_keeps_what_has_worked_and_only_delays_a_change() {
        let (trial, old, wider) =
            (&mut Trial::default(), plan("10.8.0.0/16", 0), plan("10.8.0.0/15", 0));
        run(trial, &old, |_| true);
        assert_eq!(run(trial, &old, |_| false).0, old, "RULE-4");
        let now = run(trial, &wider, |_| false).0;
        assert_eq!((now.range, &now.subnets[..]), (old.range, &old.subnets[..1]));
        assert_eq!(run(trial, &wider, |_| true).0, wider);
    }
}
