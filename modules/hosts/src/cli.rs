//! The `palisade host-config` commands.

use palisade_contract::cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup, CliWait, Progress};
use serde_json::Value;

fn applied(record: &Value) -> String {
    format!("{}/{}", record["applied"], record["nodes"])
}

fn message(record: &Value) -> String {
    let texts = [&record["message"], &record["problems"][0]].map(Value::as_str);
    texts.into_iter().flatten().find(|text| !text.is_empty()).unwrap_or("-").to_owned()
}

fn progress(record: &Value) -> Progress {
    match record["state"].as_str() {
        Some("done") => Progress::Done,
        Some("halted") => Progress::Failed(format!("the change has halted: {}", message(record))),
        _ => {
            let why = record["message"].as_str().filter(|text| !text.is_empty());
            let why = why.map(|why| format!("; {why}")).unwrap_or_default();
            Progress::Waiting(format!("applied on {} nodes{why}", applied(record)))
        }
    }
}

pub(crate) fn group() -> CliGroup {
    let named = |command, method| {
        CliCommand::new(command, method).args([CliArg::positional("pool", "The pool")])
    };
    let wait = || CliWait::new("show", progress).started("is being changed");
    let apply = CliCommand::new("apply", "hostConfigs.apply").args([]).file();
    CliGroup::new("host-config")
        .about("Set the sysctls, kernel modules, files and systemd units of a pool's nodes")
        .alias("host-configs")
        .columns([
            CliColumn::text("POOL", "/name"),
            CliColumn::text("STATE", "/state"),
            CliColumn::new("APPLIED", Cell::Computed(applied)),
            CliColumn::new("MESSAGE", Cell::Computed(message)),
        ])
        .command(apply.done("applied").wait(wait()))
        .command(CliCommand::new("ls", "hostConfigs.list").alias("list").args([]))
        .command(named("show", "hostConfigs.get").alias("get"))
        .command(named("retry", "hostConfigs.retry").done("applied").wait(wait()))
        .command(named("rm", "hostConfigs.remove").alias("remove").done("removed").wait(wait()))
}
