//! Decides that a standby takes over, and promotes it once the primary must have stopped (`PAIR-1`, `PAIR-2`).

use palisade_contract::{Context, Result};
use palisade_instances::pairs::{PairRow, Stage};
use palisade_inventory::NodeQuestions;
use palisade_state::{Tx, planted};
use serde_json::json;

use super::{
    promotion::{self, Cause},
    records,
};

pub(super) fn advance(cx: &Context, tx: &mut Tx, pair: &mut PairRow) -> Result<()> {
    let is_requested = pair.requested_by.is_some();
    let has_begun = pair.stage == Stage::Takeover;
    if !is_requested && records::connected_primary(cx, tx, pair)?.is_some() {
        // It has all writes, so going on with it loses nothing.
        if has_begun && !planted::named("takeover-not-cancelled") {
            records::publish(tx, "volume.takeover.cancelled", pair, &json!({}));
            records::begin_term(cx, tx, pair)?;
        }
        return Ok(());
    }

    // The lag grows until the standby seals, and would pass its limit during a node's grace period. So the wait begins
    // as soon as the standby misses the primary too. The promotion still waits until the node is lost.
    let is_due = is_requested || records::present(cx, tx, &pair.primary)?.is_none();
    if !is_due && !pair.is_behind() {
        return Ok(());
    }

    let Some(node) = records::standby_node(cx, tx, pair)? else { return Ok(()) };
    let group = records::group(tx.view(), pair)?;
    pair.obstacle = promotion::obstacle(tx, pair, &group, &node)?;
    if pair.obstacle.is_some() {
        return Ok(());
    }

    if !has_begun {
        // A takeover stops a primary that is only cut off, so none begins that could not end by itself.
        if is_requested || (pair.has_current_round() && !planted::named("takeover-never-begins")) {
            begin(cx, tx, pair)?;
        }
    } else if is_due && node.can_be_asked() && may_promote(pair, tx.view().clock().now_ms) {
        pair.obstacle = super::shutdown::obstacle(pair, tx.view().clock().now_ms);
        if pair.obstacle.is_some() {
            return Ok(());
        }
        let job = pair.requested_by.clone();
        promotion::promote(cx, tx, pair, Cause::Takeover, job.as_deref())?;
    }
    Ok(())
}

fn begin(cx: &Context, tx: &mut Tx, pair: &mut PairRow) -> Result<()> {
    if pair.is_alone {
        records::begin_term(cx, tx, pair)?;
    }
    pair.stage = Stage::Takeover;
    records::publish(tx, "volume.takeover.started", pair, &json!({}));
    Ok(())
}

/// Whether the standby has a whole round, or still has its data from when it was the primary.
pub(super) fn has_data(pair: &PairRow) -> bool {
    pair.standby_report().round_term.is_some() || pair.may_hold_unsent()
}

fn may_promote(pair: &PairRow, now_ms: u64) -> bool {
    let is_lag_accepted =
        pair.is_within_limit(now_ms) || pair.is_forced || planted::named("lag-limit-ignored");
    pair.is_sealed() && has_data(pair) && is_lag_accepted
}
