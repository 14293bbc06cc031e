//! Redeems a join token and creates its node, in one transaction.
//!
//! # Invariants
//! - `INV-1` A token creates at most as many nodes as it has uses. The transaction reads and writes the token, so if
//!   two redeem the last use concurrently, the state machine applies one. The other is retried and finds the token
//!   used.
//! - `PKI-11` A join takes over an existing node only between a restore and that node's first session, once, and after
//!   an admin has readmitted it.

use std::collections::BTreeMap;

use palisade_contract::{
    Code, Context, Error, NodeId, Problems, Result,
    id::{NAME_RULE, is_name},
    node::{HostFacts, Node, NodePhase},
    node_spec,
    ports::JoinRequest,
};
use palisade_state::Tx;
use palisade_values::release::is_too_old;
use serde_json::json;

use crate::{
    NodeQuestions,
    attest::Attestors,
    identity::{ProductUuid, name_from_hostname},
    records::{JOIN_TOKENS, NODES, NodeRow, Redemption, Replay, Revocation, TokenRow, store},
    token::{self, Presented, Standing},
    too_old,
};

/// The hint for a machine whose identity is no longer accepted.
pub(crate) const AGAIN: &str = "stop its agent, and run the command that `palisade join-token create` prints, with \
                                the same data directory and name; its volumes are kept";

/// See [`palisade_contract::ports::Nodes::join`].
pub(crate) fn join(
    cx: &Context,
    tx: &mut Tx,
    request: &JoinRequest,
    attestors: Option<&Attestors>,
) -> Result<Node> {
    check(request)?;
    let presented = Presented::parse(&request.token)?;
    let row = tx.get(&JOIN_TOKENS, &presented.id)?;
    let row = presented.verify(row)?;
    match token::standing(&row, &request.key, tx.view().clock().now_ms) {
        Standing::Fresh => match &row.suspended {
            Some(suspension) => Err(suspension.refusal(&format!("join-token/{}", row.id))),
            None => redeem(cx, tx, row, request, attestors),
        },
        Standing::Redeemed(node) => again(tx, &node, &request.key),
        refused => Err(refuse(&row, &refused)),
    }
}

fn check(request: &JoinRequest) -> Result<()> {
    let mut problems = Problems::default();
    if !token::is_sha256_hex(&request.key) {
        problems.add("/key", "must be a SHA-256 hash in lower-case hexadecimal");
    }
    if !request.name.is_empty() && !is_name(&request.name) {
        problems.add("/name", format!("must have {NAME_RULE}"));
    }
    problems.into_result()
}

/// The detailed error for a caller that has presented the correct secret.
fn refuse(row: &TokenRow, standing: &Standing) -> Error {
    let why = match (standing, &row.revoked) {
        (Standing::Revoked, Some(revoked)) => format!("was revoked ({})", revoked.by),
        (Standing::Expired, _) => {
            format!("expired: it was valid for {} s", row.ttl_ms / 1000)
        }
        _ => "was used by another agent; if that was not you, somebody else has this token"
            .to_owned(),
    };
    Error::new(Code::Unauthenticated, format!("join token {} {why}", row.id))
        .hint(format!("create a new one with `palisade join-token create --pool {}`", row.pool))
}

/// Handles a retry by the same agent after a lost response.
fn again(tx: &mut Tx, id: &NodeId, key: &str) -> Result<Node> {
    let row = tx.get(&NODES, &id.key())?;
    let node = row.map(|row| row.node).filter(Node::is_member);
    let Some(node) = node else {
        return Err(Error::new(
            Code::InvalidState,
            format!("this join token created node {id}, which has since been removed"),
        )
        .hint("create a new one with `palisade join-token create`"));
    };
    if node.keys.iter().any(|known| known == key) {
        return Ok(node);
    }
    Err(Error::new(
        Code::InvalidState,
        format!("node {} has renewed its key since it joined, and cannot join again", node.name),
    )
    .hint("start its agent with `palisade agent run`"))
}

fn redeem(
    cx: &Context,
    tx: &mut Tx,
    mut token: TokenRow,
    request: &JoinRequest,
    attestors: Option<&Attestors>,
) -> Result<Node> {
    too_old::check_join(request)?;
    check_expected(tx, &token, &request.facts)?;
    cx.ports.tenant_open(tx, &token.tenant)?;
    if let Some((_, taken)) = tx.by_index(&NODES, "key", &request.key)?.into_iter().next() {
        return Err(Error::new(
            Code::Conflict,
            format!("this agent has already joined as node {}", taken.node.name),
        )
        .hint("start it with `palisade agent run`; to join as another node, use a new token and add --new-identity"));
    }
    let id = NodeId::mint(&*cx.rt);
    let place = crate::rebuilt::place_of(tx, &request.facts.hostname)?;
    let (name, pool, inherited_labels) = match place.filter(|_| token.tenant.is_empty()) {
        Some(place) => (place.name, place.pool, place.labels),
        None => (choose_name(tx, &id, request)?, token.pool.clone(), BTreeMap::new()),
    };
    if let Some((_, taken)) = tx.by_index(&NODES, "name", &name)?.into_iter().next() {
        check_takeover(cx, tx, &token, &taken)?;
        let mut after = NodeRow { keys_as_of_ms: None, ..taken.clone() };
        after.node.keys = vec![request.key.clone()];
        let claimed = Node { facts: request.facts.clone(), ..after.node.clone() };
        spend(tx, &mut token, (&claimed, &request.key), attestors)?;
        store(tx, &taken, &after)?;
        return crate::absence::record_return(cx, tx, &after.node.id).map(|()| after.node);
    }
    let node = Node {
        id: id.clone(),
        name,
        pool,
        tenant: token.tenant.clone(),
        labels: request.facts.labels.clone(),
        phase: NodePhase::Joining,
        schedulable: true,
        session: None,
        disconnected_at_ms: None,
        facts: request.facts.clone(),
        keys: vec![request.key.clone()],
        joined_at_ms: tx.view().clock().wall_ms,
        agent_version: request.agent_version.clone(),
    };
    spend(tx, &mut token, (&node, &request.key), attestors)?;

    let mut row = NodeRow::new(node);
    for (key, value) in inherited_labels {
        if !request.facts.labels.contains_key(&key) {
            row.label_overrides.insert(key, Some(value));
        }
    }
    row.relabel();
    tx.put(&NODES, &id.key(), &row)?;

    let node = row.node;
    node_spec::invalidate(tx, &id)?;
    crate::refused::joined(tx, &node)?;
    let data = json!({"node": id, "name": node.name, "pool": node.pool, "token": token.id});
    tx.publish("node.joined", &node.tenant, format!("node/{id}"), &data);
    Ok(node)
}

/// Uses the token once, if the attestors accept the machine.
fn spend(
    tx: &mut Tx,
    token: &mut TokenRow,
    (node, key): (&Node, &str),
    attestors: Option<&Attestors>,
) -> Result<()> {
    if let Some(attestors) = attestors {
        attestors.check(tx, &token.id, node)?;
    }
    token.too_old = None;
    token.redemptions.push(Redemption { key: key.to_owned(), node: node.id.clone() });
    debug_assert!(token.redemptions.len() <= token.uses as usize, "INV-1");
    Ok(tx.put(&JOIN_TOKENS, &token.id, &*token)?)
}

fn choose_name(tx: &mut Tx, id: &NodeId, request: &JoinRequest) -> Result<String> {
    if !request.name.is_empty() {
        return Ok(request.name.clone());
    }
    let tail: String = id.as_str().chars().skip(id.as_str().len() - 6).collect();
    let hostname = &request.facts.hostname;
    let name = name_from_hostname(hostname).unwrap_or_else(|| format!("node-{tail}"));
    crate::rebuilt::avoid_inherited(tx, name, hostname)
}

/// `PKI-11`: a cluster that was restored from before a CA rotation knows neither a node's key nor its issuer. The machine
/// can prove nothing, and a token alone must not give its holder another node's secrets.
fn check_takeover(cx: &Context, tx: &mut Tx, token: &TokenRow, taken: &NodeRow) -> Result<()> {
    let Node { name, pool, tenant, keys, .. } = &taken.node;
    let mut is_expected = taken.keys_as_of_ms.is_some() && *tenant == token.tenant;
    if let Some((certificates, key)) = cx.ports.certificates.filled().zip(keys.first()) {
        is_expected &= !certificates.is_revoked_in(tx, key)?;
    }
    if is_expected {
        if *pool == token.pool && taken.may_return_until_ms > Some(tx.view().clock().now_ms) {
            return Ok(());
        }
        let detail = format!(
            "the node name {name:?} is taken by a node that has not connected since the restore"
        );
        return Err(Error::new(Code::InvalidState, detail).hint(format!(
            "if this machine is that node, run `palisade node readmit {name}` and join with a token for pool {pool}; \
             otherwise choose another `--name`"
        )));
    }
    let word = crate::records::phase_word(taken.node.phase);
    Err(Error::new(
        Code::Conflict,
        format!("the node name {name:?} is taken by node {} ({word})", taken.node.id),
    )
    .hint(format!(
        "choose another with `--name`, or remove that node first: `palisade node rm {name}`"
    )))
}

fn check_expected(tx: &mut Tx, token: &TokenRow, facts: &HostFacts) -> Result<()> {
    let refuse = |what: &str, expected: &str, found: &str| {
        let found = if found.is_empty() { "none that the agent can read" } else { found };
        Err(Error::new(
            Code::Unauthenticated,
            format!(
                "join token {} is for the machine with {what} {expected}; this one has {found}",
                token.id
            ),
        )
        .hint("use the token on the machine that it was created for, or create another"))
    };
    if let Some(expected) = &token.expect.address
        && !has_address(facts, expected)
    {
        return refuse("address", expected, &facts.address);
    }
    let Some(expected) = &token.expect.product_uuid else { return Ok(()) };
    let wanted = ProductUuid::parse(expected);
    let found = ProductUuid::parse(&facts.product_uuid);
    let (Some(wanted), Some(found)) = (wanted, found) else {
        return refuse("product UUID", expected, &facts.product_uuid);
    };
    if !wanted.is(&found) {
        return refuse("product UUID", expected, &facts.product_uuid);
    }
    match tx.by_index(&NODES, "uuid", &found.canonical())?.into_iter().next() {
        None => Ok(()),
        Some((_, taken)) => Err(Error::new(
            Code::Conflict,
            format!("node {} already has this machine's product UUID", taken.node.name),
        )
        .hint(format!(
            "if that node is this machine before a reinstall, remove it with `palisade node rm {}`",
            taken.node.name
        ))),
    }
}

pub(crate) fn has_address(facts: &HostFacts, expected: &str) -> bool {
    let plain = |address: &str| {
        let address = address.split('/').next().unwrap_or_default();
        address.parse::<std::net::IpAddr>().ok()
    };
    let Some(expected) = plain(expected) else { return false };
    std::iter::once(&facts.address)
        .chain(facts.interfaces.iter().flat_map(|interface| &interface.addresses))
        .any(|address| plain(address) == Some(expected))
}

/// See [`palisade_contract::ports::Nodes::note_replay`].
pub(crate) fn note_replay(tx: &mut Tx, request: &JoinRequest) -> Result<()> {
    let Ok(presented) = Presented::parse(&request.token) else { return Ok(()) };
    let row = tx.get(&JOIN_TOKENS, &presented.id)?;
    let Ok(mut row) = presented.verify(row) else { return Ok(()) };
    if is_too_old(&request.agent_version) && !token::is_used_up(&row) {
        return too_old::note_join(tx, row, request);
    }

    let own = row.redemptions.iter().any(|redemption| redemption.key == request.key);
    if own || !token::is_used_up(&row) || row.replay.is_some() || row.revoked.is_some() {
        return Ok(());
    }
    let at_ms = tx.view().clock().wall_ms;
    let hostname: String = request.facts.hostname.chars().take(253).collect();
    let nodes: Vec<&NodeId> = row.redemptions.iter().map(|redemption| &redemption.node).collect();
    let data = json!({
        "token": row.id, "nodes": nodes, "key": request.key, "hostname": hostname,
    });
    tx.publish("join.token.replayed", &row.tenant, format!("join-token/{}", row.id), &data);
    row.replay = Some(Replay { key: request.key.clone(), hostname, at_ms });
    row.revoked = Some(Revocation { by: "presented again with another key".to_owned(), at_ms });
    Ok(tx.put(&JOIN_TOKENS, &row.id.clone(), &row)?)
}
