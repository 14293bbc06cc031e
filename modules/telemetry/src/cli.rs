//! The `palisade telemetry` commands.

use std::{fs::File, io::Read};

use palisade_contract::cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup};
use serde_json::Value;

use crate::logs::{CA_BYTES_MAX, check_ca};

fn applies_to(rule: &Value) -> String {
    let labels = rule["selector"].as_array().into_iter().flatten().filter_map(Value::as_str);
    match (rule["node"].as_str(), labels.collect::<Vec<_>>().join(",")) {
        (Some(node), _) => format!("node/{node}"),
        (None, labels) if labels.is_empty() => "all nodes".to_owned(),
        (None, labels) => labels,
    }
}

fn retention(record: &Value) -> String {
    let exact = |seconds: u64| palisade_values::duration::exact(seconds.saturating_mul(1000));
    record["logRetentionSeconds"].as_u64().map_or_else(|| "-".to_owned(), exact)
}

/// It is checked here too, so that a private key is never sent.
fn ca_file(path: &str) -> Result<Value, String> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(CA_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
        .map_err(|error| format!("cannot read the file: {error}"))?;
    let pem = String::from_utf8_lossy(&bytes);
    check_ca(&pem).map_err(|why| format!("the file {why}"))?;
    Ok(pem.into())
}

fn log_flags() -> [CliArg; 7] {
    let retention = "How long nodes keep instances' logs, from 1h to 30d; without a rule, 7d";
    let budget =
        "Disk space for instances' logs on each node, at least 64MiB; without a rule, 2GiB";
    let url = "Send instances' logs to https://… or http://… (OTLP), to syslog+tls://…, syslog+tcp://… or \
               syslog+udp://…, or `off`";
    [
        CliArg::flag("logRetentionSeconds", retention).long("log-retention").seconds(),
        CliArg::flag("logBudgetBytes", budget).long("log-budget").size(),
        CliArg::flag("shipLogs", url).value_name("URL"),
        CliArg::flag(
            "shipCa",
            "Trust these certificates for the receiver, instead of the system's",
        )
        .file(ca_file),
        CliArg::flag("shipAuthSecret", "The secret that holds the Authorization header for OTLP")
            .value_name("NAME"),
        CliArg::flag("shipAuthHeader", "Send that secret in this header instead")
            .value_name("NAME"),
        CliArg::flag(
            "shipHeaders",
            "Another header for OTLP, which is not secret; can be repeated",
        )
        .long("ship-header")
        .value_name("NAME=VALUE"),
    ]
}

pub(crate) fn group() -> CliGroup {
    let settings = || {
        [CliColumn::text("LOG-LEVEL", "/logLevel"), CliColumn::text("METRICS", "/metricsAddress")]
    };
    let logs = || {
        [
            CliColumn::new("LOG-RETENTION", Cell::Computed(retention)),
            CliColumn::new("LOG-BUDGET", Cell::Size("/logBudgetBytes")),
            CliColumn::text("SHIP-LOGS", "/shipLogs"),
        ]
    };
    let rule = || {
        let own = [
            CliColumn::text("NAME", "/name"),
            CliColumn::new("APPLIES-TO", Cell::Computed(applies_to)),
            CliColumn::text("NODES", "/nodes"),
        ];
        own.into_iter().chain(settings()).chain(logs())
    };
    let address = "Where agents serve metrics: PORT on the node's address, IP:PORT or `off`";
    let set = CliCommand::new("set", "telemetry.set")
        .about("Create or replace a rule; it applies to all nodes unless you select some")
        .args(
            [
                CliArg::positional("name", "A name for the rule").value_name("RULE"),
                CliArg::flag("logLevel", "error, warn, info, debug or trace").value_name("LEVEL"),
                CliArg::flag("metricsAddress", address).value_name("ADDRESS"),
                CliArg::flag("selector", "Only nodes with this label; can be repeated")
                    .value_name("KEY=VALUE"),
                CliArg::flag("node", "Only this node").value_name("NAME"),
            ]
            .into_iter()
            .chain(log_flags()),
        );
    let list = CliCommand::new("ls", "telemetry.list").about("List rules").alias("list").args([]);
    let nodes = CliCommand::new("nodes", "telemetry.nodes")
        .kind("node")
        .about("List the settings that the rules give each node")
        .args([])
        .columns([CliColumn::text("NODE", "/name")])
        .columns(settings())
        .columns([CliColumn::new("RULES", Cell::List("/rules"))])
        .columns(logs());
    let remove = CliCommand::new("rm", "telemetry.remove")
        .about("Remove rules")
        .alias("remove")
        .args([CliArg::each("name", "The rule's name").value_name("RULE")])
        .done("removed");
    CliGroup::new("telemetry")
        .about("Configure agents' logging, metrics and log shipping")
        .columns(rule())
        .command(set.columns(rule()))
        .command(list)
        .command(nodes)
        .command(remove)
}
