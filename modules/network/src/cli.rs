//! The `palisade network` commands.

use palisade_contract::cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup, CliWait, Progress};
use serde_json::Value;

fn items(record: &Value, field: &str) -> Vec<Value> {
    record[field].as_array().cloned().unwrap_or_default()
}

fn joined(record: &Value, field: &str, separator: &str) -> String {
    items(record, field).iter().filter_map(Value::as_str).collect::<Vec<_>>().join(separator)
}

/// Waits for the probes, and fails on any problem. Without a usable node, the nodes' own problems count.
pub(crate) fn checked(network: &Value) -> Progress {
    if let Some(nodes) = network["checking"].as_u64().filter(|nodes| *nodes > 0) {
        return Progress::Waiting(format!("nodes that are still probing their peers: {nodes}"));
    }
    let (mut problems, nodes) = (joined(network, "problems", "\n  "), items(network, "nodes"));
    if problems.is_empty() && nodes.iter().all(|node| node["usable"] != true) {
        let describe = |node: &Value| {
            format!("{}: {}", node["name"].as_str().unwrap_or("?"), joined(node, "problems", "; "))
        };
        problems = nodes.iter().map(describe).collect::<Vec<_>>().join("\n  ");
    }
    match problems.is_empty() {
        true => Progress::Done,
        false => Progress::Failed(format!("the network has problems:\n  {problems}")),
    }
}

fn port_tested(network: &Value) -> Progress {
    match network["portFailure"].as_str() {
        Some(why) => Progress::Failed(why.to_owned()),
        None if network["previousPort"].is_null() => Progress::Done,
        None => Progress::Waiting(format!("the nodes are testing port {}", network["port"])),
    }
}

fn node_table(command: CliCommand) -> CliCommand {
    command.rows(|record| items(record, "nodes")).columns([
        CliColumn::text("NODE", "/name"),
        CliColumn::new("USABLE", Cell::YesNo("/usable")),
        CliColumn::text("ADDRESS", "/address"),
        CliColumn::new("SUBNETS", Cell::Computed(|node| joined(node, "subnets", ","))),
        CliColumn::text("INSTANCES", "/instances"),
        CliColumn::text("WIREGUARD", "/wireguard"),
        CliColumn::text("MTU", "/mtu").wide(),
        CliColumn::new("PROBLEM", Cell::Computed(|node| joined(node, "problems", "; "))),
    ])
}

/// The pairs, and then the nodes that cannot be in any.
fn check_rows(network: &Value) -> Vec<Value> {
    let unusable = items(network, "nodes").into_iter().filter(|node| node["usable"] != true);
    let unusable = unusable.map(|node| {
        let message = joined(&node, "problems", "; ");
        serde_json::json!({ "from": node["name"], "state": "unusable", "message": message })
    });
    items(network, "pairs").into_iter().chain(unusable).collect()
}

pub(crate) fn group() -> CliGroup {
    let enable = CliCommand::new("enable", "network.enable")
        .about("Turn the network on, or change the settings that you name")
        .args([
            CliArg::flag("range", "Its addresses [default: 10.208.0.0/12, unless that is in use]")
                .value_name("CIDR"),
            CliArg::flag("port", "The UDP port of WireGuard [default: 51820]").value_name("PORT"),
            CliArg::flag("mtu", "The MTU of containers; 0 lets each node choose [default: 0]")
                .value_name("BYTES"),
        ])
        .wait(CliWait::new("show", port_tested).help("Do not wait for the test of a new port"));
    let disable = CliCommand::new("disable", "network.disable")
        .about("Turn the network off, and remove its rules and devices from the nodes")
        .args([])
        .columns([CliColumn::new("ENABLED", Cell::YesNo("/enabled"))]);
    let status =
        CliCommand::new("status", "network.get").about("List the nodes and their problems");
    let check = CliCommand::new("check", "network.check")
        .about("Test each pair of nodes that should talk, with full-size packets")
        .args([])
        .rows(check_rows)
        .columns([
            CliColumn::text("FROM", "/from"),
            CliColumn::text("TO", "/to"),
            CliColumn::text("STATE", "/state"),
            CliColumn::text("ENDPOINT", "/endpoint"),
            CliColumn::text("MTU", "/mtu"),
            CliColumn::new("NAT", Cell::YesNo("/nat")),
            CliColumn::text("PROBLEM", "/message"),
        ])
        .wait(CliWait::new("show", checked).help("Do not wait for the probes"));
    let addresses = CliCommand::new("addresses", "addresses.list")
        .kind("address")
        .about("List the addresses of workloads and their instances")
        .args([CliArg::flag("tenant", "The tenant").value_name("NAME")])
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::text("ADDRESS", "/id"),
            CliColumn::text("NODE", "/node"),
            CliColumn::new("READY", Cell::YesNo("/ready")),
            CliColumn::text("TENANT", "/tenant"),
        ]);
    CliGroup::new("network")
        .about("Set up and test the private network between containers")
        .command(node_table(enable))
        .command(disable)
        .command(node_table(status.args([])))
        .command(CliCommand::new("show", "network.get").about("Show the settings").args([]))
        .command(check)
        .command(addresses)
}
