//! The `palisade service` and `palisade bundle` commands.

use palisade_contract::cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup};
use serde_json::Value;

fn ports(record: &Value) -> String {
    let port = |(name, number): (&String, &Value)| match number.as_u64() {
        Some(number) => format!("{name}={number}"),
        None => name.clone(),
    };
    record["ports"].as_object().into_iter().flatten().map(port).collect::<Vec<_>>().join(",")
}

pub(crate) fn service() -> CliGroup {
    let tenant = || CliArg::flag("tenant", "The tenant").value_name("NAME");
    let list = CliCommand::new("ls", "services.list").about("List services").alias("list");
    let show = CliCommand::new("show", "services.get")
        .about("List the endpoints of a service")
        .alias("get")
        .args([
            CliArg::positional("service", "The workload's name, or a name that it provides"),
            tenant(),
        ])
        .rows(|record| record["endpoints"].as_array().cloned().unwrap_or_default())
        .columns([
            CliColumn::text("INSTANCE", "/instance"),
            CliColumn::text("ADDRESS", "/address"),
            CliColumn::new("PORTS", Cell::Computed(ports)),
            CliColumn::text("NODE", "/node").wide(),
        ]);
    let pins = CliCommand::new("pins", "pins.list").about("List pins").args([]).columns([
        CliColumn::text("NODE", "/node"),
        CliColumn::text("PROVISION", "/provision"),
        CliColumn::text("FROM", "/from"),
    ]);
    CliGroup::new("service")
        .about("List services and their endpoints")
        .alias("services")
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("ENDPOINTS", "/listed"),
            CliColumn::new("PORTS", Cell::Computed(ports)),
            CliColumn::new("PROVIDES", Cell::List("/provides")),
        ])
        .command(list.args([tenant()]))
        .command(show)
        .command(pins)
}

pub(crate) fn bundle() -> CliGroup {
    let name = || CliArg::positional("bundle", "The bundle's name");
    let target = || {
        [
            name(),
            CliArg::flag("node", "One node").value_name("NAME"),
            CliArg::flag("labels", "Every node with this label; can be repeated")
                .long("label")
                .value_name("KEY=VALUE"),
            CliArg::switch("all", "Every node"),
        ]
    };
    let set = CliArg::flag("settings", "The value of a setting; can be repeated");
    let outcome = || {
        [
            CliColumn::text("BUNDLE", "/name"),
            CliColumn::text("NODES", "/nodes"),
            CliColumn::text("MESSAGE", "/message"),
        ]
    };
    let apply = CliCommand::new("apply", "bundles.apply").about("Create or update a bundle");
    let list = CliCommand::new("ls", "bundles.list").about("List bundles").alias("list");
    let show = CliCommand::new("show", "bundles.get").about("Show a bundle").alias("get");
    let remove = CliCommand::new("rm", "bundles.remove").about("Delete bundles").alias("remove");
    let assign = CliCommand::new("assign", "bundles.assign").about("Put a bundle on nodes");
    let unassign = CliCommand::new("unassign", "bundles.unassign").about("Remove an assignment");
    CliGroup::new("bundle")
        .about("Manage bundles: files and programs for hosts")
        .alias("bundles")
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::new("PROVIDES", Cell::List("/provides")),
            CliColumn::new("REQUIRES", Cell::List("/requires")),
            CliColumn::new("ASSIGNED", Cell::List("/assigned")),
        ])
        .command(apply.args([]).file().done("applied"))
        .command(list.args([]))
        .command(show.args([name()]))
        .command(remove.args([CliArg::each("bundle", "The bundle's name")]).done("deleted"))
        .command(
            assign
                .args(target())
                .args([set.long("set").value_name("KEY=VALUE")])
                .columns(outcome()),
        )
        .command(unassign.args(target()).columns(outcome()))
}
