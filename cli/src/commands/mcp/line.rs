//! The command line of a tool, built so that an assistant's text stays a value (`MCP-1`).

use std::{
    fmt::Display,
    path::{Component, Path},
};

/// The extensions of the files that a tool may name. An error about another file, such as `.env`, could quote a secret.
const EXTENSIONS: [&str; 4] = ["yaml", "yml", "json", "toml"];

/// A command with its arguments.
#[derive(Debug, Default)]
pub(super) struct Line {
    /// The command's name and its flags.
    pub words: Vec<String>,
    /// What comes after `--`.
    pub names: Vec<String>,
    /// Its standard input.
    pub input: String,
    /// How long it waits for a result, in place of the server's `--timeout`.
    pub wait_seconds: Option<u32>,
}

impl Line {
    /// `command` has the words that are always the same, such as `job submit --no-wait`.
    pub fn new(command: &'static str) -> Self {
        Self { words: command.split(' ').map(str::to_owned).collect(), ..Self::default() }
    }

    /// Adds the flag once for each value.
    pub fn flag<T: Display>(
        mut self,
        name: &'static str,
        values: impl IntoIterator<Item = T>,
    ) -> Self {
        self.words.extend(values.into_iter().map(|value| format!("--{name}={value}")));
        self
    }

    /// Adds a flag without a value, if it is on.
    pub fn switch(mut self, name: &'static str, is_on: bool) -> Self {
        self.words.extend(is_on.then(|| format!("--{name}")));
        self
    }

    /// Adds positional arguments.
    pub fn names(mut self, names: impl IntoIterator<Item = String>) -> Self {
        self.names.extend(names);
        self
    }

    /// Adds `--file` for each path, which must be a spec file or a folder in the project's directory.
    pub fn files(self, paths: impl IntoIterator<Item = String>) -> Result<Self, String> {
        let paths = Vec::from_iter(paths);
        match paths.iter().find(|path| !is_spec_in_project(path)) {
            Some(path) => Err(format!(
                "cannot use {path}: name a YAML, JSON or TOML file, or a folder with a final slash, by its \
                 path in the project's directory"
            )),
            None => Ok(self.flag("file", paths)),
        }
    }
}

fn is_spec_in_project(text: &str) -> bool {
    let path = Path::new(text);
    let is_inside =
        path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
    let is_spec = path.extension().is_some_and(|own| EXTENSIONS.iter().any(|known| own == *known));
    is_inside && (is_spec || text.ends_with('/'))
}
