//! What a caller may assume about a node.
//!
//! Modules ask these questions, and do not test a node's phase or session. Choose a question by what you are about to
//! do, not by the states that it matches today: some have the same answers, and may stop having them.
//! `docs/internals/nodes.md` has the table.

use palisade_contract::node::{
    Node,
    NodePhase::{Draining, Joining, Lost, Ready, Retired, Unhealthy},
};

mod sealed {
    pub trait Sealed {}
    impl Sealed for super::Node {}
}

/// The questions that a node's record can answer.
///
/// Whether a node was given up also depends on the time, so
/// [`Nodes::is_given_up`](palisade_contract::ports::Nodes::is_given_up) answers that.
pub trait NodeQuestions: sealed::Sealed {
    /// Does it belong to the cluster? A member can be named, is listed and counted, and gets a spec and commands.
    /// What modules keep for any other node can be deleted, because its agent is never admitted again.
    fn is_member(&self) -> bool;

    /// Can the data on its disks still be used, now or when it returns? If so, wait for that data instead of
    /// starting without it.
    fn may_hold_data(&self) -> bool;

    /// Should we act as if its instances and its router run? They outlive the agent, so a short absence of the
    /// agent does not change the answer. A `false` is no proof that they have stopped.
    fn is_presumed_running(&self) -> bool;

    /// May it still write, although we have stopped counting on it? It may only be cut off from us, so nothing
    /// proves that its instances have stopped. Removing the node is the operator's word that they have.
    fn may_write_unobserved(&self) -> bool;

    /// Does it count toward redundancy, for example as the holder of a copy or as another ingress node?
    fn is_in_service(&self) -> bool;

    /// Will it act on a change to its spec now, and report the result? A cordon does not prevent that.
    fn applies_its_spec(&self) -> bool;

    /// May new work be placed on it?
    fn can_take_work(&self) -> bool;

    /// Is work on it held up until its agent returns or recovers? If so, a retry may succeed later.
    fn needs_recovery(&self) -> bool;

    /// Would a command or a query reach its agent now? An agent that cannot apply its spec still answers those.
    fn can_be_asked(&self) -> bool;

    /// Does its last report still describe it? The answer is no if the agent could not tell us of a change.
    fn has_current_reports(&self) -> bool;

    /// Has an agent ever run on it? Until then, its capabilities are unknown, and there is no agent to wait for.
    fn has_known_agent(&self) -> bool;

    /// From when do the leases and timeouts of its absence count, in logical milliseconds? There is no such time if
    /// its agent is connected, has never connected, or was connected when the node was removed.
    fn away_since_ms(&self) -> Option<u64>;
}

impl NodeQuestions for Node {
    fn is_member(&self) -> bool {
        self.phase != Retired
    }

    fn may_hold_data(&self) -> bool {
        self.phase != Retired
    }

    fn is_presumed_running(&self) -> bool {
        matches!(self.phase, Joining | Ready | Unhealthy | Draining)
    }

    fn may_write_unobserved(&self) -> bool {
        self.phase == Lost
    }

    fn is_in_service(&self) -> bool {
        matches!(self.phase, Ready | Unhealthy | Draining)
    }

    fn applies_its_spec(&self) -> bool {
        self.phase == Ready
    }

    fn can_take_work(&self) -> bool {
        self.applies_its_spec() && self.schedulable
    }

    fn needs_recovery(&self) -> bool {
        matches!(self.phase, Unhealthy | Lost)
    }

    fn can_be_asked(&self) -> bool {
        self.session.is_some() && self.is_presumed_running()
    }

    fn has_current_reports(&self) -> bool {
        self.can_be_asked()
    }

    fn has_known_agent(&self) -> bool {
        self.phase != Joining
    }

    fn away_since_ms(&self) -> Option<u64> {
        self.disconnected_at_ms.filter(|_| !self.can_be_asked())
    }
}
