//! Agents that were refused, because their release is too old.
//!
//! The findings come from recorded refusals. A node's stored version alone proves nothing: its agent may have been
//! upgraded while the cluster was stopped.

use palisade_contract::{Code, Error, Finding, NodeId, Result, Severity, ports::JoinRequest};
use palisade_state::{Tx, View};
use palisade_values::release::{Peer, is_too_old};

use crate::{
    check::{NAMED_MAX, finding},
    records::{JOIN_TOKENS, NodeRow, OldMachine, TokenRow, live_node, store},
    token::{self, Standing},
};

const CHECK: &str = "nodes.too-old";

fn machine_of(request: &JoinRequest) -> OldMachine {
    OldMachine {
        hostname: format!("{:.253}", request.facts.hostname),
        version: format!("{:.64}", request.agent_version),
    }
}

/// Refuses the join of an agent that would get no session. Its token stays valid.
pub(crate) fn check_join(request: &JoinRequest) -> Result<()> {
    if !is_too_old(&request.agent_version) {
        return Ok(());
    }
    let OldMachine { hostname, version } = machine_of(request);
    Err(Error::new(Code::InvalidState, Peer::Joining(&hostname).refusal(Some(&version))))
}

/// Records the first machine that [`check_join`] has refused with this token.
pub(crate) fn note_join(tx: &mut Tx, mut token: TokenRow, request: &JoinRequest) -> Result<()> {
    if token.too_old.is_some() {
        return Ok(());
    }
    token.too_old = Some(machine_of(request));
    Ok(tx.put(&JOIN_TOKENS, &token.id, &token)?)
}

/// See [`palisade_contract::ports::Nodes::note_too_old`].
pub(crate) fn note_session(tx: &mut Tx, id: &NodeId, agent_version: &str) -> Result<()> {
    let Some(before) = live_node(tx, id)? else { return Ok(()) };
    // The version of a node with a session is that of the agent that holds it.
    if before.node.session.is_some() {
        return Ok(());
    }
    let mut after = before.clone();
    after.node.agent_version = format!("{agent_version:.64}");
    after.too_old = true;
    store(tx, &before, &after)
}

pub(crate) fn findings(view: &View, nodes: &[NodeRow], tokens: &[TokenRow]) -> Vec<Finding> {
    let refused = |peer: Peer<'_>, version: &str| {
        finding(CHECK, Severity::Error, peer.problem(Some(version)), peer.remedy(), 1)
    };

    let mut found = Vec::new();
    for row in nodes.iter().filter(|row| row.too_old) {
        found.push(refused(Peer::Agent(&row.node.name), &row.node.agent_version));
    }
    for row in tokens {
        let is_usable = matches!(token::standing(row, "", view.clock().now_ms), Standing::Fresh);
        if let Some(machine) = row.too_old.as_ref().filter(|_| is_usable) {
            found.push(refused(Peer::Joining(&machine.hostname), &machine.version));
        }
    }
    found.truncate(NAMED_MAX);
    found
}
