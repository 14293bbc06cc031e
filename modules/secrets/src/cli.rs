//! The subcommands of `palisade secret` that only call one method.

use palisade_contract::cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup};

pub(crate) fn group() -> CliGroup {
    let tenant = |help| CliArg::flag("tenant", help);
    let list = CliCommand::new("ls", "secrets.list")
        .about("List secrets, without their values")
        .alias("list")
        .args([tenant("Only secrets of this tenant")])
        .server_order();
    let show = CliCommand::new("show", "secrets.get")
        .about("Show a secret, without its value")
        .alias("get")
        .args([
            CliArg::positional("secret", "Secret name, or TENANT/NAME"),
            tenant("Tenant that owns the secret"),
        ]);
    let remove = CliCommand::new("rm", "secrets.remove")
        .about("Remove secrets that are not in use")
        .alias("remove")
        .args([
            CliArg::each("secret", "Secret names, or TENANT/NAME"),
            tenant("Tenant that owns the secrets"),
            CliArg::switch(
                "force",
                "Also remove a secret that a step of an unfinished job will need",
            ),
        ]);
    CliGroup::new("secret")
        .built_in()
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("VERSION", "/version"),
            CliColumn::text("BYTES", "/bytes"),
            CliColumn::text("SET", "/setAt"),
            CliColumn::new("USED BY", Cell::List("/usedBy")),
            CliColumn::text("KEY", "/keyVersion").wide(),
            CliColumn::text("BY", "/setBy").wide(),
            CliColumn::text("CONTROL PLANE ONLY", "/controlPlaneOnly").wide(),
        ])
        .command(list.at())
        .command(show.at())
        .command(remove.no_wait().done("removed"))
}
