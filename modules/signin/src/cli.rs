//! The `palisade identity-provider` and `palisade signin-rule` commands.

use palisade_contract::cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup, text_file};

use crate::providers::FILE_BYTES_MAX;

pub(crate) fn providers() -> CliGroup {
    let name = || CliArg::positional("provider", "Provider name").value_name("NAME");
    let file = |path: &str| text_file(path, FILE_BYTES_MAX);
    let set = CliCommand::new("set", "identityProviders.set")
        .about("Add or change an identity provider")
        .done("saved")
        .args([
            name(),
            CliArg::flag("issuer", "Issuer URL, as in the `iss` claim").value_name("URL"),
            CliArg::flag("clientId", "For people: the OAuth client ID").value_name("ID"),
            CliArg::flag("clientSecret", "For people: the OAuth client secret, if it has one")
                .long("client-secret-file")
                .file(file),
            CliArg::flag(
                "scopes",
                "For people: a scope; may be repeated [default: profile, email]",
            )
            .long("scope")
            .value_name("SCOPE"),
            CliArg::flag("consoleUrl", "For people: show a button in the console at this address")
                .value_name("URL"),
            CliArg::flag("audience", "For CI jobs: the audience that they request"),
            CliArg::flag("ownerClaim", "For CI jobs: a further claim that names their owner")
                .value_name("CLAIM"),
            CliArg::flag("caPem", "CA certificates of the provider [default: the system's]")
                .long("ca-file")
                .file(file),
            CliArg::flag(
                "sessionSeconds",
                "How long a session lasts [default: 8h; 1h for CI jobs]",
            )
            .long("session")
            .seconds(),
            CliArg::flag("tenantRules", "Whether tenant administrators may write rules for it")
                .value_name("true|false"),
        ]);
    let list = CliCommand::new("ls", "identityProviders.list").about("List identity providers");
    let show = CliCommand::new("show", "identityProviders.get").about("Show an identity provider");
    let remove = CliCommand::new("rm", "identityProviders.remove")
        .about("Remove identity providers that have no rules")
        .args([CliArg::each("provider", "Names")]);
    CliGroup::new("identity-provider")
        .about("Manage the OpenID Connect providers through which people and CI jobs sign in")
        .alias("identity-providers")
        .name_at("/name")
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::text("FOR", "/kind"),
            CliColumn::text("ISSUER", "/issuer"),
            CliColumn::text("AUDIENCE", "/audience"),
        ])
        .command(list.alias("list").args([]))
        .command(show.alias("get").args([name()]))
        .command(set)
        .command(remove.alias("remove").done("removed"))
}

pub(crate) fn rules() -> CliGroup {
    let list = CliCommand::new("ls", "signinRules.list")
        .about("List sign-in rules")
        .args([CliArg::flag("tenant", "Show only resources in this tenant")]);
    let claim = "Condition, such as groups=developers; may be repeated. Every claim must match \
                 one of its values, which may have one *";
    let create = CliCommand::new("create", "signinRules.create")
        .about("Grant a role to everyone whose claims match")
        .args([
            CliArg::positional("name", "Rule name"),
            CliArg::flag("provider", "Identity provider").required(),
            CliArg::flag("claims", claim).long("claim").value_name("CLAIM=VALUE").required(),
            CliArg::flag("role", "Role to grant, such as operator, or app:NAME for one app")
                .required(),
            CliArg::flag("tenant", "Tenant in which the role applies [default: yours, or all]"),
        ]);
    let remove = CliCommand::new("rm", "signinRules.remove")
        .about("Remove sign-in rules; open sessions lose their roles immediately")
        .args([
            CliArg::each("rule", "Rule IDs, such as developers.acme"),
            CliArg::flag("tenant", "Tenant of the rules [default: your tenant, or any]"),
        ]);
    CliGroup::new("signin-rule")
        .about("Manage the rules that turn claims into roles at sign-in")
        .alias("signin-rules")
        .name_at("/id")
        .columns([
            CliColumn::text("ID", "/id"),
            CliColumn::text("PROVIDER", "/provider"),
            CliColumn::new("CLAIMS", Cell::List("/claims")),
            CliColumn::text("ROLE", "/role"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("BY", "/createdBy").wide(),
        ])
        .command(list.alias("list"))
        .command(create.done("created"))
        .command(remove.alias("remove").done("removed"))
}
