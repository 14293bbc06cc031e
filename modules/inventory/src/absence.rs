//! The return of a node whose certificate is no longer accepted, and the limit on how long it may have been away.

use std::time::Duration;

use palisade_contract::{Code, Context, Error, NodeId, Result, node::NodePhase};
use palisade_state::{Tx, View, command::AuditDraft};

use crate::{
    lifecycle::{millis, publish},
    records::{NodeRow, live_node, store},
};

/// How long a node has to return after `nodes.readmit`.
const PERMISSION_MS: u64 = 24 * 3600 * 1000;

/// How long a node may be away and still replace an expired certificate by itself. A replica provides it as a service.
/// Without one, there is no limit.
#[derive(Clone, Copy, Debug)]
pub struct AbsenceLimit(Duration);

impl AbsenceLimit {
    /// A limit of this length.
    #[must_use]
    pub fn new(limit: Duration) -> Self {
        Self(limit)
    }
}

/// Whether a node needs an admin's permission to be readmitted. Its absence is in logical time, so a cluster that is
/// switched off as a whole locks no node out.
pub(crate) fn is_over_limit(cx: &Context, view: &View, row: &NodeRow) -> bool {
    let Some(limit) = cx.optional_service::<AbsenceLimit>() else { return false };
    let (clock, node) = (view.clock(), &row.node);
    let away_ms = match node.phase {
        NodePhase::Joining => clock.wall_ms.saturating_sub(node.joined_at_ms),
        _ => node.disconnected_at_ms.map_or(0, |since_ms| clock.now_ms.saturating_sub(since_ms)),
    };
    away_ms > millis(limit.0)
        && row.may_return_until_ms.is_none_or(|until_ms| until_ms <= clock.now_ms)
}

/// Lifts the limit for a node that is away, until it connects or a day has passed.
pub(crate) fn permit(tx: &mut Tx, before: &NodeRow) -> Result<NodeRow> {
    let until_ms = tx.view().clock().now_ms + PERMISSION_MS;
    let may_return_until_ms = before.node.session.is_none().then_some(until_ms);
    let after = NodeRow { may_return_until_ms, ..before.clone() };
    store(tx, before, &after)?;
    Ok(after)
}

/// Checks the limit, and records the return of a node that has proven its key.
pub(crate) fn record_return(cx: &Context, tx: &mut Tx, id: &NodeId) -> Result<()> {
    let row = live_node(tx, id)?.ok_or_else(|| Error::not_found("node", id.as_str()))?;
    let node = &row.node;
    if is_over_limit(cx, tx.view(), &row) {
        let detail = format!("node {} has been away for longer than `nodeAbsenceMax`", node.name);
        let hint = format!("an admin can let it return with `palisade node readmit {}`", node.name);
        return Err(Error::new(Code::AccessDenied, detail).hint(hint));
    }
    publish(tx, "node.readmitted", node);
    tx.audit(AuditDraft {
        actor: format!("node/{}", node.name),
        method: "gateway.readmit".to_owned(),
        resource: format!("node/{id}"),
        tenant: node.tenant.clone(),
        outcome: "ok".to_owned(),
        request_id: String::new(),
    });
    Ok(())
}
