//! Asks Git about a project's files. [`palisade_compose::Bundle::settings`] gives each its kind from the answers.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Command,
};

use palisade_compose::{Bundle, GitQuestions, checkout::Checkout};

use super::checkout::{History, is_ci};
use crate::commands::uploads::ignored::{ask_git, is_ignored};

/// The files that Compose merges over the main one without being told to.
const OVERRIDES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// A tracked link can lead to a file that each checkout has for itself. A file of another repository has no part in
/// this project's commits.
fn is_tracked(project: &Path, path: &Path) -> bool {
    let Ok(file) = path.canonicalize() else { return false };
    let mut git = Command::new("git");
    git.args(["--literal-pathspecs", "ls-files", "--error-unmatch", "--"]).arg(&file);
    git.current_dir(project).output().is_ok_and(|ended| ended.status.success())
}

/// Those of a project's paths that each checkout has for itself, because Git ignores them.
pub(super) fn personal(project: &Path, paths: &BTreeSet<String>) -> BTreeSet<String> {
    // A project that Git ignores as a whole is one without Git.
    if paths.is_empty() || is_ci() || is_ignored(&project.to_string_lossy()) {
        return BTreeSet::new();
    }

    // Git gives up at a path outside its repository, so it is asked about each such path alone. It need not be installed.
    let (outside, inside): (BTreeSet<_>, BTreeSet<_>) = paths
        .iter()
        .cloned()
        .partition(|path| path.starts_with(['/', '~']) || path.starts_with(".."));
    let groups = outside.into_iter().map(|path| BTreeSet::from([path])).chain([inside]);
    let ignored = groups.flat_map(|group| ask_git(project, &group).unwrap_or_default());
    ignored.filter(|path| !is_tracked(project, &project.join(path))).collect()
}

/// What the cluster must know of a checkout. It also tells the history which files are settings. `locate` finds a path of
/// the project, and `finds_override` says that no flag or variable lists the Compose files.
pub(super) fn describe(
    bundle: &Bundle,
    locate: impl Fn(&str) -> PathBuf,
    finds_override: bool,
    history: &mut History,
) -> Checkout {
    let project = locate(".");
    let GitQuestions { mut tracked, mut ignored } = bundle.git_questions();
    tracked.retain(|path| is_tracked(&project, &locate(path)));
    if finds_override && bundle.compose.len() == 1 {
        ignored.extend(OVERRIDES.map(str::to_owned));
    }

    let checkout = Checkout {
        memory: history.memory.clone(),
        choice: history.choice.clone(),
        tracked,
        ignored: personal(&project, &ignored),
    };
    let settings = bundle.settings(&checkout).into_iter();
    history.settings = settings.filter_map(|path| locate(path).canonicalize().ok()).collect();
    checkout
}
