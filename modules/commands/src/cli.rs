//! The `palisade command` commands.

use palisade_contract::{
    cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup, from_record},
    command::CommandRecord,
};

pub(crate) fn command() -> CliGroup {
    let states = "Only commands in this state: held, pending, sent, running, succeeded, failed, timed_out, expired or \
         cancelled";
    let list = CliCommand::new("ls", "commands.list")
        .about("List active and recently finished commands")
        .alias("list")
        .args([
            CliArg::flag("node", "Only commands for this node").value_name("NAME"),
            CliArg::flag("kind", "Only commands of this kind"),
            CliArg::flag("state", states),
            CliArg::tenant(),
        ]);
    let show = CliCommand::new("show", "commands.get")
        .about("Show a command")
        .alias("get")
        .args([CliArg::positional("command", "Command ID"), CliArg::tenant()]);
    let cancel = CliCommand::new("cancel", "commands.cancel")
        .about("Cancel commands that have not been sent yet")
        .args([CliArg::each("command", "Command IDs"), CliArg::tenant()]);
    let node = Cell::Computed(|one| from_record(one, CommandRecord::node_label));
    let result = Cell::Computed(|one| from_record(one, CommandRecord::result_line));
    CliGroup::new("command")
        .about("Inspect one-off commands sent to agents")
        .alias("commands")
        .name_at("/id")
        .columns([
            CliColumn::text("ID", "/id"),
            CliColumn::new("NODE", node),
            CliColumn::text("KIND", "/kind"),
            CliColumn::text("LANE", "/lane"),
            CliColumn::text("STATE", "/state"),
            CliColumn::new("AGE", Cell::Age("/createdAt")),
            CliColumn::new("RESULT", result),
            CliColumn::text("SENT", "/sent").wide(),
            CliColumn::text("BY", "/createdBy").wide(),
            CliColumn::text("KEY", "/key").wide(),
        ])
        .command(list.at())
        .command(show.at())
        .command(cancel.done("cancelled"))
}
