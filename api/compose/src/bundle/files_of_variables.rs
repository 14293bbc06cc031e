//! The files of variables in a bundle, read and changed one variable at a time.

use std::collections::{BTreeMap, BTreeSet};

use super::{Bundle, File, Role, key_of};
use crate::{
    Options, References,
    dotenv::{self, Statement},
    variables::Values,
};

/// How a project reads a file of variables.
#[derive(Clone, Default)]
pub(crate) struct FileUse {
    pub rank: Rank,
    pub is_raw: bool,
    pub is_required: bool,
    pub values: Values,
}

/// Which file's value stands for a name that several have.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    /// An `env_file`.
    #[default]
    Service,
    /// `.env`
    Project,
    /// An `--env-file`, which also wins over the app's variables that were set before it was deployed.
    Explicit,
}

/// A variable whose value comes from a file. It has no `Debug`, because it holds a password.
pub struct FileVariable {
    /// The file's path.
    pub file: String,
    /// Its value, with references expanded.
    pub value: String,
    /// Its text, if that refers to other variables.
    pub template: Option<String>,
    /// Another `env_file` that gives other services another value.
    pub rival: Option<String>,
}

impl Bundle {
    /// The variables of its files, except those that the app's variables in `options` replace.
    #[must_use]
    pub fn file_variables(&self, options: &Options) -> BTreeMap<String, FileVariable> {
        let mut files = Vec::from_iter(self.convert(None, options).variable_files);
        files.sort_by_key(|(_, used)| used.rank);

        let mut found = BTreeMap::<String, FileVariable>::new();
        for (file, used) in files {
            let text = self.variables_text(&file).filter(|_| !used.is_raw);
            let mut templates = References::of(text.unwrap_or_default()).templates;
            for (name, value) in used.values {
                let wins = used.rank == Rank::Explicit && !self.changed_later.contains(&name);
                if options.app_variables.contains_key(&name) && !wins {
                    continue;
                }
                match found.get_mut(&name).filter(|_| used.rank == Rank::Service) {
                    Some(first) if first.value != value => first.rival = Some(file.clone()),
                    Some(_) => {}
                    None => {
                        let template = templates.remove(&name);
                        let file = file.clone();
                        found.insert(name, FileVariable { file, value, template, rival: None });
                    }
                }
            }
        }
        found
    }

    /// Removes variables from all of its files, and from those of the shell and of `--var`. Returns those that it had.
    pub fn remove_variables(
        &mut self,
        names: &BTreeSet<String>,
        options: &Options,
    ) -> BTreeSet<String> {
        let of_shell = self.shell.extract_if(.., |name, _| names.contains(name));
        let mut removed = BTreeSet::from_iter(of_shell.map(|(name, _)| name));
        removed.extend(
            self.variables.extract_if(.., |name, _| names.contains(name)).map(|(name, _)| name),
        );
        for (path, used) in self.convert(None, options).variable_files {
            let lines = self.statements(&path, &used).unwrap_or_default();
            let (gone, rest): (Vec<_>, Vec<_>) =
                lines.into_iter().partition(|line| names.contains(&line.name));
            if !gone.is_empty() {
                self.set_statements(&path, &rest);
                removed.extend(gone.into_iter().map(|line| line.name));
            }
        }
        removed
    }

    /// The path under which it has a file of `local`. Release 0.7.0 stored an `--env-file` under its absolute path.
    pub(super) fn path_of<'a>(&'a self, local: &Self, path: &'a str) -> &'a str {
        let is_listed = local.env_files.iter().any(|file| key_of(file) == key_of(path));
        if !is_listed || self.file(Role::Variables, path).is_some() {
            return path;
        }
        let suffix = format!("/{}", key_of(path));
        let is_same = |file: &&String| file.starts_with('/') && file.ends_with(&suffix);
        self.env_files.iter().find(is_same).map_or(path, String::as_str)
    }

    pub(super) fn variables_text(&self, path: &str) -> Option<&str> {
        match self.file(Role::Variables, path)? {
            File::Text(text) => Some(text),
            _ => None,
        }
    }

    /// A missing file has none. `None` if the file is invalid.
    pub(super) fn statements(&self, path: &str, used: &FileUse) -> Option<Vec<Statement>> {
        dotenv::statements(self.variables_text(path).unwrap_or_default(), used.is_raw)
    }

    pub(super) fn set_statements(&mut self, path: &str, lines: &[Statement]) {
        let text = lines.iter().flat_map(|line| [line.source.as_str(), "\n"]).collect();
        self.set_variables_text(path, text);
    }

    /// Replaces a file of variables, also where a service mounts it.
    pub(super) fn set_variables_text(&mut self, path: &str, text: String) {
        if let Some(File::Text(_)) = self.file(Role::Mount, path) {
            self.insert(Role::Mount, path, File::Text(text.clone()));
        }
        self.insert(Role::Variables, path, File::Text(text));
    }
}
