//! The `palisade telemetry` commands.

use palisade_contract::cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup};
use serde_json::Value;

fn applies_to(rule: &Value) -> String {
    let labels = rule["selector"].as_array().into_iter().flatten().filter_map(Value::as_str);
    match (rule["node"].as_str(), labels.collect::<Vec<_>>().join(",")) {
        (Some(node), _) => format!("node/{node}"),
        (None, labels) if labels.is_empty() => "all nodes".to_owned(),
        (None, labels) => labels,
    }
}

pub(crate) fn group() -> CliGroup {
    let settings = || {
        [CliColumn::text("LOG-LEVEL", "/logLevel"), CliColumn::text("METRICS", "/metricsAddress")]
    };
    let rule = || {
        let own = [
            CliColumn::text("NAME", "/name"),
            CliColumn::new("APPLIES-TO", Cell::Computed(applies_to)),
            CliColumn::text("NODES", "/nodes"),
        ];
        own.into_iter().chain(settings())
    };
    let address = "Where agents serve metrics: PORT on the node's address, IP:PORT or `off`";
    let set = CliCommand::new("set", "telemetry.set")
        .about("Create or replace a rule; it applies to all nodes unless you select some")
        .args([
            CliArg::positional("name", "A name for the rule").value_name("RULE"),
            CliArg::flag("logLevel", "error, warn, info, debug or trace").value_name("LEVEL"),
            CliArg::flag("metricsAddress", address).value_name("ADDRESS"),
            CliArg::flag("selector", "Only nodes with this label; can be repeated")
                .value_name("KEY=VALUE"),
            CliArg::flag("node", "Only this node").value_name("NAME"),
        ]);
    let list = CliCommand::new("ls", "telemetry.list").about("List rules").alias("list").args([]);
    let nodes = CliCommand::new("nodes", "telemetry.nodes")
        .about("List the settings that the rules give each node")
        .args([])
        .columns([CliColumn::text("NODE", "/name")])
        .columns(settings())
        .columns([CliColumn::new("RULES", Cell::List("/rules"))]);
    let remove = CliCommand::new("rm", "telemetry.remove")
        .about("Remove rules")
        .alias("remove")
        .args([CliArg::each("name", "The rule's name").value_name("RULE")])
        .done("removed");
    CliGroup::new("telemetry")
        .about("Set the log level and metrics address of agents")
        .columns(rule())
        .command(set.columns(rule()))
        .command(list)
        .command(nodes)
        .command(remove)
}
