//! Where each public address is, what is wrong with it, and what must wait for it.

use palisade_contract::{Context, Open, Result};
use palisade_inventory::NodeQuestions;
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    AddressRow, Delivery,
    choice::{self, Candidate},
};

const NODES_SHOWN_MAX: usize = 3;

/// An address that follows a healthy ingress node.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct IngressAddress {
    /// An IP address or a DNS name.
    pub address: String,
    /// How it is moved: `network`, `provider` or `dns`.
    pub method: String,
    /// The provider account of a floating IP.
    pub provider: String,
    /// The name of the node that has it. Empty if none has.
    pub node: String,
    /// Whether it is where it should be.
    pub state: Open<IngressAddressState>,
    /// How many other nodes could take it.
    pub standbys: usize,
    /// What is wrong with it, or with a node that should be able to take it.
    pub problem: String,
}

/// Whether an address is where it should be.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum IngressAddressState {
    /// It is on a healthy node.
    Active,
    /// It is on its way to one.
    Moving,
    /// No node can take it, or the last attempt failed.
    Failed,
}

pub(crate) fn all(cx: &Context, view: &View) -> Result<Vec<IngressAddress>> {
    super::all(view)?.iter().map(|row| of(cx, view, row)).collect()
}

pub(crate) fn of(cx: &Context, view: &View, row: &AddressRow) -> Result<IngressAddress> {
    let candidates = choice::candidates(cx, view, row)?;
    let is_active = |candidate: &Candidate| {
        row.active.as_ref().is_some_and(|holder| holder.node == candidate.node.id)
    };
    let able = Vec::from_iter(candidates.iter().filter(|candidate| candidate.obstacle.is_none()));
    let chosen = able.iter().find(|candidate| row.is_chosen(&candidate.node.id));

    let failure = if able.is_empty() {
        Some("no ingress node can take it".to_owned())
    } else if chosen.is_some_and(|chosen| chosen.is_held == Some(false)) {
        Some("another machine claims it; check that no other cluster has this address".to_owned())
    } else {
        row.problem.clone()
    };
    let state = match failure {
        Some(_) => IngressAddressState::Failed,
        None if chosen.is_some() && row.has_arrived() => IngressAddressState::Active,
        None => IngressAddressState::Moving,
    };

    let mut problems = Vec::from_iter(failure);
    for Candidate { node, obstacle, .. } in &candidates {
        // A lost node has findings of its own.
        let is_shown = node.is_presumed_running() || able.is_empty();
        if let Some(why) = obstacle
            && is_shown
            && problems.len() < NODES_SHOWN_MAX
        {
            problems.push(format!("{}: {why}", node.name));
        }
    }

    let method = match row.delivery() {
        Delivery::Network(_) => "network",
        Delivery::Provider(_) => "provider",
        Delivery::Dns => "dns",
    };
    let holder = candidates.iter().find(|candidate| is_active(candidate));
    Ok(IngressAddress {
        address: row.address.clone(),
        method: method.to_owned(),
        provider: row.provider.clone(),
        node: holder.map(|holder| holder.node.name.clone()).unwrap_or_default(),
        state: state.into(),
        standbys: able.iter().filter(|candidate| !is_active(candidate)).count(),
        problem: problems.join("; "),
    })
}

/// Why the node with this id must keep serving for now. An address that has nowhere to go is not waited for.
pub(crate) fn awaited(cx: &Context, view: &View, node: &str) -> Result<Option<String>> {
    for row in super::all(view)? {
        let address = &row.address;
        let is_cached = row.cached.iter().any(|id| id.as_str() == node);
        if is_cached && view.clock().now_ms < row.cached_until_ms {
            return Ok(Some(format!(
                "waiting for DNS caches to drop the old address of {address}"
            )));
        }
        if !row.holders().any(|holder| holder.node.as_str() == node) {
            continue;
        }

        let has_successor = choice::candidates(cx, view, &row)?.iter().any(|other| {
            other.node.id.as_str() != node && other.obstacle.is_none() && !other.is_avoided
        });
        if has_successor {
            let why = row.problem.as_ref().map(|why| format!(" ({why})")).unwrap_or_default();
            return Ok(Some(format!("waiting for the public address {address} to move{why}")));
        }
    }
    Ok(None)
}

/// Whether visitors may still be sent to the node with this id.
pub(crate) fn is_on(view: &View, node: &str) -> Result<bool> {
    Ok(super::all(view)?.iter().any(|row| {
        row.holders().map(|holder| &holder.node).chain(&row.cached).any(|id| id.as_str() == node)
    }))
}
