//! Why an agent does not follow its node's spec. The reason is added to its reports as a condition.
//!
//! # Invariants
//! - `GATE-9` An agent whose fence is above this cluster's is reported as `FENCED`, whether or not it was sent a spec.

use palisade_contract::node::{Condition, InstancePhase, NodeStatus};
use palisade_proto::agent::{SpecRefused, Status};
use palisade_state::Fence;

use super::convert;

/// What one session knows about its agent's refusals.
pub(super) struct Refusals {
    /// The cluster's epoch.
    epoch: u64,
    /// The fence in the agent's hello.
    agent_fence: Fence,
    is_fenced: bool,
    /// The agent still follows a spec from before the cluster was restored.
    is_outdated: bool,
    /// The generation and fence of the last spec that was sent.
    sent: Option<(u64, Fence)>,
    /// The last refusal, with the generation and fence of the refused spec.
    refused: Option<((u64, Fence), Condition)>,
}

impl Refusals {
    pub(super) fn new(epoch: u64, agent_fence: Fence) -> Self {
        let is_fenced = agent_fence.epoch > epoch;
        let is_outdated = agent_fence.epoch < epoch;
        Self { epoch, agent_fence, is_fenced, is_outdated, sent: None, refused: None }
    }

    /// Compares the fence of the stored spec, read after the session opened, with the agent's. Two restores can have
    /// one epoch. A spec of an earlier epoch says nothing: it is about to be renewed.
    pub(super) fn stored(&mut self, fence: Fence) {
        if fence.epoch == self.epoch {
            self.is_fenced = self.agent_fence > fence;
        }
    }

    pub(super) fn sent(&mut self, generation: u64, fence: Fence) {
        self.sent = Some((generation, fence));
    }

    /// Only a refusal of the newest spec counts: the agent may accept the one that follows an older one.
    pub(super) fn refused(&mut self, refusal: &SpecRefused) {
        let spec = (refusal.generation, convert::fence_from_wire(refusal.fence.as_ref()));
        if self.sent != Some(spec) || spec.1.epoch < self.epoch {
            return;
        }
        let condition = if refusal.code == "FENCED" {
            self.fenced(convert::fence_from_wire(refusal.highest_fence.as_ref()))
        } else {
            let message = format!("{}: {}", refusal.code, refusal.message);
            Condition { code: "SPEC_REFUSED".to_owned(), message }
        };
        self.refused = Some((spec, condition));
    }

    /// A refusal ends when the agent reports that it follows a later spec.
    pub(super) fn reported(&mut self, status: &Status) {
        let followed = self.sent.filter(|(generation, _)| *generation == status.generation);
        self.refused.take_if(|(refused, _)| followed.is_some_and(|spec| spec != *refused));
        self.is_outdated &= followed.is_none_or(|(_, fence)| fence.epoch < self.epoch);
    }

    /// `SAFE-8`: a report on a spec from before a restore confirms no stop and no generation. The restored cluster counts
    /// its own generations, and a spec that starts the instance again may be on its way.
    pub(super) fn discount(&self, status: &mut NodeStatus) {
        if self.is_outdated {
            status.generation = 0;
            status.instances.retain(|instance| instance.phase != InstancePhase::Stopped);
        }
    }

    pub(super) fn condition(&self) -> Option<Condition> {
        if self.is_fenced {
            return Some(self.fenced(self.agent_fence));
        }
        self.refused.as_ref().map(|(_, condition)| condition.clone())
    }

    fn fenced(&self, agent: Fence) -> Condition {
        let message = format!(
            "the agent is at epoch {} with fence {agent}, and this cluster is at epoch {}",
            agent.epoch, self.epoch
        );
        Condition { code: "FENCED".to_owned(), message }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fence(epoch: u64, index: u64) -> Fence {
        Fence { epoch, term: 1, index }
    }

    fn code(refusals: &Refusals) -> Option<String> {
        refusals.condition().map(|condition| condition.code)
    }

    fn refusal(generation: u64, fence: Fence) -> SpecRefused {
        let fence = Some(convert::fence_to_wire(fence));
        SpecRefused { generation, fence, code: "INVALID_SPEC".into(), ..SpecRefused::default() }
    }

    #[test]
    fn an_agent_of_a_later_epoch_is_fenced_without_being_sent_a_spec() {
        let mut refusals = Refusals::new(1, fence(2, 5));
        assert!(refusals.condition().unwrap().message.contains("at epoch 2"));
        refusals.stored(fence(1, 900));
        assert_eq!(code(&refusals).as_deref(), Some("FENCED"));
    }

    #[test]
    fn within_one_epoch_an_agent_is_fenced_until_the_spec_has_caught_up() {
        let mut refusals = Refusals::new(1, fence(1, 50));
        refusals.stored(fence(1, 10));
        assert_eq!(code(&refusals).as_deref(), Some("FENCED"));
        refusals.stored(fence(1, 50));
        assert_eq!(code(&refusals), None);
    }

    #[test]
    fn a_restored_spec_that_is_not_renewed_yet_fences_nobody() {
        let mut refusals = Refusals::new(7, fence(1, 50));
        refusals.stored(fence(0, 10));
        refusals.sent(3, fence(0, 10));
        refusals.refused(&refusal(3, fence(0, 10)));
        assert_eq!(code(&refusals), None);
    }

    #[test]
    fn a_report_on_a_spec_from_before_a_restore_confirms_no_stop() {
        use palisade_proto::agent::{InstancePhase as Phase, InstanceStatus};
        let confirms = |refusals: &mut Refusals, generation| {
            let id = "in_01kdvdnc2hrme0e9jykyqzbs4s".to_owned();
            let stopped = InstanceStatus { id, phase: Phase::Stopped.into(), ..Default::default() };
            let report = Status { generation, instances: vec![stopped], ..Status::default() };
            refusals.reported(&report);
            let mut status = convert::status_from_wire(report);
            refusals.discount(&mut status);
            (status.generation, status.instances.len())
        };

        let mut refusals = Refusals::new(1, fence(0, 50));
        refusals.sent(9, fence(1, 1));
        assert_eq!(confirms(&mut refusals, 77), (0, 0));
        assert_eq!(confirms(&mut refusals, 9), (9, 1));
        refusals.sent(10, fence(1, 1));
        assert_eq!(confirms(&mut refusals, 9), (9, 1));
        assert_eq!(confirms(&mut Refusals::new(1, fence(1, 1)), 9), (9, 1));
    }

    #[test]
    fn a_refusal_of_the_newest_spec_stands_until_a_later_one_is_followed() {
        let mut refusals = Refusals::new(0, Fence::NONE);
        let status = |generation| Status { generation, ..Status::default() };
        refusals.sent(4, fence(0, 1));
        refusals.refused(&refusal(3, fence(0, 1)));
        assert_eq!(code(&refusals), None);
        refusals.refused(&refusal(4, fence(0, 1)));
        refusals.reported(&status(4));
        refusals.sent(5, fence(0, 1));
        refusals.reported(&status(4));
        assert_eq!(code(&refusals).as_deref(), Some("SPEC_REFUSED"));
        refusals.reported(&status(5));
        assert_eq!(code(&refusals), None);
    }
}
