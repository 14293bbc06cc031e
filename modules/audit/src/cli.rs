//! The subcommand of `palisade audit` that only calls one method.

use palisade_contract::cli::{Cell, CliColumn, CliCommand, CliGroup};

pub(crate) fn audit() -> CliGroup {
    let signed =
        Cell::Computed(|one| if one["note"].is_string() { "yes" } else { "no" }.to_owned());
    let checkpoints = CliCommand::new("checkpoints", "audit.checkpoints")
        .about("List the signed checkpoints of the audit log")
        .kind("checkpoint")
        .empty("no checkpoints")
        .server_order()
        .columns([
            CliColumn::text("SIZE", "/size"),
            CliColumn::text("TIME", "/at"),
            CliColumn::new("SIGNED", signed),
            CliColumn::text("HEAD", "/head"),
        ]);
    CliGroup::new("audit").built_in().name_at("/id").command(checkpoints)
}
