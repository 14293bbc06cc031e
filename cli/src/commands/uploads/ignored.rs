//! The files of a directory that Git ignores. They are build output, which a user means to deploy, or one checkout's data.

use std::{
    collections::BTreeSet,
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
pub(super) fn is_ignored(path: &str) -> bool {
    ask_git(Path::new(path), &[PROBE.to_owned()].into()).is_ok_and(|found| !found.is_empty())
}

/// Those of the paths that Git ignores. There are none outside a repository.
pub(super) fn ask_git(root: &Path, paths: &BTreeSet<String>) -> io::Result<BTreeSet<String>> {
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
    use std::fs;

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
