//! What `cluster upgrade` checks first: that every machine runs a release from which it can upgrade.

use palisade_client::{Client, typed::Request};
use palisade_contract::{Endpoint, Page, api::ClusterStatus};
use palisade_inventory::api::{LIST_NODES, NodeResponse};
use palisade_values::release::{OLDEST, Peer, is_too_old};
use palisade_vps::api::{LIST_POOLS, ProviderPoolRecord};

use crate::output::{self, Exit, Failure, Outcome};

/// Checks the replicas in a cluster's status and the connected agents, and warns of pools that pin a binary.
///
/// # Errors
/// One of them is too old. An agent that is not connected passes, because `--apply` is its way back.
pub async fn check(client: &Client, status: &ClusterStatus) -> Outcome {
    let nodes = Box::pin(list_if_allowed(client, LIST_NODES)).await?;
    refuse_too_old(status, &nodes)?;

    let pools = Box::pin(list_if_allowed(client, LIST_POOLS)).await?;
    for warning in pools.iter().filter_map(pinned_binary) {
        output::warn(output::Harmless, warning);
    }
    Ok(())
}

/// The list is empty if the cluster has no such module, or if the user may read only the cluster's status.
async fn list_if_allowed<I: Default, T>(
    client: &Client,
    list: Endpoint<I, Page<T>>,
) -> Outcome<Vec<T>> {
    match client.records(Request::new(list, &I::default())?).await {
        Err(error) if error.is("NOT_FOUND") || error.is("ACCESS_DENIED") => Ok(Vec::new()),
        listed => Ok(listed?.into_iter().map(|record| record.value).collect()),
    }
}

fn refuse_too_old(status: &ClusterStatus, nodes: &[NodeResponse]) -> Outcome {
    let mut problems = Vec::new();
    for member in &status.members {
        if let Some(version) = member.version.as_deref().filter(|version| is_too_old(version)) {
            problems.push(Peer::Replica(member.id).problem(Some(version)));
        }
    }
    for NodeResponse { node, .. } in nodes {
        let version = node.agent_version.as_str();
        if node.status.replica.is_some() && !version.is_empty() && is_too_old(version) {
            problems.push(Peer::Agent(&node.name).problem(Some(version)));
        }
    }

    if problems.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Exit::Conflict, problems.join("\n")).hint(format!(
        "upgrade each such machine to {OLDEST} first: run `palisade cluster upgrade --apply` with the CLI of {OLDEST}"
    )))
}

/// The cluster cannot tell the release of that binary, so every such pool gets a warning.
fn pinned_binary(pool: &ProviderPoolRecord) -> Option<String> {
    let url = &pool.spec.bootstrap.as_ref()?.binary_url;
    let name = &pool.name;
    Some(format!(
        "provider pool {name} installs {url}; if that is older than {OLDEST}, the machines that it rents \
         cannot join: renew `bootstrap.binaryUrl` and `bootstrap.sha256` with `palisade provider-pool apply`"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::samples::sample;

    fn status(version: &str) -> ClusterStatus {
        sample(json!({"members": [{"id": 1, "version": OLDEST}, {"id": 2, "version": version}]}))
    }

    #[test]
    fn an_old_replica_or_connected_agent_stops_the_upgrade() {
        let connected = json!({"name": "a", "agentVersion": "0.1.0", "status": {"replica": 1}});
        let off = json!({"name": "b", "agentVersion": "0.6.0", "status": {}});

        let replica = refuse_too_old(&status("0.6.0"), &[]).unwrap_err();
        assert!(replica.detail.starts_with("replica 2 runs 0.6.0"), "{}", replica.detail);
        let agent = refuse_too_old(&status(OLDEST), &[sample(connected)]).unwrap_err();
        assert!(agent.detail.starts_with("the agent of node a runs 0.1.0"), "{}", agent.detail);
        assert!(refuse_too_old(&status(OLDEST), &[sample(off)]).is_ok());
    }

    #[test]
    fn a_pool_is_listed_if_it_installs_a_binary() {
        let bootstrap = json!({"binaryUrl": "https://files.test/palisade"});
        let warning =
            pinned_binary(&sample(json!({"name": "workers", "spec": {"bootstrap": bootstrap}})));
        assert!(warning.unwrap().contains("workers installs https://files.test/palisade"));
        assert_eq!(pinned_binary(&sample(json!({"name": "manual", "spec": {}}))), None);
    }
}
