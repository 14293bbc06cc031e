//! The command `metal`.

use palisade_contract::cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup, CliWait, Progress};
use palisade_provider::http::text;
use serde_json::Value;

fn settled(machine: &Value) -> Progress {
    match (text(machine, "/operation"), text(machine, "/message")) {
        ("", "") => Progress::Done,
        ("", message) => Progress::Failed(message.to_owned()),
        (operation, "") => Progress::Waiting(operation.to_owned()),
        (operation, message) => Progress::Waiting(format!("{operation}: {message}")),
    }
}

fn columns() -> [CliColumn; 10] {
    [
        CliColumn::text("NAME", "/name"),
        CliColumn::text("TENANT", "/tenant"),
        CliColumn::new("STATE", Cell::Status("/state", "/reason")),
        CliColumn::text("POWER", "/power"),
        CliColumn::new("OBSERVED", Cell::Age("/observedAt")),
        CliColumn::text("SITE", "/spec/site"),
        CliColumn::text("UUID", "/uuid"),
        CliColumn::text("MODEL", "/model").wide(),
        CliColumn::text("BMC", "/spec/bmc/url").wide(),
        CliColumn::text("MESSAGE", "/message").wide(),
    ]
}

pub(crate) fn group() -> CliGroup {
    let name = || CliArg::positional("name", "The machine's name");
    let tenant = || CliArg::flag("tenant", "The tenant that owns the machine").value_name("NAME");
    let wait = |started| CliWait::new("show", settled).started(started);
    let change = |command, method, started| {
        CliCommand::new(command, method).args([name(), tenant()]).wait(wait(started))
    };
    let apply = CliCommand::new("apply", "metal.apply").args([]).file().done("applied");
    CliGroup::new("metal")
        .about("Register and power physical machines through Redfish")
        .columns(columns())
        .command(apply.wait(wait("is being identified")))
        .command(CliCommand::new("ls", "metal.list").alias("list").args([tenant()]))
        .command(CliCommand::new("show", "metal.get").alias("get").args([name(), tenant()]))
        .command(change("status", "metal.refresh", "is being read").columns(columns()))
        .command(change("on", "metal.powerOn", "is powering on").done("powered on"))
        .command(
            change("off", "metal.powerOff", "is powering off")
                .args([CliArg::switch("force", "Cut the power instead of shutting down")])
                .done("powered off"),
        )
        .command(change("cycle", "metal.powerCycle", "is power cycling").done("power cycled"))
        .command(
            change("network-boot", "metal.networkBoot", "is being set to network boot")
                .done("boots from the network next"),
        )
        .command(change("retire", "metal.retire", "is retiring").done("retired"))
        .command(
            CliCommand::new("rm", "metal.remove")
                .alias("remove")
                .args([
                    name(),
                    CliArg::switch(
                        "disksErased",
                        "Confirm that its disks hold no data, so that any owner may get it next",
                    ),
                ])
                .done("deleted"),
        )
}
