//! The tenant of a command without `--tenant`: the default of its context, or else the caller's own.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{OnceLock, mpsc},
    time::Duration,
};

use clap::{Arg, ArgMatches, Command, parser::ValueSource};
use palisade_client::{Call, context_file::Resolved, edge, typed::Request};
use palisade_contract::{Nothing, scope::stored};
use palisade_iam::api::{WHOAMI, Whoami};
use serde_json::Value;

use crate::{
    context_setting::{SSH, TENANT},
    output::{self, Failure, Outcome},
};

const WHOAMI_BUDGET: Duration = Duration::from_secs(10);

/// The commands for what all tenants share. Their `--tenant` only narrows them, so it has no default.
pub(crate) const SHARED: [&str; 3] = ["node", "pool", "tenant"];

/// The value of `--tenant`. Unset if this process's command has no such flag.
static FLAG: OnceLock<Option<String>> = OnceLock::new();
/// The default tenant of the context that this process has used.
static DEFAULT: OnceLock<String> = OnceLock::new();
/// Set if the command line has a `NAME@TENANT`.
static IS_QUALIFIED: OnceLock<()> = OnceLock::new();
/// Set if the command grants a role.
static IS_GRANT: OnceLock<()> = OnceLock::new();
/// Set if the command can print the name of something that does not exist when it ends.
static MAY_BE_ABSENT: OnceLock<()> = OnceLock::new();
/// Set if the command line has an app's name as `-o name` prints it.
static HAS_PRINTED_APP: OnceLock<()> = OnceLock::new();
/// The context file that this process has used.
static CONTEXT_FILE: OnceLock<PathBuf> = OnceLock::new();
/// How this process reaches the cluster.
static CONNECTION: OnceLock<Resolved> = OnceLock::new();

/// The subcommand that runs, and its arguments.
pub(crate) fn leaf<'a>(
    mut command: &'a Command,
    mut line: &'a ArgMatches,
) -> (&'a Command, &'a ArgMatches) {
    while let Some((name, rest)) = line.subcommand()
        && let Some(below) = command.find_subcommand(name)
    {
        (command, line) = (below, rest);
    }
    (command, line)
}

pub(crate) fn flag_of(command: &Command) -> Option<&Arg> {
    command.get_arguments().find(|arg| arg.get_long() == Some("tenant"))
}

/// An argument's values as they were written.
pub(crate) fn values<'a>(
    line: &'a ArgMatches,
    arg: &Arg,
) -> impl Iterator<Item = &'a str> + use<'a> {
    line.get_raw(arg.get_id().as_str()).into_iter().flatten().filter_map(|one| one.to_str())
}

/// Whether a command line is for something that no tenant can own, or has a flag that excludes `--tenant`.
fn has_no_tenant(root: &Command, line: &ArgMatches) -> bool {
    let is_shared = line.subcommand_name().is_some_and(|noun| SHARED.contains(&noun));
    let (command, line) = leaf(root, line);
    let Some(flag) = flag_of(command) else { return true };
    let is_given =
        |arg: &&Arg| line.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine);
    is_shared
        || command.get_arguments().filter(is_given).any(|arg| {
            let is_role = ["role", "roles", "/role"].contains(&arg.get_id().as_str());
            (is_role && values(line, arg).any(|role| role == "cluster-admin"))
                || (!arg.is_global_set() && command.get_arg_conflicts_with(arg).contains(&flag))
        })
}

/// Notes the `--tenant` of this process's command line. Call it before the command runs.
pub fn note(root: &Command, line: &ArgMatches) {
    if let Some(("api-token" | "binding" | "signin-rule", rest)) = line.subcommand()
        && rest.subcommand_name() == Some("create")
    {
        IS_GRANT.get_or_init(|| ());
    }
    if !has_no_tenant(root, line) {
        crate::qualified::tenants(root, line).into_iter().for_each(crate::hints::note);
        let (command, line) = leaf(root, line);
        FLAG.get_or_init(|| values(line, flag_of(command)?).next().map(str::to_owned));
    }

    let (command, line) = leaf(root, line);
    if may_be_absent(command, line) {
        MAY_BE_ABSENT.get_or_init(|| ());
    }
    let apps = command.get_arguments().filter(|arg| arg.get_id().as_str() == "app");
    if apps.flat_map(|arg| values(line, arg)).any(|name| name.starts_with("app/")) {
        HAS_PRINTED_APP.get_or_init(|| ());
    }
}

/// Whether a subcommand removes, previews, or reads the past.
fn may_be_absent(command: &Command, line: &ArgMatches) -> bool {
    ["rm", "diff", "why"].contains(&command.get_name())
        || command.get_arguments().any(|arg| {
            matches!(arg.get_long(), Some("dry-run" | "at"))
                && line.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine)
        })
}

/// Whether the app was named as `app/NAME`, which means the same in every directory.
pub(crate) fn has_printed_app() -> bool {
    HAS_PRINTED_APP.get().is_some()
}

/// Keeps an unset shell variable from granting a role in all tenants.
pub(crate) fn refuse_empty_grant() -> Outcome {
    if IS_GRANT.get().is_some() && flag() == Some("") {
        return Err(Failure::usage("--tenant is empty")
            .hint("name the tenant; a role without one applies in all tenants"));
    }
    Ok(())
}

pub(crate) fn note_qualified() {
    IS_QUALIFIED.get_or_init(|| ());
}

pub(crate) fn is_qualified() -> bool {
    IS_QUALIFIED.get().is_some()
}

pub(crate) fn note_connection(resolved: &Resolved) {
    CONNECTION.get_or_init(|| resolved.clone());
}

/// The value of `--tenant`, if it was given.
pub(crate) fn flag() -> Option<&'static str> {
    FLAG.get()?.as_deref()
}

/// Whether output must name this owner, because a bare name would not mean it to the caller.
pub(crate) fn is_foreign(owner: &str) -> bool {
    let (Some(flag), Some(connection)) = (FLAG.get(), CONNECTION.get()) else { return false };
    if let Some(meant) = DEFAULT.get().or(flag.as_ref()) {
        return stored(meant) != owner;
    }
    let is_qualified = IS_QUALIFIED.get().is_some();
    if owner.is_empty() {
        return is_qualified;
    }
    caller(connection).is_none_or(|caller| reaches_into(caller, owner, is_qualified))
}

/// Whether `-o name` must print this owner. The name goes to a command with the same context and credential, but
/// without this one's `--tenant`. `is_searched` says that replicas look for a bare name of this kind in all tenants.
pub(crate) fn is_needed_in_name(owner: &str, is_searched: bool) -> bool {
    let Some(connection) = CONNECTION.get() else { return false };
    if is_foreign(owner) {
        return true;
    }
    match context_default(connection) {
        Ok(Some(default)) => return stored(default) != owner,
        Ok(None) => {}
        // A name with its tenant is right whatever the default is.
        Err(_) => return true,
    }

    // A search finds a record that exists, or refuses. Otherwise it may find a namesake.
    let may_be_absent = MAY_BE_ABSENT.get().is_some();
    if owner.is_empty() {
        return is_searched && may_be_absent && flag().is_some();
    }
    let is_found = is_searched && !may_be_absent;
    !caller(connection).is_some_and(|caller| is_implied(caller, owner, is_found))
}

/// Whether a caller's bare name cannot lead to another scope than `owner`. `is_found` says that a search finds it.
fn is_implied(caller: &Whoami, owner: &str, is_found: bool) -> bool {
    match caller.tenant.as_str() {
        "" => is_found && has_cluster_wide_role(caller),
        own => own == owner,
    }
}

/// The context's default tenant, also if it does not apply to this command.
fn context_default(connection: &Resolved) -> &'static Result<Option<String>, String> {
    static READ: OnceLock<Result<Option<String>, String>> = OnceLock::new();
    READ.get_or_init(|| {
        let (Some(file), Some(context)) = (CONTEXT_FILE.get(), &connection.name) else {
            return Ok(None);
        };
        let mut all = defaults(file).map_err(|failure| failure.to_string())?;
        Ok(all.remove(context))
    })
}

/// The response of `auth.whoami`, which is asked at most once.
fn caller(connection: &Resolved) -> Option<&'static Whoami> {
    static CALLER: OnceLock<Option<Whoami>> = OnceLock::new();
    let warn = |error: &String| {
        output::warn(
            output::Harmless,
            format!("cannot find your own tenant, so names include theirs: {error}"),
        )
    };
    CALLER.get_or_init(|| whoami(connection.clone()).inspect_err(warn).ok()).as_ref()
}

fn has_cluster_wide_role(caller: &Whoami) -> bool {
    caller.holds.iter().any(|held| held.tenant.is_empty())
}

fn reaches_into(caller: &Whoami, owner: &str, is_qualified: bool) -> bool {
    match caller.tenant.as_str() {
        // Without a cluster-wide role, a bare name reaches only the caller's default tenant.
        "" => is_qualified || has_cluster_wide_role(caller),
        own => own != owner,
    }
}

/// Asks on another thread, because output is rendered synchronously. Most commands never need it.
fn whoami(connection: Resolved) -> Result<Whoami, String> {
    let ask = || -> Outcome<Whoami> {
        crate::small_runtime()?.block_on(async {
            let route = match (CONTEXT_FILE.get(), &connection.name) {
                (Some(file), Some(context)) => SSH.get(file, context)?,
                _ => None,
            };
            let client = crate::session::client(connection, route.as_ref(), WHOAMI_BUDGET)?;
            Ok(client.request(Request::new(WHOAMI, &Nothing {})?.with(Call::local)).await?.value)
        })
    };
    let (sender, receiver) = mpsc::sync_channel(1);
    edge::try_thread(move || drop(sender.send(ask().map_err(|error| error.to_string()))))
        .map_err(|error| error.to_string())?;
    receiver.recv().map_err(|error| error.to_string())?
}

/// Whether this process's command takes a tenant.
pub(crate) fn is_taken() -> bool {
    FLAG.get().is_some()
}

/// The default tenant of the context that this process has used.
pub(crate) fn default() -> Option<&'static str> {
    DEFAULT.get().map(String::as_str)
}

/// Says so if a new credential got its tenant from the context.
pub(crate) fn say_if_default(record: &Value) {
    if let Some(tenant) = default().filter(|one| flag().is_none() && record["tenant"] == *one) {
        let other = IS_GRANT.get().map_or("; for the cluster, pass --tenant _", |()| "");
        output::say(format!("using tenant {tenant}, the context's default{other}"));
    }
}

/// Gives a context the default tenant of another, if that has one. Returns the default that it then has. The caller
/// holds the context file's lock.
///
/// # Errors
/// The defaults cannot be read or written.
pub fn inherit_default(context_file: &Path, from: &str, to: &str) -> Outcome<Option<String>> {
    let mut all = defaults(context_file)?;
    let tenant = all.remove(from).or_else(|| all.remove(to));
    set_default(context_file, to, tenant.as_deref())?;
    Ok(tenant)
}

/// The default tenant of a context, if this process's command takes one.
pub(crate) fn default_of(context_file: &Path, context: &str) -> Outcome<Option<String>> {
    CONTEXT_FILE.get_or_init(|| context_file.to_owned());
    let Some(given) = FLAG.get() else { return Ok(None) };
    let default = defaults(context_file)?.remove(context);
    if let Some(default) = &default {
        if given.as_deref() == Some("") {
            return Err(Failure::usage("--tenant is empty").hint(format!(
                "omit it for the context's default, {default}, or pass --tenant _ for the cluster"
            )));
        }
        DEFAULT.get_or_init(|| default.clone());
    }
    Ok(default.filter(|_| given.is_none()))
}

/// The default tenants, by context.
pub(crate) fn defaults(context_file: &Path) -> Outcome<BTreeMap<String, String>> {
    TENANT.all(context_file)
}

/// Sets or removes the default tenant of a context. The caller holds the context file's lock.
pub(crate) fn set_default(context_file: &Path, context: &str, tenant: Option<&str>) -> Outcome {
    TENANT.set(context_file, context, tenant.map(str::to_owned))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::{ffi::OsString, fs};

    use clap::{Args, Subcommand};
    use serde_json::json;

    use super::*;
    use crate::commands;

    pub(crate) fn parse(text: &str) -> (Command, ArgMatches, Vec<OsString>) {
        let root = crate::Global::augment_args(Command::new("palisade"));
        let root = commands::Command::augment_subcommands(root);
        let mut root = commands::AppCommand::augment_subcommands(root);
        let args = Vec::from_iter(format!("palisade {text}").split(' ').map(OsString::from));
        let line = root.try_get_matches_from_mut(&args).unwrap();
        (root, line, args)
    }

    #[test]
    fn the_default_does_not_apply_where_the_flag_would_be_refused() {
        for (text, expected) in [
            ("api-token create x --principal bob", true),
            ("api-token create x --role cluster-admin", true),
            ("subscription create x --url https://x.test/ --of-tenant lab", true),
            ("node ls", true),
            ("api-token create x --role viewer -o json", false),
            ("workload ls", false),
        ] {
            let (root, line, _) = parse(text);
            assert_eq!(has_no_tenant(&root, &line), expected, "{text}");
        }
    }

    fn caller(own: &str, other: &str) -> Whoami {
        crate::samples::sample(
            json!({"tenant": own, "holds": [{"tenant": "lab"}, {"tenant": other}]}),
        )
    }

    #[test]
    fn only_a_caller_from_outside_reaches_into_a_tenant() {
        assert!(!reaches_into(&caller("lab", "lab"), "lab", true));
        assert!(!reaches_into(&caller("", "shop"), "lab", false));
        assert!(reaches_into(&caller("", "shop"), "lab", true));
        assert!(reaches_into(&caller("", ""), "lab", false));
    }

    #[test]
    fn a_printed_name_omits_only_a_tenant_that_the_next_command_finds() {
        assert!(is_implied(&caller("lab", "lab"), "lab", false));
        assert!(is_implied(&caller("", ""), "lab", true));
        assert!(!is_implied(&caller("", ""), "lab", false), "it would mean the cluster's");
        assert!(!is_implied(&caller("", "shop"), "lab", true), "the sign-in's default may be shop");
    }

    #[test]
    fn each_context_has_its_own_default_and_a_damaged_file_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("contexts.toml");
        set_default(&file, "dev", None).unwrap();
        assert!(!file.with_added_extension("tenants").exists());
        for (context, tenant) in [("dev", Some("a")), ("prod", Some("b")), ("dev", None)] {
            set_default(&file, context, tenant).unwrap();
        }
        assert_eq!(defaults(&file).unwrap(), [("prod".to_owned(), "b".to_owned())].into());
        fs::write(file.with_added_extension("tenants"), "{").unwrap();
        assert!(defaults(&file).is_err());
    }

    #[test]
    fn the_context_of_a_sign_in_gets_the_default_that_was_in_use() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("contexts.toml");
        for (default, expected) in
            [(None, None), (Some("a"), Some("a")), (Some("b"), Some("b")), (None, Some("b"))]
        {
            set_default(&file, "dev", default).unwrap();
            inherit_default(&file, "dev", "dev-login").unwrap();
            let mut all = defaults(&file).unwrap();
            assert_eq!(all.remove("dev-login").as_deref(), expected);
            assert_eq!(all.remove("dev").as_deref(), default);
        }
    }
}
