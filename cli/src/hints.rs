//! Keeps a suggested command from going to the context's default tenant, after a command for another one.

use std::sync::{LazyLock, OnceLock};

use clap::Command;

use crate::{
    output::Failure,
    qualified::{is_id, is_snapshot_id},
    tenant,
};

/// Stands for a tenant that the command line does not tell, such as an id's owner. No tenant can have this name.
pub(crate) const UNKNOWN: &str = "TENANT";

type BuildTree = Box<dyn FnOnce() -> Command + Send>;

static COMMANDS: OnceLock<LazyLock<Command, BuildTree>> = OnceLock::new();
/// The first tenant that the command has named.
static NAMED: OnceLock<String> = OnceLock::new();
static HAS_SEVERAL: OnceLock<()> = OnceLock::new();

/// Keeps the command tree, which says what commands take `--tenant`. Call it after [`tenant::note`].
pub fn keep(root: Command) {
    keep_lazily(|| root);
}

/// As [`keep`], for a tree that is built only if a hint needs it.
pub fn keep_lazily(root: impl FnOnce() -> Command + Send + 'static) {
    if tenant::is_taken() {
        COMMANDS.get_or_init(|| LazyLock::new(Box::new(root)));
    }
}

/// Notes a tenant that the command acts in. Empty stands for the default.
pub(crate) fn note(tenant: &str) {
    if NAMED.get_or_init(|| tenant.to_owned()) != tenant {
        HAS_SEVERAL.get_or_init(|| ());
    }
}

/// Adds `--tenant` to the commands in a text, if they need it.
pub(crate) fn scoped(text: &str) -> String {
    let named = HAS_SEVERAL.get().map(|()| UNKNOWN).or(NAMED.get().map(String::as_str));
    match (COMMANDS.get(), tenant::default(), tenant::flag().or(named)) {
        (Some(root), Some(default), Some(meant)) if !meant.is_empty() && meant != default => {
            let parts = text.split('`');
            let scoped = |part: &str| with_flag(root, part, meant).unwrap_or(part.to_owned());
            Vec::from_iter(parts.map(scoped)).join("`")
        }
        _ => text.to_owned(),
    }
}

pub(crate) fn scoped_failure(failure: Failure) -> Failure {
    if let Some(id) = NAMED.get().filter(|name| tenant::is_qualified() && is_snapshot_id(name)) {
        return failure.hint(format!(
            "@{id} names a tenant here; for a snapshot, use `palisade volume cp VOLUME@{id}: DIRECTORY` or \
             `palisade app restore --to {id}`"
));
    }

    let hint = failure.hint.as_deref().map(|hint| scoped(hint).into());
    Failure { hint, notes: failure.notes.iter().map(|note| scoped(note)).collect(), ..failure }
}

fn with_flag(root: &Command, line: &str, meant: &str) -> Option<String> {
    let mut words = Vec::from_iter(line.strip_prefix("palisade ")?.split(' '));
    let has_tenant = words.iter().any(|word| word.starts_with("--tenant") || is_id(word));
    if has_tenant || tenant::SHARED.contains(words.first()?) {
        return None;
    }
    let (mut command, mut depth) = (root, 0);
    while let Some(below) = words.get(depth).and_then(|word| command.find_subcommand(word)) {
        (command, depth) = (below, depth + 1);
    }
    tenant::flag_of(command)?;
    // Before the arguments, which may end with another program's.
    words.splice(depth..depth, ["--tenant", meant]);
    Some(format!("palisade {}", words.join(" ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_that_takes_a_tenant_and_has_none_gets_the_flag() {
        let (root, ..) = tenant::tests::parse("workload ls");
        for (line, expected) in [
            ("palisade workload stop web", Some("palisade workload stop --tenant lab web")),
            ("palisade exec web COMMAND", Some("palisade exec --tenant lab web COMMAND")),
            ("palisade workload stop web --tenant x", None),
            ("palisade job show jb_01mb38h1k740av1x88bwht0c2k", None),
            ("palisade node ls", None),
            ("palisade context show", None),
            ("workload stop web", None),
        ] {
            assert_eq!(with_flag(&root, line, "lab").as_deref(), expected);
        }
    }
}
