//! The `palisade role` and `palisade binding` commands, and those of `api-token` and `principal` that only call one method.

use palisade_contract::{
    cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup, from_record},
    secrets::token_id,
};

use crate::api::{Held, PrincipalRecord, TokenRecord};

pub(crate) fn role() -> CliGroup {
    let name = || CliArg::positional("role", "Role name");
    let actions = |help| CliArg::flag("actions", help).long("action");
    let description = || CliArg::flag("description", "What the role is for");
    let list = CliCommand::new("ls", "roles.list")
        .about("List built-in and custom roles")
        .alias("list")
        .args([])
        .server_order();
    let show = CliCommand::new("show", "roles.get")
        .about("Show a role and the actions that it allows")
        .alias("get")
        .args([name()]);
    let create = CliCommand::new("create", "roles.create").about("Create a role").args([
        CliArg::positional("name", "Role name"),
        actions("Action to allow, such as compute:workloads:scale; may be repeated").required(),
        description(),
    ]);
    let update = CliCommand::new("update", "roles.update")
        .about("Update a role; the change applies to everyone who has it")
        .args([
            name().value_name("NAME"),
            actions("Action to allow; may be repeated, and replaces the current list")
                .required_unless("description"),
            description(),
        ])
        .if_match("Apply only if the record is at this revision, as shown by `-o json`");
    let remove = CliCommand::new("rm", "roles.remove")
        .about("Remove roles that have no bindings")
        .alias("remove")
        .args([CliArg::each("role", "Names")]);
    CliGroup::new("role")
        .about("Manage roles")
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
    let within = || CliArg::flag("tenant", "Tenant of the binding [default: your tenant, or any]");
    let list = CliCommand::new("ls", "roleBindings.list")
        .about("List role bindings")
        .alias("list")
        .args([
            CliArg::flag("tenant", "Show only resources in this tenant"),
            CliArg::flag("principal", "Show only this principal's bindings"),
            CliArg::flag("role", "Show only bindings of this role"),
        ]);
    let show = CliCommand::new("show", "roleBindings.get")
        .about("Show a role binding")
        .alias("get")
        .args([CliArg::positional("binding", "Binding ID"), within()]);
    let tenant =
        "Tenant in which the role applies [default: the principal's tenant, or all if it has none]";
    let create = CliCommand::new("create", "roleBindings.create")
        .about("Grant a role to a principal")
        .args([
            CliArg::positional("principal", "Principal to grant the role to"),
            CliArg::positional("role", "Role to grant"),
            CliArg::flag("tenant", tenant),
        ]);
    let remove = CliCommand::new("rm", "roleBindings.remove")
        .about("Remove role bindings, with immediate effect")
        .alias("remove")
        .args([CliArg::each("binding", "Binding IDs, such as ci.operator.acme"), within()]);
    CliGroup::new("binding")
        .about("Manage role bindings (RBAC)")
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

pub(crate) fn api_token() -> CliGroup {
    let list =
        CliCommand::new("ls", "apiTokens.list").about("List API tokens").alias("list").args([]);
    let tokens = CliArg::each("token", "Token names, IDs or whole tokens (only the ID is sent)")
        .parser(|given| Ok(token_id(given).into()));
    let remove = CliCommand::new("rm", "apiTokens.revoke")
        .about("Revoke API tokens")
        .alias("revoke")
        .alias("remove")
        .args([tokens]);
    CliGroup::new("api-token")
        .built_in()
        .alias("api-tokens")
        .name_at("/name")
        .id_when(|token| token["status"] != "active" && token["status"] != "suspended")
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::new("ROLES", Cell::Computed(|token| from_record(token, roles_of_token))),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("STATUS", "/status"),
            CliColumn::new("LAST USED", Cell::Ago("/lastUsedAt")),
            CliColumn::new("EXPIRES", Cell::Until("/expiresAt")),
            CliColumn::new("AGE", Cell::Age("/createdAt")),
            CliColumn::text("ID", "/id"),
        ])
        .command(list.server_order())
        .command(remove.done("revoked"))
}

fn roles_of_token(token: &TokenRecord) -> String {
    if token.principal.is_empty() {
        token.roles.join(",")
    } else {
        format!("as {}", token.principal)
    }
}

pub(crate) fn principal() -> CliGroup {
    let list = CliCommand::new("ls", "principals.list")
        .about("List principals and their roles")
        .alias("list")
        .args([CliArg::flag("tenant", "Only principals of this tenant")]);
    let show = CliCommand::new("show", "principals.get")
        .about("Show a principal")
        .alias("get")
        .args([CliArg::positional("principal", "Principal name"), CliArg::tenant()]);
    let roles =
        Cell::Computed(|one| from_record(one, |one: &PrincipalRecord| Held::list(&one.roles)));
    CliGroup::new("principal")
        .built_in()
        .alias("principals")
        .name_at("/name")
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("STATUS", "/status"),
            CliColumn::new("ROLES", roles),
            CliColumn::new("KEYS", Cell::Computed(|one| from_record(one, keys))),
            CliColumn::new("AGE", Cell::Age("/createdAt")),
            CliColumn::text("BY", "/createdBy").wide(),
            CliColumn::text("DESCRIPTION", "/description").wide(),
        ])
        .command(list.at())
        .command(show.at())
}

fn keys(principal: &PrincipalRecord) -> String {
    principal.keys.as_ref().map_or("any".to_owned(), |keys| keys.len().to_string())
}

impl Held {
    /// Roles for a table, each with its tenant unless it is cluster-wide.
    #[must_use]
    pub fn list(all: &[Self]) -> String {
        let one = |held: &Self| match held.tenant.as_str() {
            "" => held.role.clone(),
            tenant => format!("{}@{tenant}", held.role),
        };
        Vec::from_iter(all.iter().map(one)).join(",")
    }
}
