//! The pairs of a node whose machine is shutting down. Its agent repeats its report until nothing is left to wait for.
//!
//! # Invariants
//! - `PAIR-6` A reboot causes no takeover that loses writes. A primary switches to its standby, sends it a last round,
//!   or is waited for. A standby leaves its pair's term, so it is not promoted before it has caught up.

use palisade_contract::{Context, NodeId, Result, volumes::Shutdowns};
use palisade_instances::pairs::{self, Departure, PairRow};
use palisade_jobs::Jobs;
use palisade_node_config::failover::Shutdown;
use palisade_state::{Tx, planted};

use super::{members, planned, records};

/// How long a standby that lacks writes waits for the end of its primary's reboot.
const RETURN_MINUTES: u64 = 10;
/// The most pairs that one report changes.
const CHANGES_MAX: usize = 8;
const AGENT_BYTES_MAX: usize = 128;

/// Takes the next step of a shutdown, and returns what the node should wait for.
pub(super) fn advance(
    cx: &Context,
    tx: &mut Tx,
    node: &NodeId,
    shutdown: &Shutdown,
) -> Result<Option<String>> {
    let Some(node) = cx.ports.nodes.get()?.find_in(tx, node.as_str())? else { return Ok(None) };

    let is_current = match &node.session {
        Some(session) => session.agent_incarnation == shutdown.agent,
        None => shutdown.agent.len() <= AGENT_BYTES_MAX,
    };
    if !is_current {
        return Ok(None);
    }

    let mut awaited = hand_over(cx, tx, &node.id, shutdown)?;
    if let Some(others) = cx.optional_service::<dyn Shutdowns>() {
        awaited = awaited.or(others.hand_over(cx, tx, &node, &shutdown.agent)?);
    }
    // The node gets this response even if the transaction fails.
    if !tx.is_empty() {
        awaited = Some("the shutdown is being recorded".to_owned());
    }
    Ok(awaited)
}

/// Returns what the node should wait for. All pairs switch at once, because an app is down while any of them does.
fn hand_over(
    cx: &Context,
    tx: &mut Tx,
    node: &NodeId,
    shutdown: &Shutdown,
) -> Result<Option<String>> {
    let mut awaited = None;
    let mut changes = 0;
    for (_, before) in tx.by_index(&pairs::PAIRS, pairs::BY_NODE, node.as_str())? {
        let mut pair = before.clone();
        let known = pair.ends().find(|end| end.node == *node).and_then(|end| end.departure.clone());
        let mut departure = known
            .filter(|known| known.agent == shutdown.agent)
            .unwrap_or_else(|| Departure::new(&shutdown.agent, tx.view().clock().now_ms));
        departure.is_delivered |= shutdown.delivered.contains(&pair.id);

        let reason = if pair.primary.node == *node {
            switch(cx, tx, &pair, &mut departure)?
        } else {
            awaited_by_standby(cx, tx, &pair, &departure)?
        };
        awaited = awaited.or(reason);

        if let Some(end) = pair.ends_mut().find(|end| end.node == *node) {
            end.departure = Some(departure);
        }
        records::save(tx, &pair)?;
        changes += usize::from(pair != before);
        if changes == CHANGES_MAX {
            break;
        }
    }
    Ok(awaited)
}

/// Tries one planned switch. If there is none, the agent stops the instances and sends the last round by itself.
fn switch(
    cx: &Context,
    tx: &mut Tx,
    pair: &PairRow,
    departure: &mut Departure,
) -> Result<Option<String>> {
    if departure.is_delivered || planned::objection(cx, tx, pair)?.is_some() {
        return Ok(None);
    }
    if departure.job.is_some() {
        return awaited_switch(cx, tx, pair, departure);
    }

    match tx.attempt(|tx| planned::prepare(cx, tx, pair)?.submit(cx, tx, "")) {
        Ok(job) => departure.job = Some(job.id),
        // A backup may end soon, or the agent may be changing its replica.
        Err(error) => return Ok(Some(error.detail)),
    }
    Ok(None)
}

fn awaited_switch(
    cx: &Context,
    tx: &Tx,
    pair: &PairRow,
    departure: &Departure,
) -> Result<Option<String>> {
    let Some(job) = &departure.job else { return Ok(None) };
    let is_open = cx.service::<Jobs>()?.is_open(tx.view(), job)?;
    Ok(is_open.then(|| format!("job {job} switches volume {} to its standby", pair.name())))
}

/// The quorum may end with this machine, so the primary must first know that it needs no lease.
fn awaited_by_standby(
    cx: &Context,
    tx: &mut Tx,
    pair: &PairRow,
    departure: &Departure,
) -> Result<Option<String>> {
    if pair.primary.departure.is_some() || records::present(cx, tx, &pair.primary)?.is_none() {
        return Ok(None);
    }
    if members::is_calm(pair) && !(pair.is_alone && pair.primary.reported.is_some()) {
        return Ok(Some(format!("volume {} still relies on this standby", pair.name())));
    }
    awaited_switch(cx, tx, pair, departure)
}

/// Forgets the shutdown of a node on which another agent has connected.
pub(super) fn forget_ended(cx: &Context, tx: &mut Tx, pair: &mut PairRow) -> Result<()> {
    for end in pair.ends_mut().filter(|end| end.departure.is_some()) {
        if let Some(session) = records::present(cx, tx, end)?.and_then(|node| node.session) {
            end.departure.take_if(|departure| departure.agent != session.agent_incarnation);
        }
    }
    Ok(())
}

/// `PAIR-6`: whether the standby takes no part in a term that begins now.
pub(super) fn is_standby_leaving(pair: &PairRow) -> bool {
    pair.standby.as_ref().is_some_and(|end| end.departure.is_some())
}

/// `PAIR-6`: why the standby waits for its primary, unless a user decides otherwise.
pub(super) fn obstacle(pair: &PairRow, now_ms: u64) -> Option<String> {
    let departure = pair.primary.departure.as_ref()?;
    let is_awaited = !departure.is_delivered
        && now_ms < departure.since_ms + RETURN_MINUTES * 60_000
        && pair.requested_by.is_none()
        && !planted::named("reboot-not-awaited");
    is_awaited.then(|| {
        format!(
            "{} was shut down before it had sent its last writes, and has {RETURN_MINUTES} minutes to return",
            pair.primary.node_name
        )
    })
}
