//! Instances whose node is lost or removed.

use palisade_contract::node::{Node, NodePhase};

use crate::{Event, Instance};

/// A node that is lost or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Absence {
    /// It was removed, so its agent will never report again.
    pub is_removed: bool,
    disconnected_at_ms: Option<u64>,
}

impl Absence {
    /// Nothing if the node is neither lost nor removed. An unknown node counts as removed.
    #[must_use]
    pub fn of(node: Option<&Node>) -> Option<Self> {
        let is_removed = match node.map(|node| node.phase) {
            None | Some(NodePhase::Retired) => true,
            Some(NodePhase::Lost) => false,
            Some(_) => return None,
        };
        Some(Self { is_removed, disconnected_at_ms: node.and_then(|node| node.disconnected_at_ms) })
    }
}

impl Instance {
    /// Records that its node is absent.
    pub fn lose(&mut self, absence: Absence, now_ms: u64) {
        if self.apply(Event::Lose, now_ms) {
            let since_ms = self.absent_since_ms(absence, now_ms);
            self.0.cut_off_at_ms = absence.disconnected_at_ms.is_none().then_some(since_ms);
        }
    }

    /// Logical milliseconds since which its node is absent.
    #[must_use]
    pub fn absent_since_ms(&self, absence: Absence, now_ms: u64) -> u64 {
        absence.disconnected_at_ms.or(self.cut_off_at_ms).unwrap_or(now_ms)
    }

    /// If it is exclusive and may run: the time at which its node has certainly stopped it (`WL-6`).
    #[must_use]
    pub fn fenced_at_ms(&self, absence: Absence, now_ms: u64) -> Option<u64> {
        let within_ms = self.stops_within_ms.filter(|_| self.state.may_run())?;
        Some(self.absent_since_ms(absence, now_ms).saturating_add(within_ms))
    }
}
