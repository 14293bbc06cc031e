//! Which peers may call this replica: members and enrolled replicas, but no removed ones.
//!
//! # Invariants
//! - `MEMBER-4` A caller is rejected if the local state marks it as removed, or should know its id and does not. A
//!   caller whose id may be newer than the applied state is accepted, because a lagging voter must still follow a
//!   leader that joined in the meantime.

use std::sync::Arc;

use palisade_state::{
    Published, ReplicaId,
    roster::{self, Known, Standing},
};

use crate::{
    Identity,
    leadership::Leadership,
    peer::{Door, PeerError},
};

/// Looks callers up in this replica's own state.
pub(crate) struct Doorkeeper {
    pub(crate) identity: Arc<Identity>,
    pub(crate) published: Arc<Published>,
    pub(crate) leadership: Arc<Leadership>,
}

impl Door for Doorkeeper {
    fn admit(&self, caller: u64) -> Result<(), PeerError> {
        let view = self.published.view();
        let known = roster::known(&view, ReplicaId(caller)).unwrap_or(Known::Nothing);
        if let Known::Replica(row) = &known
            && row.standing == Standing::Removed
        {
            return Err(PeerError::Removed(row.why.clone()));
        }
        let seen = self.leadership.seen();
        let membership = seen.membership.membership();
        let is_unformed = membership.nodes().next().is_none();
        let is_member = membership.get_node(&caller).is_some();
        if is_member || is_unformed || known != Known::Nothing || caller > view.applied().index {
            return Ok(());
        }
        let Identity { cluster, replica, .. } = self.identity.as_ref();
        Err(PeerError::Refused(format!(
            "replica {replica} of cluster {cluster} does not know replica {caller}: it is not a member and was \
             not enrolled with `palisade cluster join`"
        )))
    }
}
