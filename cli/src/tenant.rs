//! The tenant of a command without `--tenant`: the default of its context.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use clap::{ArgMatches, Command};
use palisade_client::context_file::write_private;
use palisade_contract::scope::{CLUSTER, label};

use crate::output::{Failure, Outcome};

/// The commands for what all tenants share. Their `--tenant` only narrows them, so it has no default.
const SHARED: [&str; 3] = ["node", "pool", "tenant"];

/// The value of `--tenant`. Unset if this process's command has no such flag.
static FLAG: OnceLock<Option<String>> = OnceLock::new();
/// Set once this process has used a context with a default tenant.
static HAS_DEFAULT: OnceLock<()> = OnceLock::new();

/// Notes the `--tenant` of this process's command line. Call it before the command runs.
pub fn note(mut command: &Command, mut line: &ArgMatches) {
    if line.subcommand_name().is_some_and(|noun| SHARED.contains(&noun)) {
        return;
    }
    while let Some((name, rest)) = line.subcommand()
        && let Some(below) = command.find_subcommand(name)
    {
        (command, line) = (below, rest);
    }
    if let Some(flag) = command.get_arguments().find(|arg| arg.get_long() == Some("tenant")) {
        let given = line.get_raw(flag.get_id().as_str()).and_then(|mut all| all.next());
        FLAG.get_or_init(|| given.map(|text| text.to_string_lossy().into_owned()));
    }
}

/// The value of `--tenant`, if it was given.
pub(crate) fn flag() -> Option<&'static str> {
    FLAG.get()?.as_deref()
}

/// Whether `-o name` must mark the cluster's resources, because the next command may read a bare name differently.
pub(crate) fn marks_cluster() -> bool {
    flag() == Some(CLUSTER) || HAS_DEFAULT.get().is_some()
}

/// Keeps a suggested command from going to the context's tenant, after a command that named another.
pub(crate) fn remind(failure: Failure) -> Failure {
    let lacks_flag = |hint: &str| hint.contains("`palisade ") && !hint.contains("--tenant");
    match HAS_DEFAULT.get().and(flag()).map(label) {
        Some(tenant) if failure.hint.as_deref().is_some_and(lacks_flag) => failure
            .note(format!("this context has a default tenant, so keep passing --tenant {tenant}")),
        _ => failure,
    }
}

/// The default tenant of a context, if this process's command takes one.
pub(crate) fn default_of(context_file: &Path, context: &str) -> Outcome<Option<String>> {
    let Some(given) = FLAG.get() else { return Ok(None) };
    let default = defaults(context_file)?.remove(context);
    if default.is_some() {
        HAS_DEFAULT.get_or_init(|| ());
    }
    Ok(default.filter(|_| given.is_none()))
}

/// The defaults have a file of their own, because older programs refuse a context file with an unknown field.
fn path(context_file: &Path) -> PathBuf {
    context_file.with_added_extension("tenants")
}

/// The default tenants, by context.
pub(crate) fn defaults(context_file: &Path) -> Outcome<BTreeMap<String, String>> {
    let path = path(context_file);
    match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
        read => read.map_err(|error| {
            Failure::caused(format!("cannot read {}", path.display()), &error)
                .hint("delete it, and run `palisade context set-tenant` again")
        }),
    }
}

/// Sets or removes the default tenant of a context. The caller holds the context file's lock.
pub(crate) fn set_default(context_file: &Path, context: &str, tenant: Option<&str>) -> Outcome {
    let mut all = defaults(context_file)?;
    if all.remove(context).as_deref() == tenant {
        return Ok(());
    }
    all.extend(tenant.map(|tenant| (context.to_owned(), tenant.to_owned())));
    let path = path(context_file);
    let temporary = path.with_added_extension(format!("{}.tmp", std::process::id()));
    write_private(&temporary, format!("{:#}\n", serde_json::json!(all)).as_bytes())
        .and_then(|()| fs::rename(&temporary, &path))
        .map_err(|error| Failure::caused(format!("cannot write {}", path.display()), &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_context_has_its_own_default_and_a_damaged_file_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("contexts.toml");
        set_default(&file, "dev", None).unwrap();
        assert!(!path(&file).exists());
        for (context, tenant) in [("dev", Some("a")), ("prod", Some("b")), ("dev", None)] {
            set_default(&file, context, tenant).unwrap();
        }
        assert_eq!(defaults(&file).unwrap(), [("prod".to_owned(), "b".to_owned())].into());
        fs::write(path(&file), "{").unwrap();
        assert!(defaults(&file).is_err());
    }
}
