//! Chooses the target of a leadership transfer. If it does not take over within an election timeout, openraft
//! starts another election.

use std::time::Duration;

use openraft::{AsyncRuntime, ServerState, async_runtime::WatchReceiver};
use palisade_state::{ReplicaId, View, roster};

use crate::{membership::health::Members, types::Raft};

/// The term in which this replica leads, and its members; `None` when it does not lead.
pub(crate) fn leading<R: AsyncRuntime>(raft: &Raft<R>) -> Option<(u64, Members)> {
    let shown = raft.metrics().borrow_watched().clone();
    (shown.state == ServerState::Leader).then(|| (shown.current_term, Members::of::<R>(&shown)))
}

/// Chooses the next leader: the most up-to-date voter that responded within `answered` and is not drained. Falls back
/// to a drained voter, and then to one that has been silent for longer.
pub(crate) fn successor<R: AsyncRuntime>(
    raft: &Raft<R>,
    view: &View,
    answered: Duration,
) -> Option<u64> {
    let (_, members) = leading(raft)?;
    let drained = |id: u64| roster::is_drained(view, ReplicaId(id));
    members
        .successor(answered, |id| !drained(id))
        .or_else(|| members.successor(answered, |_| true))
        .or_else(|| members.successor(Duration::MAX, |_| true))
}
