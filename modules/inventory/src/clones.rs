//! Two agents that run from copies of one data directory.
//!
//! Each run of an agent has a random incarnation, and the lock on the data directory ends one run before the next
//! begins. So an incarnation that connects again after another one has connected proves that both ran at once. Host
//! names, addresses, boot ids and clocks play no part in the decision.
//!
//! # Invariants
//! - `INV-5` A run is quarantined only if a confirmed session of it lies between two confirmed sessions of another run.
//!   Restarts and reboots cannot produce that order.
//!
//! A copy whose certificate is refused opens no session. The gateway recognises it by that certificate.

use palisade_contract::{
    NodeId, Result,
    node::{HostFacts, NodePhase},
};
use palisade_state::Tx;
use serde::{Deserialize, Serialize};

use crate::{
    lifecycle,
    records::{NodeRow, live_node, store},
};

/// Maximum number of runs stored per node.
const RUNS_MAX: usize = 64;
/// The newest runs are remembered however old they are.
const RUNS_KEPT: usize = 4;
/// How long other runs are remembered after they were last seen.
const REMEMBER_MS: u64 = 10 * 60 * 1000;
/// How often the attempts of a quarantined agent are recorded.
pub(crate) const REFRESH_MS: u64 = 60 * 1000;
/// A quarantined agent that has not tried to connect for this long counts as stopped.
pub(crate) const ACTIVE_MS: u64 = 3 * 60 * 1000;

/// One run of an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AgentRun {
    pub incarnation: String,
    /// A description of its machine, for display.
    pub machine: String,
    /// Logical milliseconds at which it first connected or, in quarantine, last tried to.
    pub seen_ms: u64,
    #[serde(default)]
    pub quarantined: bool,
}

impl AgentRun {
    /// Copies often share a host name and even an address, so the start of the incarnation is shown too.
    fn label(&self) -> String {
        format!("agent {:.8} on {}", self.incarnation, self.machine)
    }
}

fn machine(facts: &HostFacts) -> String {
    format!("{:.64} at {:.64}", facts.hostname, facts.address)
}

/// See [`palisade_contract::ports::Nodes::session_confirmed`].
pub(crate) fn session_confirmed(tx: &mut Tx, id: &NodeId) -> Result<()> {
    let Some(before) = live_node(tx, id)? else { return Ok(()) };
    let incarnation = before.node.session.as_ref().map(|session| &session.agent_incarnation);
    let Some(incarnation) = incarnation.filter(|text| !text.is_empty()) else { return Ok(()) };
    let now_ms = tx.view().clock().now_ms;
    let mut after = before.clone();
    let mut known = after.agents.iter_mut().skip_while(|run| run.incarnation != *incarnation);
    match known.next() {
        // Only a session that an earlier release stored can be that of a quarantined agent.
        Some(run) if run.quarantined => {}
        Some(first) => {
            for copy in known.filter(|run| !run.quarantined) {
                (copy.quarantined, copy.seen_ms) = (true, now_ms);
                let mut data = lifecycle::data_of(&before.node);
                data["first"] = first.label().into();
                data["quarantined"] = copy.label().into();
                lifecycle::publish_with(tx, "node.quarantined", &before.node, data);
            }
        }
        None => {
            forget_old(&mut after.agents, now_ms);
            after.agents.push(AgentRun {
                incarnation: incarnation.clone(),
                machine: machine(&before.node.facts),
                seen_ms: now_ms,
                quarantined: false,
            });
        }
    }
    store(tx, &before, &after)
}

/// Makes room for one more run. Forgetting a run can delay a detection, and never causes one.
fn forget_old(runs: &mut Vec<AgentRun>, now_ms: u64) {
    while runs.len() >= RUNS_KEPT {
        let is_old = |run: &AgentRun| now_ms.saturating_sub(run.seen_ms) > REMEMBER_MS;
        let ended = || runs.iter().position(|run| !run.quarantined).unwrap_or(0);
        match runs[..=runs.len() - RUNS_KEPT].iter().position(is_old) {
            Some(old) => runs.remove(old),
            None if runs.len() >= RUNS_MAX => runs.remove(ended()),
            None => return,
        };
    }
}

/// See [`palisade_contract::ports::Nodes::check_quarantine`]. Once the node is lost, a copy may take its place.
pub(crate) fn check_quarantine(tx: &mut Tx, id: &NodeId, incarnation: &str) -> Result<bool> {
    let Some(before) = live_node(tx, id)? else { return Ok(false) };
    let is_it = |run: &AgentRun| run.quarantined && run.incarnation == incarnation;
    let Some(position) = before.agents.iter().position(is_it) else { return Ok(false) };
    let now_ms = tx.view().clock().now_ms;
    let mut after = before.clone();
    let stays = before.node.phase != NodePhase::Lost
        || crate::deaths::grace_ends_at(&before).is_some_and(|at_ms| now_ms < at_ms);
    if !stays {
        after.agents.remove(position);
    } else if now_ms.saturating_sub(after.agents[position].seen_ms) >= REFRESH_MS {
        after.agents[position].seen_ms = now_ms;
    }
    store(tx, &before, &after)?;
    Ok(stays)
}

/// Names the agent that serves the node and the quarantined ones that still run, if there are any.
pub(crate) fn describe(row: &NodeRow, now_ms: u64) -> Option<String> {
    let is_active =
        |run: &&AgentRun| run.quarantined && now_ms.saturating_sub(run.seen_ms) <= ACTIVE_MS;
    let copies: Vec<String> = row.agents.iter().filter(is_active).map(AgentRun::label).collect();
    if copies.is_empty() {
        return None;
    }
    let serving = row.agents.iter().rfind(|run| !run.quarantined);
    let serving = serving.map_or_else(|| machine(&row.node.facts), AgentRun::label);
    Some(format!("{serving} serves the node; quarantined: {}", copies.join(", ")))
}
