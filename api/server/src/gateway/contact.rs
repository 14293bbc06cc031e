//! Renews an agent's right to run the instances that have `disconnect.stopAfter`.
//!
//! # Invariants
//! - `GATE-10` A contact is dated no later than a moment at which a quorum knew the node to have this session. None is
//!   sent before the agent follows a spec that includes all that was decided while the node was away.

use std::time::Duration;

use palisade_contract::{
    node::HostFacts,
    node_spec::{self, NODE_SPEC_KIND},
};
use palisade_node_config::wire::Level;
use palisade_proto::agent::{Contact, down::Msg};

use super::{Core, NODES_TABLE, sessions::SessionHandle};

/// The contacts of one session.
pub(super) struct Contacts {
    is_wanted: bool,
    /// A moment before the session was recorded.
    opened: Duration,
    /// The last heartbeat.
    pub(super) seq: u64,
    /// The hash of the spec that the agent last reported.
    pub(super) hash: Vec<u8>,
    is_caught_up: bool,
    /// The revision of the node's row when it last had this session. A heartbeat need not decode that row again.
    held_at: Option<u64>,
}

impl Contacts {
    pub(super) fn new(facts: &HostFacts, opened: Duration, hash: Vec<u8>) -> Self {
        let is_wanted = facts.drivers.iter().any(|driver| Level::of(driver) == Level::StopAfter);
        Self { is_wanted, opened, seq: 0, hash, is_caught_up: false, held_at: None }
    }

    /// Sends the first contact as soon as it is due, without waiting for a heartbeat.
    pub(super) fn send_first(&mut self, core: &Core, session: &SessionHandle) {
        if !self.is_caught_up {
            self.send(core, session);
        }
    }

    /// Returns false if no contact may be sent.
    pub(super) fn send(&mut self, core: &Core, session: &SessionHandle) -> bool {
        if !self.is_wanted {
            return false;
        }
        // In this order, so that the view is at least as new as the confirmation.
        let confirmed = core.sessions.confirmed().max(self.opened);
        let (view, node) = (core.context.store.view(), session.node.as_str());
        self.is_caught_up = self.is_caught_up
            || view.work(NODE_SPEC_KIND, node).is_none()
                && node_spec::head(&view, node).is_ok_and(|head| {
                    head.is_some_and(|head| head.hash == hex::encode(&self.hash))
                });
        let revision = view.row(NODES_TABLE, node.as_bytes()).map(|row| row.stamp().modified_rev);
        let is_unchanged = revision.is_some() && revision == self.held_at;
        if !self.is_caught_up || !(is_unchanged || core.holds(&view, &session.node, &session.id)) {
            return false;
        }
        self.held_at = revision;
        let age = core.context.rt.now().saturating_sub(confirmed);
        let age_ms = u64::try_from(age.as_millis() + 1).unwrap_or(u64::MAX);
        session.try_send(Msg::Contact(Contact { seq: self.seq, age_ms }))
    }
}
