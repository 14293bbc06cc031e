//! The `palisade role` and `palisade binding` commands.

use palisade_contract::cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup};

pub(crate) fn role() -> CliGroup {
    let name = || CliArg::positional("role", "Its name");
    let actions = |help| CliArg::flag("actions", help).long("action");
    let description = || CliArg::flag("description", "What it is for");
    let list = CliCommand::new("ls", "roles.list")
        .about("List roles, those that are built in too")
        .alias("list")
        .args([])
        .server_order();
    let show = CliCommand::new("show", "roles.get")
        .about("Show one role with all that it allows")
        .alias("get")
        .args([name()]);
    let create = CliCommand::new("create", "roles.create").about("Make a role").args([
        CliArg::positional("name", "What to call it"),
        actions("What it allows, such as compute:workloads:scale; may be repeated").required(),
        description(),
    ]);
    let update = CliCommand::new("update", "roles.update")
        .about("Change what a role allows, for whoever holds it")
        .args([
            name().value_name("NAME"),
            actions("What it allows from now on, all of it; may be repeated")
                .required_unless("description"),
            description(),
        ])
        .if_match("Only at this revision of it, as `-o json` shows it");
    let remove = CliCommand::new("rm", "roles.remove")
        .about("Remove roles that nobody holds")
        .alias("remove")
        .args([CliArg::each("role", "Names")]);
    CliGroup::new("role")
        .about("What can be held: sets of actions")
        .alias("roles")
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::new("BUILT IN", Cell::YesNo("/builtIn")),
            CliColumn::new("ACTIONS", Cell::Count("/actions")).narrow(),
            CliColumn::new("ACTIONS", Cell::List("/actions")).wide(),
            CliColumn::text("DESCRIPTION", "/description"),
        ])
        .command(list.at())
        .command(show.at())
        .command(create.done("created"))
        .command(update.done("changed"))
        .command(remove.done("removed"))
}

pub(crate) fn binding() -> CliGroup {
    let list =
        CliCommand::new("ls", "roleBindings.list").about("List bindings").alias("list").args([
            CliArg::flag("tenant", "Only those in this tenant"),
            CliArg::flag("principal", "Only those of this principal"),
            CliArg::flag("role", "Only those of this role"),
        ]);
    let show = CliCommand::new("show", "roleBindings.get")
        .about("Show one binding")
        .alias("get")
        .args([CliArg::positional("binding", "Its id")]);
    let tenant =
        "On whose things [default: its own tenant's; for one that belongs to none, everybody's]";
    let create = CliCommand::new("create", "roleBindings.create")
        .about("Let a principal hold a role")
        .args([
            CliArg::positional("principal", "Who is to hold it"),
            CliArg::positional("role", "The role"),
            CliArg::flag("tenant", tenant),
        ]);
    let remove = CliCommand::new("rm", "roleBindings.remove")
        .about("Take roles from principals, at once")
        .alias("remove")
        .args([CliArg::each("binding", "Ids, such as ci.operator.acme")]);
    CliGroup::new("binding")
        .about("Who holds which role where")
        .alias("bindings")
        .columns([
            CliColumn::text("PRINCIPAL", "/principal"),
            CliColumn::text("ROLE", "/role"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::new("AGE", Cell::Age("/createdAt")),
            CliColumn::text("BY", "/createdBy"),
            CliColumn::text("ID", "/id"),
        ])
        .command(list.at())
        .command(show.at())
        .command(create.done("created"))
        .command(remove.done("removed"))
}
