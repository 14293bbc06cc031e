//! The nodes of `dev`: joining and rejoining agents, and explaining why a node is not ready.

use std::{ffi::OsString, fs, path::Path};

use futures::future::{join_all, try_join_all};
use palisade_agent::Identity;
use palisade_cli::{
    commands::join_token,
    output::{Failure, Outcome, cell, failure::chain, text},
};
use palisade_client::{BASE, Call, Client, context_file::write_private, edge};
use serde_json::Value;

use super::{
    AGENTS,
    child::{Recipe, log_tail},
    layout::Layout,
    machine, orphans,
    ports::Block,
    start::{AGENT_GRACE, POLL, ended_early},
};

const TOKEN_TTL_SECONDS: u64 = 600;
const LOG_LINES: usize = 3;

/// Whether an agent has joined, which it must before it can run.
pub(super) fn has_joined(layout: &Layout, id: u64) -> bool {
    layout.agent(id).join("identity.json").exists()
}

/// Whether the node was removed: its identity is marked revoked, or its record is gone.
fn is_forgotten(identity: &Identity, nodes: &[Value]) -> bool {
    identity.revoked || !nodes.iter().any(|node| text(node, "/id") == Some(&identity.node_id))
}

/// Removes the identities of agents whose nodes were removed, so that they join again with their volumes. Their instances
/// are stopped first. Returns a line for each.
pub(super) async fn forget_removed(layout: &Layout, client: &Client) -> Outcome<Vec<String>> {
    let mut known = Vec::new();
    for id in 1..=AGENTS {
        // Skip a corrupt identity. Its agent reports it when it fails to start.
        if let Ok(Some(identity)) = Identity::load(&layout.agent(id)) {
            known.push((id, identity));
        }
    }
    if known.is_empty() {
        return Ok(vec![]);
    }
    let nodes = client.list(Call::get(format!("{BASE}/nodes"))).await?;
    let mut lines = Vec::new();
    for (id, identity) in known {
        if !is_forgotten(&identity, &nodes) {
            continue;
        }
        orphans::stop_instances_of(layout, id).await?;
        let file = layout.agent(id).join("identity.json");
        fs::remove_file(&file).map_err(|error| {
            Failure::caused(format!("cannot remove {}", file.display()), &error)
        })?;
        lines.push(format!(
            "{} was removed from the cluster; agent-{id} is joining again",
            identity.node_name
        ));
    }
    Ok(lines)
}

/// Joins the agents that have not joined yet. A failure is an error if `strict`, and otherwise a warning line.
pub(super) async fn join_agents(
    layout: &Layout,
    client: &Client,
    ports: Block,
    strict: bool,
) -> Outcome<Vec<String>> {
    let missing: Vec<u64> = (1..=AGENTS).filter(|id| !has_joined(layout, *id)).collect();
    if missing.is_empty() {
        return Ok(vec![]);
    }
    let pins = join_token::pins(client).await?;
    let joins = missing.into_iter().map(|id| join_agent(layout, client, ports, &pins, id));
    if strict {
        try_join_all(joins).await?;
        return Ok(vec![]);
    }
    let failures = join_all(joins).await.into_iter().filter_map(Result::err);
    Ok(failures
        .flat_map(|failure| failure.to_string().lines().map(str::to_owned).collect::<Vec<_>>())
        .collect())
}

async fn join_agent(
    layout: &Layout,
    client: &Client,
    ports: Block,
    pins: &[String],
    id: u64,
) -> Outcome {
    let token = join_token::for_one_node(client, "default", "", TOKEN_TTL_SECONDS).await?;
    let token_file = layout.root().join("run").join(format!("agent-{id}.join-token"));
    let _ = fs::remove_file(&token_file);
    write_private(&token_file, token.as_bytes())?;
    let name = format!("agent-{id}");
    let recipe = Recipe {
        args: join_args(layout, client, ports, pins, id, &token_file),
        name: name.clone(),
        env: vec![],
        layout: layout.clone(),
        grace: AGENT_GRACE,
    };
    let status = recipe
        .command()?
        .kill_on_drop(true)
        .status()
        .await
        .map_err(|error| Failure::caused(format!("cannot start {name}"), &error))?;
    // The token is no longer needed, whether or not the join succeeded.
    let _ = fs::remove_file(&token_file);
    if status.success() {
        return Ok(());
    }
    Err(ended_early(layout, &name, &format!("`palisade agent join` failed with {status}")))
}

fn join_args(
    layout: &Layout,
    client: &Client,
    ports: Block,
    pins: &[String],
    id: u64,
    token_file: &Path,
) -> Vec<OsString> {
    let (first, last) = ports.instances(id);
    let share = machine::share(AGENTS);
    let mut args: Vec<OsString> = vec!["agent".into(), "join".into()];
    let mut push = |flag: &str, value: OsString| {
        args.push(flag.into());
        args.push(value);
    };
    for address in client.addresses() {
        push("--server", address.host_port().into());
    }
    for pin in pins {
        push("--pin", pin.into());
    }
    push("--token-file", token_file.into());
    push("--data-dir", layout.agent(id).into());
    push("--name", format!("node-{id}").into());
    push("--label", format!("{}={id}", palisade_contract::node::Node::DEV_LABEL).into());
    push("--allow-file-root", layout.root().join("files").into());
    push("--address", "127.0.0.1".into());
    push("--ports", format!("{first}-{last}").into());
    push("--offer-cpu", format!("{}.{:03}", share.cpu_milli / 1000, share.cpu_milli % 1000).into());
    push("--offer-memory", share.memory_bytes.to_string().into());
    args
}

/// Waits until the nodes of all joined agents are ready.
pub(super) async fn nodes_ready(layout: &Layout, client: &Client) -> Outcome {
    loop {
        if not_ready(layout, client).await?.is_empty() {
            return Ok(());
        }
        edge::sleep(POLL).await;
    }
}

/// Which of our nodes are not ready: the agent's number, and the node's state in words.
async fn not_ready(layout: &Layout, client: &Client) -> Outcome<Vec<(u64, String)>> {
    let nodes = client.list(Call::get(format!("{BASE}/nodes"))).await?;
    let mut missing = Vec::new();
    for id in (1..=AGENTS).filter(|id| has_joined(layout, *id)) {
        let why = match Identity::load(&layout.agent(id)) {
            Ok(Some(identity)) => why_not_ready(&identity, &nodes),
            Ok(None) => None,
            Err(error) => Some(format!("agent-{id} cannot run: {}", chain(&error))),
        };
        missing.extend(why.map(|why| (id, why)));
    }
    Ok(missing)
}

fn why_not_ready(identity: &Identity, nodes: &[Value]) -> Option<String> {
    let name = &identity.node_name;
    let Some(node) = nodes.iter().find(|node| text(node, "/id") == Some(&identity.node_id)) else {
        return Some(format!("{name} was removed from the cluster"));
    };
    if text(node, "/status/phase") == Some("ready") {
        return None;
    }
    let message = text(node, "/status/message").map(|text| format!(": {text}")).unwrap_or_default();
    Some(format!("{name} is not ready: it is {}{message}", cell(node, "/status/phase")))
}

/// For each node that is not ready, the reason and the tail of its agent's log.
pub(super) async fn late(layout: &Layout, client: &Client) -> Vec<String> {
    let missing = match not_ready(layout, client).await {
        Ok(missing) => missing,
        Err(failure) => return vec![format!("cannot list the nodes: {}", failure.detail)],
    };
    let mut lines = Vec::new();
    for (id, why) in missing {
        let name = format!("agent-{id}");
        lines.push(format!("{why}; its log is {}", layout.log(&name).display()));
        let tail = log_tail(layout, &name);
        let end = tail.len().saturating_sub(LOG_LINES);
        lines.extend(tail[end..].iter().map(|line| format!("  | {line}")));
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn identity(revoked: bool) -> Identity {
        serde_json::from_value(json!({"nodeId": "nd_1", "nodeName": "node-1", "lineage": "ln_1",
            "servers": [], "revoked": revoked, "keyPem": "", "chain": [], "ca": []}))
        .unwrap()
    }

    #[test]
    fn a_node_is_forgotten_when_its_record_is_gone_or_its_identity_is_revoked() {
        let here = [json!({"id": "nd_1"})];
        assert!(!is_forgotten(&identity(false), &here));
        assert!(is_forgotten(&identity(true), &here));
        assert!(is_forgotten(&identity(false), &[json!({"id": "nd_2"})]));
    }

    #[test]
    fn an_unready_node_is_reported_with_its_reason() {
        let node =
            |phase: &str| [json!({"id": "nd_1", "status": {"phase": phase, "message": "m"}})];
        assert_eq!(why_not_ready(&identity(false), &node("ready")), None);
        let why = why_not_ready(&identity(false), &node("lost")).unwrap();
        assert_eq!(why, "node-1 is not ready: it is lost: m");
        let why = why_not_ready(&identity(false), &[]).unwrap();
        assert_eq!(why, "node-1 was removed from the cluster");
    }
}
