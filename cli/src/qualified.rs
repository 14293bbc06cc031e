//! Reads `NAME@TENANT`, which `-o name` prints for a resource outside the caller's own tenant. It becomes `--tenant`
//! before the command runs. Refuses a name of another kind.

use std::ffi::OsString;

use clap::{Arg, ArgMatches, Command, error::ErrorKind};
use palisade_contract::{
    id::is_name,
    scope::{CLUSTER, is_per_tenant},
};

use crate::kinds;

/// The commands that take such names, besides those that are named after a kind.
const NOUNS: [&str; 8] =
    ["auth", "cp", "disk-image", "exec", "history", "logs", "signin-rule", "why"];

/// A name on the command line.
struct Qualified<'a> {
    arg: &'a Arg,
    given: &'a str,
    /// As given, without the tenant.
    bare: String,
    tenant: &'a str,
}

fn singular_id(arg: &Arg) -> &str {
    arg.get_id().as_str().trim_start_matches('/').trim_end_matches('s')
}

/// The name of a tenant's resource in an argument, and the path after it.
fn name_in<'a>(noun: &str, arg: &Arg, given: &'a str) -> Option<(&'a str, &'a str)> {
    Some(match singular_id(arg) {
        "app" | "instance" | "workload" | "into" if !arg.is_positional() => (given, ""),
        "secret" if noun == "approval" => (given, ""),
        _ if !arg.is_positional() || !(is_per_tenant(noun) || NOUNS.contains(&noun)) => {
            return None;
        }
        // The other argument of a copy is a local path.
        id @ ("from" | "to") => {
            let (mut name, _) = given.split_once(':')?;
            if (noun, id) == ("volume", "from") {
                (name, _) = split_snapshot(name);
            }
            (name.starts_with("volume/") || !name.contains('/'))
                .then(|| given.split_at(name.len()))?
        }
        "name" | "digest" | "resource" | "rule" => (given, ""),
        id if is_per_tenant(id) => (given, ""),
        _ => return None,
    })
}

/// Whether an argument in which [`name_in`] finds a name may start with `kind/`.
fn takes_kind(noun: &str, command: &Command, arg: &Arg, kind: &str) -> bool {
    match (noun, singular_id(arg)) {
        // `auth` takes any kind, and `upload` a repository. `logs` and `why` first look for a workload's task.
        ("auth" | "upload", _) | ("logs" | "why", "name") => true,
        ("exec", "name") => ["workload", "instance"].contains(&kind),
        ("history", _) => kind == command.get_name(),
        ("disk-image", _) => kind == "image",
        (_, "from" | "to") => true,
        (_, id) if is_per_tenant(id) => kind == id,
        _ => kind == noun,
    }
}

/// Refuses to remove a name of another kind than the command takes, because a replica would read the kind as a tenant.
/// Other commands keep that reading, which a tenant that is named after a kind needs.
///
/// # Errors
/// `line` has such a name.
pub fn check_kinds(root: &Command, line: &ArgMatches) -> Result<(), clap::Error> {
    let noun = line.subcommand_name().unwrap_or_default();
    let (command, line) = crate::tenant::leaf(root, line);
    if command.get_name() != "rm" {
        return Ok(());
    }

    for arg in command.get_arguments() {
        for given in crate::tenant::values(line, arg) {
            if let Some((name, _)) = name_in(noun, arg, given)
                && let Some((kind, _)) = name.split_once('/')
                && kinds::is_printed(kind)
                && !takes_kind(noun, command, arg, kind)
            {
                let failure = kinds::wrong_kind(kind);
                let hint = failure.hint.as_deref().unwrap_or_default();
                let message = format!("{}\nhint: {hint}\n", failure.detail);
                return Err(clap::Error::raw(ErrorKind::InvalidValue, message));
            }
        }
    }
    Ok(())
}

/// Whether a word has the form of a resource's id.
pub(crate) fn is_id(word: &str) -> bool {
    let is_ulid = |text: &str| text.len() == 26 && text.chars().all(|c| c.is_ascii_alphanumeric());
    word.split_once('_').is_some_and(|(_, rest)| is_ulid(rest))
}

/// Whether a word has the form of the id of an app's snapshot.
pub(crate) fn is_snapshot_id(word: &str) -> bool {
    let is_number =
        |digits: &str| digits.len() == 7 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    word.strip_prefix('s').is_some_and(is_number)
}

/// Splits `VOLUME@SNAPSHOT`. The volume's name can have its tenant.
pub(crate) fn split_snapshot(name: &str) -> (&str, Option<&str>) {
    match name.rsplit_once('@') {
        Some((volume, id)) if !volume.is_empty() && is_snapshot_id(id) => (volume, Some(id)),
        _ => (name, None),
    }
}

/// The tenant that a name states. Empty for a bare name.
fn tenant_in<'a>(noun: &str, name: &'a str) -> &'a str {
    if let Some((_, tenant)) = name.rsplit_once('@') {
        return tenant;
    }
    match Vec::from_iter(name.split('/'))[..] {
        [kind, tenant, _] if is_per_tenant(kind) => tenant,
        [.., last] if is_id(last) => crate::hints::UNKNOWN,
        // To these commands, the first part can also be a kind, a workload or a registry.
        _ if ["auth", "logs", "upload", "why"].contains(&noun) => "",
        [tenant, _] if tenant != noun && !is_per_tenant(tenant) => tenant,
        _ => "",
    }
}

/// The tenants that the names on a command line state. A bare name in a list with such names counts as an empty one.
pub(crate) fn tenants<'a>(root: &'a Command, line: &'a ArgMatches) -> Vec<&'a str> {
    let noun = line.subcommand_name().unwrap_or_default();
    let (command, line) = crate::tenant::leaf(root, line);
    let lists = command.get_arguments().map(|arg| {
        let names = crate::tenant::values(line, arg).filter_map(|one| name_in(noun, arg, one));
        Vec::from_iter(names.map(|(name, _)| tenant_in(noun, name)))
    });
    lists.filter(|list| list.iter().any(|tenant| !tenant.is_empty())).flatten().collect()
}

impl<'a> Qualified<'a> {
    fn parse(noun: &str, arg: &'a Arg, given: &'a str) -> Option<Self> {
        let (name, path) = name_in(noun, arg, given)?;
        let (name, tenant) = name.rsplit_once('@')?;
        let is_valid = !name.is_empty() && (tenant == CLUSTER || is_name(tenant));
        is_valid.then(|| Self { arg, given, bare: format!("{name}{path}"), tenant })
    }

    /// The name for a command whose names are in different tenants.
    fn with_tenant(&self, noun: &str) -> String {
        let Self { bare, tenant, .. } = self;
        match bare.split_once('/').filter(|(kind, _)| !kind.contains(':')) {
            Some((kind, name)) => format!("{kind}/{tenant}/{name}"),
            None if !self.arg.is_positional() => format!("{tenant}/{bare}"),
            None if ["logs", "why"].contains(&noun) => format!("workload/{tenant}/{bare}"),
            None if is_per_tenant(noun) => format!("{noun}/{tenant}/{bare}"),
            None => format!("{tenant}/{bare}"),
        }
    }

    /// Replaces it in `args`, and returns where it or its flag is.
    fn replace(&self, args: &mut [OsString], name: &str) -> Option<usize> {
        let flag = self.arg.get_long().map(|long| format!("--{long}=")).unwrap_or_default();
        if let Some(at) = args.iter().position(|one| *one == *format!("{flag}{}", self.given)) {
            args[at] = format!("{flag}{name}").into();
            return Some(at);
        }
        let at = args.iter().position(|one| one == self.given)?;
        args[at] = name.into();
        at.checked_sub(1)
    }
}

/// The arguments to parse instead of `args`, if `line` has such names.
#[must_use]
pub fn expand(root: &Command, line: &ArgMatches, args: &[OsString]) -> Option<Vec<OsString>> {
    let noun = line.subcommand_name()?;
    let (command, line) = crate::tenant::leaf(root, line);
    let flag = crate::tenant::values(line, crate::tenant::flag_of(command)?).next();
    let (mut names, mut has_bare) = (Vec::new(), false);
    for arg in command.get_arguments() {
        let all = Vec::from_iter(
            crate::tenant::values(line, arg).map(|one| Qualified::parse(noun, arg, one)),
        );
        has_bare |= all.iter().any(Option::is_some) && all.iter().any(Option::is_none);
        names.extend(all.into_iter().flatten());
    }
    let tenant = flag.unwrap_or(names.first()?.tenant);
    let is_shared = (flag.is_some() || !has_bare) && names.iter().all(|one| one.tenant == tenant);
    let mut args = args.to_vec();
    let mut first = args.iter().position(|one| one == "--").unwrap_or(args.len());
    for one in &names {
        let name = if is_shared { one.bare.clone() } else { one.with_tenant(noun) };
        first = first.min(one.replace(&mut args, &name)?);
    }
    if is_shared && flag.is_none() {
        args.insert(first, format!("--tenant={tenant}").into());
    }
    crate::tenant::note_qualified();
    Some(args)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tenant_of_a_name_becomes_the_flag_and_other_text_stays() {
        for (given, expected) in [
            ("workload stop workload/db@lab web@lab", "workload stop --tenant=lab workload/db web"),
            ("workload stop db@lab web@_", "workload stop workload/lab/db workload/_/web"),
            ("workload stop db@lab web", "workload stop workload/lab/db web"),
            ("workload stop db@lab --tenant x", "workload stop workload/lab/db --tenant x"),
            ("workload show -- db@_", "workload show --tenant=_ -- db"),
            ("instance ls --workload db@lab", "instance ls --tenant=lab --workload db"),
            ("down --app=shop@lab", "down --tenant=lab --app=shop"),
            ("why app/shop@lab", "why --tenant=lab app/shop"),
            ("exec db@lab -- ssh db@lab", "exec --tenant=lab db -- ssh db@lab"),
            ("cp me@home db@lab:/a@b", "cp me@home --tenant=lab db:/a@b"),
            ("exec db -- ssh me@host", ""),
            ("principal create me@host", ""),
        ] {
            let (root, line, args) = crate::tenant::tests::parse(given);
            let args = expand(&root, &line, &args).unwrap_or_default();
            let words = Vec::from_iter(args.iter().skip(1).map(|one| one.to_str().unwrap()));
            assert_eq!(words.join(" "), expected);
        }
    }

    #[test]
    fn a_snapshot_is_not_read_as_a_tenant() {
        let from = Arg::new("from");
        let parse =
            |given| Qualified::parse("volume", &from, given).map(|name| (name.bare, name.tenant));
        assert_eq!(parse("db@s01234af:/a"), None);
        assert_eq!(parse("db@lab@s01234af:/a"), Some(("db@s01234af:/a".to_owned(), "lab")));
        assert_eq!(parse("db@staging1:"), Some(("db:".to_owned(), "staging1")));
    }

    #[test]
    fn a_removal_never_reads_a_kind_as_a_tenant() {
        for (given, is_accepted) in [
            ("workload rm app/web", false),
            ("workload rm web pool/web@lab", false),
            ("workload show app/web", true),
            ("workload rm workload/app/web web@app dev/web", true),
            ("exec instance/web-1 cat app/config", true),
            ("history node node/a", true),
            ("logs app/proxy", true),
            ("upload image app/web", true),
            ("upload files app/static", true),
            ("cp app/config web:/config", true),
        ] {
            let (root, line, _) = crate::tenant::tests::parse(given);
            assert_eq!(check_kinds(&root, &line).is_ok(), is_accepted, "{given}");
        }
    }

    #[test]
    fn every_form_of_a_name_tells_its_tenant() {
        for (given, expected) in [
            ("workload stop a/db workload/b/db db@_ db", "a,b,_,"),
            ("workload stop wl_01mb38h1k740av1x88bwht0c2k", "TENANT"),
            ("workload stop workload/db", ""),
            ("logs web/proxy", ""),
            ("exec db -- cat etc/hosts", ""),
        ] {
            let (root, line, _) = crate::tenant::tests::parse(given);
            assert_eq!(tenants(&root, &line).join(","), expected, "{given}");
        }
    }
}
