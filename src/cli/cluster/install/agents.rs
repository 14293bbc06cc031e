//! Joins, configures and starts the agent of a machine. Each step can be repeated.

use std::time::Duration;

use palisade_cli::{
    commands::join_token,
    output::{self, Exit, Failure, Outcome, text},
};
use palisade_client::{Address, BASE, Call, Client, segment};
use palisade_provider::bootstrap::quote;
use serde_json::{Value, json};

use super::{
    check::Target,
    host::{AGENT_UNIT, TEMP_DIR, value_of},
    permissions::{self, Permissions},
    records::Node,
    ssh::{Machine, with_tail},
    wait::until_ready,
};

const TOKEN_TTL_SECONDS: u64 = 600;
const CONFIG: &str = "/var/lib/palisade-agent/config.json";
/// The last configuration that worked. It exists until the agent has connected with a new one.
const PREVIOUS: &str = "/var/lib/palisade-agent/config.json.previous";

/// Returns the node's id, once it is ready.
pub(super) async fn start(
    target: &Target,
    permissions: &Permissions,
    client: &Client,
    limit: Duration,
) -> Outcome<String> {
    let machine = &target.machine;
    output::say(format!("{}: starting the agent", machine.address));
    if let Some(dead) = &target.replaces_node {
        remove(dead, client).await?;
    }
    let node = join(target, client).await?;

    // After a restore at other addresses, an agent knows none of the replicas.
    let is_connected = Node::read(client, &node).await?.status.replica.is_some();
    let replicas = if is_connected { &[] } else { client.addresses() };
    if configure(machine, permissions, replicas).await? {
        if let Err(failure) = restart(machine, &node, client, limit).await {
            let undo = format!("mv {PREVIOUS} {CONFIG}; systemctl restart {AGENT_UNIT}");
            return Err(match machine.run("restore the agent's settings", &undo, &[]).await {
                Ok(_) => failure.note("the agent has its previous settings again"),
                Err(other) => failure.note(other.detail),
            });
        }
        machine.run("keep the agent's settings", &format!("rm {PREVIOUS}"), &[]).await?;
    } else if target.has_new_tools && target.facts.agent.is_some() {
        restart(machine, &node, client, limit).await?;
    }

    machine.enable(AGENT_UNIT).await?;
    until_connected(machine, &node, None, client, limit).await?;
    Ok(node)
}

/// Frees the name of a dead node. The records and backups of its volumes stay.
async fn remove(dead: &Node, client: &Client) -> Outcome {
    let call = Call::delete(format!("{BASE}/nodes/{}", segment(&dead.id))).query("force", true);
    let removed = Box::pin(client.call(call)).await?.body;
    output::say(format!("removed the dead node {}", dead.name));

    let volumes = removed["volumesLeft"].as_array().into_iter().flatten();
    let is_copy = |name: &str| name.contains('~');
    let volumes: Vec<&str> =
        volumes.filter_map(Value::as_str).filter(|name| !is_copy(name)).collect();
    if !volumes.is_empty() {
        output::warn(
            output::Harmless,
            format!(
                "it had the volumes {}; `palisade doctor` has the commands that bring them back",
                volumes.join(", ")
            ),
        );
    }
    Ok(())
}

/// Restarts an agent, and waits until the new process has connected.
async fn restart(machine: &Machine, node: &str, client: &Client, limit: Duration) -> Outcome {
    let before = Node::read(client, node).await?.revision;
    machine.restart(AGENT_UNIT).await?;
    until_connected(machine, node, Some(before), client, limit).await
}

/// Waits until a node is ready. Its record at the revision `stale` describes an agent that has exited.
pub(super) async fn until_connected(
    machine: &Machine,
    node: &str,
    stale: Option<u64>,
    client: &Client,
    limit: Duration,
) -> Outcome {
    let obstacle = async || -> Outcome<Option<String>> {
        let record = Node::read(client, node).await?;
        if Some(record.revision) == stale {
            return Ok(Some("it has not connected".to_owned()));
        }
        Ok(record.problem())
    };
    until_ready(machine, AGENT_UNIT, limit, obstacle).await
}

/// Joins the agent unless it has joined, and returns its node's id.
async fn join(target: &Target, client: &Client) -> Outcome<String> {
    let mut script = format!(
        "{TEMP_DIR}\n(umask 077; cat >token)\npalisade agent join -o json --token-file token"
    );
    for server in client.addresses() {
        script.push_str(&format!(" --server={}", quote(server.host_port())));
    }
    for pin in join_token::pins(client).await? {
        script.push_str(&format!(" --pin={}", quote(&pin)));
    }
    let token = if target.facts.agent.is_some() {
        String::new()
    } else {
        let dead = target.replaces_node.as_ref();
        let pool = dead.map_or("default", |dead| &dead.pool);
        let tenant = dead.map_or("", |dead| &dead.tenant);
        join_token::for_one_node(client, pool, tenant, TOKEN_TTL_SECONDS).await?
    };

    let printed = target.machine.run("join the agent", &script, token.as_bytes()).await?;
    // A login script may have printed something first.
    let node: Option<Value> =
        printed.rfind('{').and_then(|start| serde_json::from_str(&printed[start..]).ok());
    node.as_ref().and_then(|node| text(node, "/id")).map(str::to_owned).ok_or_else(|| {
        let detail =
            format!("the agent on {} did not print its node's id", target.machine.destination);
        with_tail(Failure::new(Exit::Error, detail), &printed)
    })
}

/// Stores the agent's settings. Returns whether it has yet to start with them, also after an interrupted run.
async fn configure(
    machine: &Machine,
    permissions: &Permissions,
    replicas: &[Address],
) -> Outcome<bool> {
    let read =
        format!(r"[ ! -e {PREVIOUS} ] || echo untried=yes; printf config=; tr -d '\n' <{CONFIG}");
    let printed = machine.run("read the agent's settings", &read, &[]).await?;
    let before: Value = serde_json::from_str(value_of(&printed, "config").unwrap_or_default())
        .map_err(|error| {
            Failure::caused(format!("cannot read {CONFIG} on {}", machine.destination), &error)
        })?;

    let mut config = before.clone();
    permissions.apply(&mut config);
    if machine.is_private {
        permissions::set(&mut config, &["address"], json!(machine.address));
    }
    if let Some(Value::Array(servers)) = config.get_mut("servers") {
        let replicas: Vec<Value> =
            replicas.iter().map(|address| json!(address.host_port())).collect();
        if !replicas.iter().any(|replica| servers.contains(replica)) {
            servers.splice(..0, replicas);
        }
    }
    if config == before {
        return Ok(value_of(&printed, "untried").is_some());
    }

    output::say(format!("{}: changing the agent's settings", machine.address));
    let content = format!("{config:#}\n");
    // A broken connection ends the input early.
    let write = format!(
        "cp -p {CONFIG} {CONFIG}.new; cat >{CONFIG}.new; [ $(wc -c <{CONFIG}.new) -eq {} ]; sync {CONFIG}.new\n\
         [ -e {PREVIOUS} ] || ln {CONFIG} {PREVIOUS}; mv {CONFIG}.new {CONFIG}",
        content.len()
    );
    machine.run("store the agent's settings", &write, content.as_bytes()).await?;
    Ok(true)
}
