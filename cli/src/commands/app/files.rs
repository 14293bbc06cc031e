//! Finds the files of an app: those of this directory or one above it, or those that `-f` names.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use palisade_compose::Options;
use palisade_document::Language;

use crate::{
    commands::{compose, spec_file::FILES_MAX},
    document::{is_pipe, unreadable},
    output::{Failure, Outcome},
};

const OWN: [&str; 2] = ["palisade.yaml", "palisade.yml"];
const OWN_OVERRIDES: [&str; 2] = ["palisade.override.yaml", "palisade.override.yml"];

/// How files are found, where our own commands and Compose differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Rules {
    /// A file's content says what it is. A project in a parent folder is read as if the command ran there.
    #[default]
    Own,
    /// Those of `palisade compose`.
    Compose,
}

/// The files of an app, in the order in which they overlay each other.
#[derive(Debug, Default)]
pub(super) struct Files {
    pub compose: Vec<PathBuf>,
    /// Files of specs. Each group overlays the ones before it; within a group, a name can appear only once.
    pub specs: Vec<Vec<PathBuf>>,
    /// The directory that names the app by default. Specs from standard input have none.
    pub directory: Option<PathBuf>,
    /// See [`Options::listed_in`].
    pub listed_in: Option<String>,
    /// Whether they were found in a parent folder.
    pub is_above: bool,
}

impl Files {
    /// `given` are the values of `-f`. In a folder, the files in `skipped` are not specs. `options` can set `COMPOSE_FILE`.
    pub fn find(given: &[PathBuf], skipped: &[PathBuf], options: &Options) -> Outcome<Self> {
        Self::search(given, skipped, options, Rules::Own)
    }

    /// As [`Self::find`], by these rules.
    pub fn search(
        given: &[PathBuf],
        skipped: &[PathBuf],
        options: &Options,
        rules: Rules,
    ) -> Outcome<Self> {
        let chosen = options.directory.as_deref().map(Path::new);
        if let Some(directory) = chosen.filter(|directory| !directory.is_dir()) {
            let detail = format!("--project-directory: {} is not a directory", directory.display());
            return Err(Failure::usage(detail));
        }

        let mut files = match given {
            [] => Self::nearest(chosen.unwrap_or(Path::new(".")), options, rules),
            _ => Self::named(given, skipped, options, rules)?,
        };
        if let Some(directory) = chosen {
            files.directory = Some(directory.to_owned());
            files.listed_in = None;
        }
        Ok(files)
    }

    /// The error for a search that found nothing.
    pub fn none() -> Failure {
        Failure::usage(
            "this directory has no compose.yaml and no palisade.yaml, nor has one above it",
        )
    }

    /// The default files of `start`, or else those of the nearest folder above it that has some.
    pub(crate) fn nearest(start: &Path, options: &Options, rules: Rules) -> Self {
        // A directory that has been deleted has no parents.
        let absolute = start.canonicalize().unwrap_or_default();
        for folder in [start].into_iter().chain(absolute.ancestors().skip(1)) {
            let is_above = folder != start;
            let found = match rules {
                Rules::Own => compose::find(folder, options),
                Rules::Compose if is_above => compose::defaults(folder),
                Rules::Compose => {
                    compose::listed(folder, options).unwrap_or_else(|| compose::defaults(folder))
                }
            };

            let mut files =
                Self { directory: Some(folder.to_owned()), is_above, ..Self::default() };
            files.add_defaults(folder, found);
            if rules == Rules::Compose {
                files.listed_in = Some(start.display().to_string());
            }
            if !files.is_empty() {
                return files;
            }
        }
        Self::default()
    }

    fn named(
        given: &[PathBuf],
        skipped: &[PathBuf],
        options: &Options,
        rules: Rules,
    ) -> Outcome<Self> {
        let mut files = Self::default();
        for path in given {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            // An override file need not have `services`, so its content does not always tell.
            let is_assumed = rules == Rules::Compose && !name.starts_with("palisade.");
            if is_remote(path) {
                return Err(Failure::usage("-f takes only local files").hint(
                    "clone the repository, or pipe the output of `docker compose -f URL config` to `-f -`",
                ));
            } else if !is_pipe(path) && path.is_dir() {
                files.add_folder(path, skipped, options)?;
            } else if is_assumed || compose::is_file(path) {
                files.compose.push(path.clone());
            } else {
                files.specs.push(vec![path.clone()]);
            }
        }

        files.directory = given.first().and_then(|first| {
            if files.compose.first() == Some(first) {
                Some(Path::new(".").join(compose::directory_of(&files.compose, options)))
            } else if first.as_os_str() == "-" {
                None
            } else if first.is_dir() {
                Some(first.clone())
            } else {
                Some(Path::new(".").join(first.parent().unwrap_or(first)))
            }
        });
        Ok(files)
    }

    pub fn is_empty(&self) -> bool {
        self.compose.is_empty() && self.specs.is_empty()
    }

    fn add_defaults(&mut self, folder: &Path, compose: Vec<PathBuf>) {
        if self.compose.is_empty()
            && compose.first().is_some_and(|first| first.parent() != Some(folder))
        {
            self.listed_in = Some(folder.display().to_string());
        }
        self.compose.extend(compose);

        if let Some(own) = first_of(folder, OWN) {
            self.specs.push(vec![own]);
            if let Some(overrides) = first_of(folder, OWN_OVERRIDES) {
                self.specs.push(vec![overrides]);
            }
        }
    }

    /// The folder of a Compose project has other YAML and JSON files too, so only its default files are read.
    fn add_folder(&mut self, folder: &Path, skipped: &[PathBuf], options: &Options) -> Outcome {
        let compose = compose::find(folder, options);
        if !compose.is_empty() {
            self.add_defaults(folder, compose);
            return Ok(());
        }

        let overrides = first_of(folder, OWN_OVERRIDES);
        let left_out = skipped.iter().chain(&overrides);
        let mut seen = left_out.filter_map(|path| path.canonicalize().ok()).collect();
        let mut found = Vec::new();
        walk(folder, &mut seen, &mut found)?;

        if found.is_empty() {
            return Err(Failure::usage(format!(
                "{} and its subfolders contain no .yaml, .yml, .json or .toml files",
                folder.display()
            ))
            .hint("check the path; to remove an app, run `palisade down`"));
        }
        if let Some(file) = found.iter().find(|file| compose::is_file(file)) {
            return Err(Failure::usage(format!(
                "{} is a Compose file in a folder of specs",
                file.display()
            ))
            .hint("name each Compose file with its own -f"));
        }

        self.specs.push(found);
        if let Some(overrides) = overrides {
            self.specs.push(vec![overrides]);
        }
        Ok(())
    }
}

fn is_remote(path: &Path) -> bool {
    let text = path.to_string_lossy();
    (text.contains("://") || text.starts_with("git@")) && !path.exists()
}

/// A broken link counts, so that reading it fails.
fn first_of(folder: &Path, names: [&str; 2]) -> Option<PathBuf> {
    let path = |name: &str| {
        if folder == Path::new(".") { name.into() } else { folder.join(name) }
    };
    names.into_iter().map(path).find(|path: &PathBuf| path.symlink_metadata().is_ok())
}

/// Collects spec files by name, without hidden ones. Links are followed, each target once. Whatever cannot be read is
/// an error, because `up` would remove the workloads in it.
fn walk(folder: &Path, seen: &mut BTreeSet<PathBuf>, found: &mut Vec<PathBuf>) -> Outcome {
    if !seen.insert(folder.canonicalize().map_err(|error| unreadable(folder, &error))?) {
        return Ok(());
    }

    let entries = fs::read_dir(folder).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let mut entries = entries.map_err(|error| unreadable(folder, &error))?;
    entries.retain(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    entries.sort_by_key(fs::DirEntry::file_name);

    for path in entries.iter().map(fs::DirEntry::path) {
        let target = path.canonicalize().map_err(|error| unreadable(&path, &error))?;
        if target.is_dir() {
            walk(&path, seen, found)?;
        } else if Language::of(&path).is_some() && seen.insert(target) {
            found.push(path);
        }
        if found.len() > FILES_MAX {
            let detail = format!("there are more than {FILES_MAX} files of specs");
            return Err(Failure::usage(detail).hint("name only the app's own folder with -f"));
        }
    }
    Ok(())
}
