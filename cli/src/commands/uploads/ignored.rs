//! The files of a directory that Git ignores. They are build output, which a user means to deploy, or one checkout's data.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Seek, Write},
    path::Path,
    process::Command,
};

use palisade_mirror::{listing::Listing, merge::Merge};

/// A checkout has these in place of a directory's data.
pub(super) const PLACEHOLDERS: [&str; 3] = [".gitkeep", ".gitignore", ".keep"];
/// Editors create and delete such files by themselves.
const EDITOR_SUFFIXES: [&str; 3] = [".swp", ".swo", "~"];
/// A directory counts as ignored if a file of this name in it would be.
pub(super) const PROBE: &str = "any-file";

/// Such a directory is not the project's: each checkout has its own.
pub(in crate::commands) fn is_ignored(path: &str) -> bool {
    ask_git(Path::new(path), &[PROBE.to_owned()].into()).is_ok_and(|found| !found.is_empty())
}

/// Whether a mounted directory can have no code to deploy: Git ignores it, or the user cannot even open it.
pub(super) fn is_only_data(root: &Path) -> bool {
    fs::read_dir(root).is_err() || is_ignored(&root.to_string_lossy())
}

/// Whether a directory is one that a local container has left in the project: Git ignores it, and the user cannot open it.
pub(super) fn is_unreadable_data(directory: &Path) -> bool {
    let is_denied = |error: io::Error| error.kind() == io::ErrorKind::PermissionDenied;
    directory.is_dir() && fs::read_dir(directory).is_err_and(is_denied) && is_left_out(directory)
}

/// Whether Git ignores what is in a directory. It is asked from outside, because it may be unable to enter.
fn is_left_out(directory: &Path) -> bool {
    let Some((parent, name)) = directory.parent().zip(directory.file_name()) else { return false };
    let probe = format!("{}/{PROBE}", name.to_string_lossy());
    ask_git(parent, &[probe].into()).is_ok_and(|found| !found.is_empty())
}

/// Those of the paths that Git ignores. There are none outside a repository.
pub(in crate::commands) fn ask_git(
    root: &Path,
    paths: &BTreeSet<String>,
) -> io::Result<BTreeSet<String>> {
    // Git gives up at a path below a link, and with the index at one in a submodule.
    let paths =
        paths.iter().filter(|path| !parents(path).any(|parent| root.join(parent).is_symlink()));
    let mut input = tempfile::tempfile()?;
    input.write_all(
        String::from_iter(paths.flat_map(|path| ["./", path.as_str(), "\0"])).as_bytes(),
    )?;
    input.rewind()?;

    let mut git = Command::new("git");
    git.args(["check-ignore", "--no-index", "--stdin", "-z"]).current_dir(root).stdin(input);
    let found = String::from_utf8_lossy(&git.output()?.stdout).into_owned();
    Ok(found.split('\0').filter_map(|path| path.strip_prefix("./")).map(str::to_owned).collect())
}

/// The files below a directory that match a pattern that Git ignores, except those in an ignored directory.
pub(super) fn ignored_files(root: &Path) -> Vec<String> {
    // Git need not be installed, and says nothing outside a repository.
    let git = |args: &[&str]| {
        let output = Command::new("git").args(args).current_dir(root).output();
        output
            .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
            .unwrap_or_default()
    };
    let prefix = git(&["rev-parse", "--show-prefix"]);
    let status = git(&[
        "--no-optional-locks",
        "status",
        "--porcelain",
        "-z",
        "--ignored=matching",
        "--untracked-files=all",
        ".",
    ]);
    let paths = status
        .split('\0')
        .filter_map(|line| line.strip_prefix("!! ")?.strip_prefix(prefix.trim_end_matches('\n')));
    let is_own = |path: &&str| {
        !path.ends_with('/') && !EDITOR_SUFFIXES.iter().any(|end| path.ends_with(end))
    };
    paths.filter(is_own).map(str::to_owned).collect()
}

/// The directories above a path, outermost first.
pub(super) fn parents(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(end, _)| &path[..end])
}

/// The outermost ignored files and directories that a merge changes.
#[derive(Default)]
pub(super) struct Ignored {
    /// This checkout lacks them altogether, as a fresh clone does.
    pub missing: Vec<String>,
    /// The service writes there too, so they hold data.
    pub written: Vec<String>,
    /// The rest, such as a new build.
    pub others: Vec<String>,
    /// The single files among all these that the merge deletes.
    pub deleted: Vec<String>,
}

impl Ignored {
    pub fn of(root: &Path, listing: &Listing, merge: &Merge) -> Self {
        let is_file = |path: &&String| !root.join(path).is_dir();
        let changed = merge.puts.keys().chain(&merge.deletions).chain(&merge.kept);
        let changed = changed.filter(|path| !EDITOR_SUFFIXES.iter().any(|end| path.ends_with(end)));
        let changed = Vec::from_iter(changed.filter(is_file));

        let probe = |directory: &str| format!("{directory}/{PROBE}");
        let asked = changed.iter().flat_map(|&path| parents(path).map(probe).chain([path.clone()]));
        // Git need not be installed.
        let ignored = ask_git(root, &asked.collect()).unwrap_or_default();
        let outermost = changed.into_iter().filter(|path| ignored.contains(*path)).map(|path| {
            parents(path).find(|parent| ignored.contains(&probe(parent))).unwrap_or(path.as_str())
        });

        let deleted = merge.deletions.iter().filter(|path| ignored.contains(*path));
        let mut all = Self { deleted: deleted.cloned().collect(), ..Self::default() };
        for path in BTreeSet::from_iter(outermost) {
            // `0` follows `/`.
            let below = listing.range(format!("{path}/")..format!("{path}0"));
            let mut files =
                below.chain(listing.get_key_value(path)).map(|(file, _)| file).filter(is_file);
            if files.all(|file| PLACEHOLDERS.iter().any(|name| Path::new(file).ends_with(name))) {
                all.missing.push(path.to_owned());
            } else if merge.written_in.contains(path) {
                all.written.push(path.to_owned());
            } else {
                all.others.push(path.to_owned());
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use palisade_mirror::{listing::list, merge::Sent};

    use super::*;

    fn tree(files: &str) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for path in files.split(' ').map(|file| dir.path().join(file)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "x").unwrap();
        }
        dir
    }

    #[test]
    fn only_a_directory_that_git_ignores_may_be_left_out() {
        let project = tree("database/file src/main.py");
        let left_out = || ["database", "src"].map(|name| is_left_out(&project.path().join(name)));
        fs::write(project.path().join(".gitignore"), "database/").unwrap();
        assert_eq!(left_out(), [false, false], "without a repository");

        Command::new("git").arg("init").arg(project.path()).output().unwrap();
        assert_eq!(left_out(), [true, false]);
        assert!(!is_unreadable_data(&project.path().join("database")), "it can be read");
    }

    #[test]
    fn a_new_build_differs_from_data_and_from_a_fresh_clone() {
        let before = ".a.swp old.py local.cfg data/1 dist/1.js media/.gitkeep media/a/1 vendor/a/1";
        let sent = Sent { files: list(tree(before).path()).unwrap(), ..Default::default() };
        let local = tree("new.py data/1 data/2 dist/2.js media/.gitkeep");
        fs::write(
            local.path().join(".gitignore"),
            "*.swp\n*.cfg\ndata/\ndist/*\nmedia/*\n!.gitkeep\nvendor/",
        )
        .unwrap();
        Command::new("git").arg("init").arg(local.path()).output().unwrap();
        let listing = list(local.path()).unwrap();
        for (more, written, others) in [("", "", "data dist"), (" log data/a/3", "data", "dist")] {
            let merge =
                Merge::plan(tree(&format!("{before}{more}")).path(), &sent, &listing).unwrap();
            let found = Ignored::of(local.path(), &listing, &merge);
            let found = [found.missing, found.written, found.others].map(|all| all.join(" "));
            assert_eq!(found, ["local.cfg media vendor", written, others]);
        }
    }
}
