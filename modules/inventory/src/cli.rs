//! The subcommands of `palisade node` and `palisade join-token` that only call one method.

use palisade_contract::{
    cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup, from_record},
    secrets::token_id,
};

use crate::api::TokenRecord;

pub(crate) fn node() -> CliGroup {
    let nodes = || [CliArg::each("node", "Names or IDs"), CliArg::tenant()];
    let cordon = CliCommand::new("cordon", "nodes.cordon")
        .about("Stop scheduling new instances on nodes")
        .args(nodes());
    let readmit = CliCommand::new("readmit", "nodes.readmit")
        .about("Let nodes return after an absence longer than `nodeAbsenceMax`, or after a restore")
        .args(nodes());
    let force =
        "Remove a node even if it has instances or volumes; they stay on the machine, unmanaged";
    let remove = CliCommand::new("rm", "nodes.remove")
        .about("Remove nodes from the cluster")
        .alias("remove")
        .args(nodes())
        .args([CliArg::switch("force", force)]);
    CliGroup::new("node")
        .built_in()
        .alias("nodes")
        .name_at("/name")
        .id_when(|node| node["status"]["phase"] == "retired")
        .command(cordon.done("cordoned"))
        .command(readmit.done("readmitted"))
        .command(remove.no_wait().done("removed"))
}

pub(crate) fn join_token() -> CliGroup {
    let list = CliCommand::new("ls", "joinTokens.list")
        .about("List join tokens")
        .alias("list")
        .args([CliArg::tenant()])
        .server_order();
    let tokens = CliArg::each("token", "Token IDs or whole tokens (only the ID is sent)")
        .parser(|given| Ok(token_id(given.strip_prefix("token/").unwrap_or(given)).into()));
    let remove = CliCommand::new("rm", "joinTokens.revoke")
        .about("Revoke join tokens")
        .alias("revoke")
        .alias("remove")
        .args([tokens, CliArg::tenant()]);
    CliGroup::new("join-token")
        .built_in()
        .alias("join-tokens")
        .name_at("/id")
        .columns([
            CliColumn::text("ID", "/id"),
            CliColumn::text("POOL", "/pool"),
            CliColumn::text("STATUS", "/status"),
            CliColumn::new("USED", Cell::Computed(|token| from_record(token, used))),
            CliColumn::new("EXPIRES", Cell::Until("/expiresAt")),
            CliColumn::new("AGE", Cell::Age("/createdAt")),
            CliColumn::text("BY", "/createdBy"),
        ])
        .command(list.kind("token"))
        .command(remove.kind("token").done("revoked"))
}

fn used(token: &TokenRecord) -> String {
    format!("{}/{}", token.nodes.len(), token.uses)
}
