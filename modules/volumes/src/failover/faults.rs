//! Decides whether a node whose agent reports a failed disk or container engine counts as lost.
//!
//! Everything else then follows as for a dead machine: takeovers, other instances and public addresses.
//!
//! # Invariants
//! - `PAIR-7` A failed engine makes a node lost only once its standbys have all writes, unless a user asks for a takeover.

use std::collections::BTreeSet;

use palisade_contract::{Context, NodeId, Result};
use palisade_instances::pairs::{self, PairRow};
use palisade_node_config::failover::{FaultKind, Report};
use palisade_state::{Tx, planted};
use palisade_workloads::Residents;

use super::{records, reports::printable, standby, takeover};

/// Acts on a node's report. Returns the ids of the pairs whose writers it should stop.
pub(super) fn judge(
    cx: &Context,
    tx: &mut Tx,
    node: &NodeId,
    report: &Report,
) -> Result<BTreeSet<String>> {
    let nodes = cx.ports.nodes.get()?;
    let has_failed = nodes.has_failed(tx.view(), node)?;
    let Some(fault) = report.fault.as_ref().filter(|_| !planted::named("fault-ignored")) else {
        if has_failed {
            nodes.machine_recovered(tx, node)?;
        }
        return Ok(BTreeSet::new());
    };

    let disk_works = fault.kind == FaultKind::Engine;
    let residents = Residents::of(cx, tx.view(), node, disk_works)?;
    let (primaries, standbys): (Vec<PairRow>, Vec<PairRow>) =
        pairs::on_node(tx.view(), node.as_str())?
            .into_iter()
            .partition(|pair| pair.primary.node == *node);
    let mut protected = Vec::new();
    for pair in &primaries {
        if records::standby_node(cx, tx, pair)?.is_some() && takeover::has_data(pair) {
            protected.push(pair);
        }
    }

    let is_lost = if primaries.is_empty() {
        // Plain volumes can be served or copied out only through a session.
        let is_useless = has_failed || (!disk_works && !standbys.is_empty());
        residents.can_fail_over || (is_useless && !residents.have_plain_data)
    } else if protected.is_empty() {
        false
    } else if has_failed || !disk_works {
        true
    } else if residents.can_fail_over && can_hand_over(cx, tx, &protected)? {
        protected.iter().all(|pair| pair.requested_by.is_some() || has_sent_all(pair, report))
    } else {
        return Ok(BTreeSet::new());
    };
    if is_lost {
        nodes.machine_failed(tx, node, &printable(&fault.message))?;
    }

    // A disk that is only slow may answer again before the leases end.
    if fault.kind == FaultKind::DiskHangs {
        return Ok(BTreeSet::new());
    }
    Ok(protected.iter().map(|pair| pair.id.clone()).collect())
}

/// Containers can outlive their engine, so they are stopped only for standbys that would run them soon.
fn can_hand_over(cx: &Context, tx: &mut Tx, pairs: &[&PairRow]) -> Result<bool> {
    for pair in pairs.iter().filter(|pair| pair.requested_by.is_none()) {
        let Some(node) = records::standby_node(cx, tx, pair)? else { return Ok(false) };
        let group = records::group(tx.view(), pair)?;
        if !pair.is_in_sync()
            || pair.restored.is_some()
            || !standby::is_ready(cx, tx, &node)?
            || standby::unfitness(cx, tx, pair, &group, &node)?.is_some()
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// `PAIR-7`
fn has_sent_all(pair: &PairRow, report: &Report) -> bool {
    report.pairs.get(&pair.id).is_some_and(|own| own.term == pair.term && own.has_sent_all)
        || planted::named("last-writes-not-awaited")
}
