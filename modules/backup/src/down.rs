//! The finding for servers that are down, with the steps that bring everything back.

use std::collections::BTreeSet;

use palisade_contract::{
    Context, Finding, Result, Severity, doctor::SERVERS_DOWN, node::Node,
    released_text::down_contents, risks::abridged,
};
use palisade_state::View;
use palisade_volumes::LostData;

use super::servers::{self, Down, Replica};

/// If more nodes are lost, the cause is hardly the machines, and the steps would fill pages.
const NODES_MAX: usize = 10;

pub(super) fn finding(cx: &Context, view: &View) -> Result<Option<Finding>> {
    let (nodes, replicas) = (servers::nodes(cx, view)?, Replica::all(cx, view));
    let down = Down::among(&nodes, &replicas);
    if (down.nodes.is_empty() && down.replicas.is_empty()) || down.nodes.len() > NODES_MAX {
        return Ok(None);
    }

    let ids = BTreeSet::from_iter(down.nodes.iter().map(|node| node.id.clone()));
    let data = LostData::read(cx, view, &ids)?;

    let mut steps = vec![
        "Check the power and the network, and read `journalctl -u 'palisade*'` there. If the server returns, so does \
         everything on it. Continue only if it is gone for good."
            .to_owned(),
    ];
    steps.extend(data.promotions());
    if !down.nodes.is_empty() {
        let names = Vec::from_iter(down.nodes.iter().map(|node| node.name.as_str())).join(" ");
        steps.push(format!("Remove it: run `palisade node rm --force {names}`."));
    }
    let was_recovered = cx.store.status().epoch > 0;
    steps.extend(replacement(&down, &nodes, &replicas, was_recovered));
    steps.extend(down.nodes.iter().filter_map(|node| labels(node)));
    steps.extend(data.restores());
    if !down.nodes.is_empty() {
        steps.push(
            "If DNS records or clients have the old server's address, change them. `palisade instance ls` shows where \
             the published ports are now."
                .to_owned(),
        );
    }
    steps.push("Check the result: run `palisade doctor --production`.".to_owned());

    let names = names(&down);
    Ok(Some(Finding {
        check: SERVERS_DOWN.to_owned(),
        // A replica alone is a warning in `cluster.member-silent` too.
        severity: if down.nodes.is_empty() { Severity::Warning } else { Severity::Error },
        message: message(&names, &down, &data),
        fix: steps.join("\n"),
        count: Some(names.len() as u64),
    }))
}

/// A server has the name of its node, or else of its replica's host.
fn names(down: &Down<'_>) -> Vec<String> {
    let has_node = |replica: &Replica| down.nodes.iter().any(|node| replica.runs_on(&node.facts));
    let hosts = down.replicas.iter().filter(|replica| !has_node(replica));
    let nodes = down.nodes.iter().map(|node| node.name.clone());
    Vec::from_iter(BTreeSet::from_iter(nodes.chain(hosts.map(|replica| replica.host.clone()))))
}

fn message(names: &[String], down: &Down<'_>, data: &LostData) -> String {
    let servers = match names {
        [name] => format!("server {name} is down"),
        names => format!("servers {} are down", names.join(", ")),
    };
    let replicas = Vec::from_iter(down.replicas.iter().map(|replica| replica.id));
    let data = (!data.names().is_empty()).then(|| abridged(data.names()));
    servers + &down_contents(&replicas, data.as_deref())
}

/// The steps that put a new server in the place of each one that is down.
fn replacement(
    down: &Down<'_>,
    nodes: &[Node],
    replicas: &[Replica],
    was_recovered: bool,
) -> Vec<String> {
    let has_replica = |node: &Node| replicas.iter().any(|replica| replica.runs_on(&node.facts));
    let (plain, pooled): (Vec<&Node>, Vec<&Node>) = down
        .nodes
        .iter()
        .filter(|node| !has_replica(node))
        .partition(|node| node.pool == "default" && node.tenant.is_empty());

    let is_down = |replica: &Replica| down.replicas.iter().any(|other| other.id == replica.id);
    let alive = replicas.iter().filter(|replica| replica.is_voter && !is_down(replica));
    let mut arguments = Vec::from_iter(alive.map(|replica| format!("root@{}", replica.host)));
    let lost_voters = down.replicas.iter().filter(|replica| replica.is_voter).count();
    let new_count = lost_voters + plain.len();
    let voters = new_voters(replicas.len(), lost_voters, new_count, was_recovered);
    for number in 1..=new_count {
        let flag = if number > voters { "--node " } else { "" };
        let suffix = if new_count > 1 { format!("_{number}") } else { String::new() };
        arguments.push(format!("{flag}root@NEW_SERVER{suffix}"));
    }
    if !nodes.iter().any(has_replica) {
        arguments.push("--dedicated".to_owned());
    }

    let mut steps = Vec::new();
    if new_count > 0 {
        steps.push(format!(
            "Install a bare server in its place: run `palisade cluster install {}`. Write the servers as you did at \
             first, and repeat flags such as --voter and --allow-run.",
            arguments.join(" ")
        ));
    }
    for Node { pool, tenant, .. } in pooled {
        let owner = if tenant.is_empty() { String::new() } else { format!(" --tenant {tenant}") };
        steps.push(format!(
            "Unless pool {pool} rents its machines, join another: run `palisade join-token create --pool {pool}{owner}`."
        ));
    }
    steps.dedup();
    steps
}

/// How many of the new servers get a replica. `cluster recover` has removed the replicas of the servers that are down,
/// and so left a cluster of one.
fn new_voters(members: usize, lost_voters: usize, servers: usize, was_recovered: bool) -> usize {
    if was_recovered && members == 1 && servers >= 2 { 2 } else { lost_voters }
}

/// Specs can choose a node by its labels.
fn labels(node: &Node) -> Option<String> {
    let quote = palisade_provider::bootstrap::quote;
    let flags = node
        .labels
        .iter()
        .map(|(key, value)| format!(" --label {}", quote(&format!("{key}={value}"))));
    let flags = String::from_iter(flags);
    (!flags.is_empty()).then(|| {
        format!(
            "Give the successor of {} its labels: run `palisade node set NEW_NODE{flags}`.",
            node.name
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovered_cluster_returns_to_three_replicas() {
        assert_eq!(new_voters(1, 0, 2, true), 2);
        assert_eq!(new_voters(1, 0, 1, true), 0, "two replicas are no safer than one");
        assert_eq!(new_voters(1, 0, 2, false), 0, "it never had more than one");
        assert_eq!(new_voters(3, 1, 3, true), 1);
    }
}
